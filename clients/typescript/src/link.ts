// One connection to one node: single attempts of calls, and the node's health. Retries nothing.
import { setMaxListeners } from "node:events";
import { Readable, type Writable } from "node:stream";
import {
  create,
  type DescMessage,
  type DescMethod,
  fromBinary,
  getOption,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import { durationMs } from "@bufbuild/protobuf/wkt";
import { type ChannelOptions, type Client, Metadata, type ServiceError, status } from "@grpc/grpc-js";
import { blamesNode, convertError, GossipError } from "./errors.js";
import { ClusterService, type ClusterServiceWatchNodeResponse } from "./gen/gossip/v1/cluster_pb.js";
import { Retry, rule, SyncStatus } from "./gen/gossip/v1/common_pb.js";
import { checkFields } from "./options.js";
import type { Identity } from "./settings.js";
import { openChannel } from "./sockets.js";

/** New calls queue at a busy node, so a client that gave up earlier would only join the queue again. */
const FIRST_HEARTBEAT_TIMEOUT = 15_000;
/** The milliseconds for which a rejected call makes the client look for a better node. */
const REJECTION_PERIOD = 3_000;
/** A node that is catching up may be overloaded, and clients that left it would only add to the cluster's load. */
const CONNECTED_STATES = [SyncStatus.IN_SYNC, SyncStatus.CATCHING_UP];
/** The milliseconds in which a closed connection can end in order, before its socket is destroyed. */
const CLOSE_GRACE = 200;

const CHANNEL_OPTIONS: ChannelOptions = {
  "grpc.use_local_subchannel_pool": 1, // or a new channel would reuse the old connection
  "grpc.enable_http_proxy": 0,
  "grpc.enable_retries": 1, // without a policy, only for calls that the other side has refused unread, as after GOAWAY
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 5_000,
  "grpc.max_receive_message_length": 16 << 20,
  "grpc.service_config_disable_resolution": 1,
  // If a name has several addresses, a new connection must not always lead to the first one.
  "grpc.service_config": JSON.stringify({ loadBalancingConfig: [{ pick_first: { shuffleAddressList: true } }] }),
};

export type Method<I extends DescMessage, O extends DescMessage> = DescMethod & { input: I; output: O };
export type Many<T> = Iterable<T> | AsyncIterable<T>;

/** A client uses a degraded node only while it finds no healthy one, and sends nothing to a node that is down. */
export enum Health {
  Down,
  Degraded,
  Healthy,
}

export class Link {
  /** The node's last heartbeat. */
  report: ClusterServiceWatchNodeResponse | undefined;
  clusterName: string | undefined;
  /** Whether the files with the credentials have changed since this link was opened. */
  isOutdated = false;
  readonly #sockets = new AbortController();
  readonly #grpc: Client;
  readonly #headers: Record<string, string>;
  readonly #onChange: () => void;
  readonly #retirement = new AbortController();
  readonly #cancellers = new Set<() => void>();
  #failure: GossipError | undefined;
  #rejection: GossipError | undefined;
  #isSilent = false;
  #servedAt = -Infinity;
  #silenceTimer: NodeJS.Timeout | undefined;
  #rejectionTimer: NodeJS.Timeout | undefined;

  constructor(
    readonly address: string,
    readonly identity: Identity,
    clusterName: string | undefined,
    onChange: () => void,
  ) {
    const { credentials, serverName, headers } = identity;
    const options = { ...CHANNEL_OPTIONS, ...(serverName && { "grpc.ssl_target_name_override": serverName }) };
    setMaxListeners(0, this.#sockets.signal); // each IP address of a name has one
    this.#grpc = openChannel(address, credentials, options, this.#sockets.signal);
    // The node of another cluster rejects the name.
    this.#headers = { ...headers, ...(clusterName && { "gossip-cluster": clusterName }) };
    this.#onChange = onChange;
    void this.#followNode();
  }

  /** Aborts when the client has left this link. */
  get retired(): AbortSignal {
    return this.#retirement.signal;
  }

  get isConnecting(): boolean {
    return !this.report && !this.#failure && !this.#isSilent;
  }

  get isInSync(): boolean {
    return this.health > Health.Down && this.report?.syncStatus === SyncStatus.IN_SYNC;
  }

  get #isConnected(): boolean {
    return this.report !== undefined && CONNECTED_STATES.includes(this.report.syncStatus);
  }

  get health(): Health {
    if (this.#failure || this.#isSilent || !this.report?.isReady) return Health.Down;
    return this.problem ? Health.Degraded : Health.Healthy;
  }

  /** Whether the connection must be replaced soon, if only by another one to the same node. */
  get isExpiring(): boolean {
    return this.isOutdated || Boolean(this.report?.shouldReconnect);
  }

  /** Why the node is not healthy. */
  get problem(): GossipError | undefined {
    const describe = (text: string) => new GossipError(`${this.address}: ${text}`, status.UNAVAILABLE);
    if (this.#failure) return this.#failure;
    if (this.#isSilent || !this.report) return describe("the node does not respond");
    if (!this.report.isReady) return describe("the node is starting or stopping");
    if (!this.#isConnected) return describe("the node is partitioned from its cluster");
    if (this.report.diskProblem) return describe("the node cannot write to its disk");
    return this.#rejection;
  }

  /**
   * Whether the node has sent a heartbeat since a time of `performance.now`, and was not partitioned. A node that was
   * in that state when the client left it counts too, because it sends no more heartbeats.
   */
  hasServedUntil(time: number): boolean {
    return this.#servedAt >= time;
  }

  /** Closes the connection once its calls have ended. */
  retire(): void {
    if (this.health > Health.Down && this.#isConnected) this.#servedAt = Infinity;
    clearTimeout(this.#silenceTimer);
    clearTimeout(this.#rejectionTimer);
    this.#retirement.abort();
    if (!this.#cancellers.size) this.#close();
  }

  call<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    request: Uint8Array,
    signal: AbortSignal,
    deadline: number,
  ): Promise<MessageShape<O>> {
    return new Promise((resolve, reject) => {
      const decode = (bytes: Buffer) => fromBinary<O>(method.output, bytes);
      const headers = Metadata.fromHttp2Headers(this.#headers);
      const call = this.#grpc.makeUnaryRequest(
        pathOf(method),
        Buffer.from,
        decode,
        request,
        headers,
        { deadline },
        (error, response) => {
          release();
          if (error) reject(this.#recordError(error, method));
          else resolve(response as MessageShape<O>);
        },
      );
      const release = this.#track(() => call.cancel(), signal);
    });
  }

  /** Makes a call of any streaming kind, because they are all the same on the wire. */
  async *stream<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    requests: Many<MessageInitShape<I>>,
    signal: AbortSignal,
    deadline = Infinity,
  ): AsyncGenerator<MessageShape<O>> {
    const decode = (bytes: Buffer) => fromBinary<O>(method.output, bytes);
    const headers = Metadata.fromHttp2Headers(this.#headers);
    headers.set("gossip-max-silence", `${chooseKeepalive(method)}`);
    const call = this.#grpc.makeBidiStreamRequest<Uint8Array, MessageShape<O>>(
      pathOf(method),
      Buffer.from,
      decode,
      headers,
      { deadline },
    );
    const release = this.#track(() => call.cancel(), signal);
    // grpc-js emits an error ahead of the buffered responses, so the status is examined after those.
    const ended = new Promise<ServiceError>((resolve) => call.on("status", resolve)).finally(release);
    call.on("metadata", (metadata) => {
      this.clusterName ??= metadata.get("gossip-cluster")[0]?.toString();
    });
    const responses = new Readable({ objectMode: true, highWaterMark: 1, read: () => call.resume() });
    call.on("data", (response) => responses.push(response) || call.pause());
    call.on("end", () => responses.push(null)).on("error", () => {});
    const source = Readable.from(encodeAll(method, requests)).on("error", (error) => responses.destroy(error));
    source.pipe(call as Writable);
    try {
      yield* responses;
      const result = await ended;
      if (result.code !== status.OK) throw this.#recordError(result, method);
    } finally {
      source.destroy();
      call.cancel();
    }
  }

  #close(): void {
    this.#grpc.close();
    setTimeout(() => this.#sockets.abort(), CLOSE_GRACE).unref();
  }

  /** Keeps the connection open for a call, and cancels that call with a signal. Returns the function that ends both. */
  #track(cancel: () => void, signal: AbortSignal): () => void {
    this.#cancellers.add(cancel);
    signal.addEventListener("abort", cancel);
    if (signal.aborted) cancel();
    return () => {
      signal.removeEventListener("abort", cancel);
      this.#cancellers.delete(cancel);
      if (this.retired.aborted && !this.#cancellers.size) this.#close();
    };
  }

  #recordError(cause: ServiceError, method: DescMethod): GossipError {
    const error = convertError(cause, this.address, getOption(method, rule).retry !== Retry.READ_ONLY);
    if (blamesNode(error) && !this.retired.aborted) {
      const setRejection = (rejection?: GossipError) => {
        this.#rejection = rejection;
        this.#onChange();
      };
      clearTimeout(this.#rejectionTimer);
      this.#rejectionTimer = setTimeout(setRejection, REJECTION_PERIOD);
      setRejection(error);
    }
    return error;
  }

  async #followNode(): Promise<void> {
    this.#expectHeartbeat(FIRST_HEARTBEAT_TIMEOUT);
    try {
      for await (const report of this.stream(ClusterService.method.watchNode, [{}], this.retired)) {
        if (this.retired.aborted) return;
        this.report = report;
        if (this.#isConnected) this.#servedAt = performance.now();
        this.#expectHeartbeat(report.timeout ? durationMs(report.timeout) : FIRST_HEARTBEAT_TIMEOUT);
        this.#onChange();
      }
      throw new GossipError(`${this.address}: the node has ended its heartbeats`, status.UNAVAILABLE);
    } catch (error) {
      // The failure is final, although gRPC would reconnect: the new connection might lead to another node.
      this.#failure = error as GossipError;
      this.#onChange();
    }
  }

  #expectHeartbeat(timeout: number): void {
    this.#isSilent = false;
    clearTimeout(this.#silenceTimer);
    const timer = setTimeout(() => {
      // If this process was blocked, the heartbeat is in the socket, which Node.js reads before it runs immediates.
      setImmediate(() => {
        if (this.#silenceTimer !== timer) return;
        this.#isSilent = true;
        this.#onChange();
      });
    }, timeout);
    this.#silenceTimer = timer;
  }
}

/** Encodes a request. A field of the wrong type throws before anything is sent. */
export function encode<I extends DescMessage>(
  method: Method<I, DescMessage>,
  request: MessageInitShape<I>,
): Uint8Array {
  try {
    checkFields(method.input, request);
    return toBinary<I>(method.input, create<I>(method.input, request));
  } catch (error) {
    throw new GossipError(
      `the request of ${method.name} is invalid: ${(error as Error).message}`,
      status.INVALID_ARGUMENT,
    );
  }
}

async function* encodeAll<I extends DescMessage>(method: Method<I, DescMessage>, requests: Many<MessageInitShape<I>>) {
  for await (const request of requests) yield encode(method, request);
}

/** The seconds between keepalives. HTTP proxies close silent streams, and a mirror must soon notice a hung node. */
export function chooseKeepalive(method: DescMethod): number {
  return pathOf(method) === "/gossip.v1.KeyValueService/Watch" ? 5 : 20;
}

function pathOf(method: DescMethod): string {
  return `/${method.parent.typeName}/${method.name}`;
}
