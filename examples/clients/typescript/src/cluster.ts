import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import {
  type CallOptions,
  type Channel,
  ChannelCredentials,
  type Client,
  ClientError,
  type ClientMiddleware,
  createChannel,
  createClientFactory,
  Metadata,
} from "nice-grpc";
import { deadlineMiddleware, type DeadlineOptions } from "nice-grpc-client-middleware-deadline";
import { ErrorInfo, errorDetailsClientMiddleware, RetryInfo, RichClientError } from "nice-grpc-error-details";

import { ClusterServiceDefinition } from "./gen/gossip/v1/cluster.js";
import { CounterServiceDefinition } from "./gen/gossip/v1/counter.js";
import {
  type DeepPartial,
  DiscoveryServiceDefinition,
  type DiscoveryServiceHoldResponse,
  type Registration as Instance,
} from "./gen/gossip/v1/discovery.js";
import { EventServiceDefinition, type EventServiceSubscribeResponse } from "./gen/gossip/v1/event.js";
import { KeyValueServiceDefinition, type KeyValueServiceWatchResponse } from "./gen/gossip/v1/kv.js";
import { SetServiceDefinition } from "./gen/gossip/v1/set.js";
import type { Session } from "./session.js";

/** Deadline in milliseconds for one attempt at one node. */
const ATTEMPT_TIMEOUT = 5_000;

/** Deadline in milliseconds for a call, including all retries. */
const CALL_TIMEOUT = 20_000;

/** Initial backoff in milliseconds after all nodes have failed. It doubles with each further round of failures. */
const PAUSE = 200;

/** Maximum backoff. */
const MAX_PAUSE = 2_000;

/** A stream that stays up for this many milliseconds resets its backoff. */
const STEADY = 5_000;

// --- error handling ---

/** The ErrorInfo that a node attached to an error. Without it, the error came from a proxy, another server or gRPC. */
export function infoOf(error: unknown): ErrorInfo | undefined {
  if (!(error instanceof RichClientError)) return undefined;
  const infos = error.extra.filter((detail): detail is ErrorInfo => detail.$type === ErrorInfo.$type);
  return infos.find((info) => info.domain === "gossip-grpc");
}

/** These reasons have no retry delay, because only another node can serve the call. */
const ASK_ANOTHER = new Set(["FOREIGN_CLUSTER", "NOT_IMPLEMENTED"]);

/** A node sends a retry delay only if it has not applied the call. That also covers reasons of future versions. */
function hasRetryDelay(error: unknown): boolean {
  return error instanceof RichClientError && error.extra.some((detail) => detail.$type === RetryInfo.$type);
}

/**
 * Whether to retry a failed call on another node. If the error is not from a node, the call may have taken effect, so
 * only an idempotent call is retried.
 */
function triesAgain(error: ClientError, harmless: boolean): boolean {
  const info = infoOf(error);
  return info ? hasRetryDelay(error) || ASK_ANOTHER.has(info.reason) : harmless;
}

/**
 * With these reasons no node will ever accept the request. All other errors may be temporary, because tokens,
 * permissions and versions change.
 */
const WRONG_REQUEST = new Set(["INVALID_ARGUMENT", "SESSION_LOST"]);

/** Whether a watch, a subscription or a registration has failed permanently, because its request is invalid. */
function isOver(error: ClientError): boolean {
  return WRONG_REQUEST.has(infoOf(error)?.reason ?? "");
}

// --- the nodes ---

const OPTIONS = {
  // Otherwise gRPC goes through the proxy that grpc_proxy, https_proxy or http_proxy names.
  "grpc.enable_http_proxy": 0,
  // gRPC's default backoff delays a reconnect by up to two minutes.
  "grpc.initial_reconnect_backoff_ms": 100,
  "grpc.max_reconnect_backoff_ms": 1_000,
  // A watch can be idle for hours, so keepalive pings detect a dead host. Servers and proxies may close a connection
  // that pings more often.
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 5_000,
};

/**
 * Tells the node the deadline, which the other middleware keeps on this side only. A node that cannot serve a session
 * then reports that just before the deadline, whereas a plain timeout leaves open whether the call took effect.
 */
const announceDeadline: ClientMiddleware<DeadlineOptions> = (call, options) => {
  const metadata = new Metadata(options.metadata);
  if (typeof options.deadline === "number") metadata.set("grpc-timeout", `${options.deadline}m`);
  return call.next(call.request, { ...options, metadata });
};

/** Sends the token of GOSSIP_TOKEN and the name of the cluster with each call, if there are any. */
function announceCaller(node: Node): ClientMiddleware {
  return (call, options) => {
    const metadata = new Metadata(options.metadata);
    if (process.env.GOSSIP_TOKEN) metadata.set("authorization", `Bearer ${process.env.GOSSIP_TOKEN}`);
    if (node.clusterName) metadata.set("gossip-cluster", node.clusterName);
    return call.next(call.request, { ...options, metadata });
  };
}

/** Asks for an empty response after 20 idle seconds, because proxies close idle streams. */
const NEVER_SILENT = new Metadata({ "gossip-max-silence": "20" });

/** A connection, with TLS if GOSSIP_TLS_CA names a CA certificate. */
function connect(address: string): Channel {
  const ca = process.env.GOSSIP_TLS_CA;
  if (!ca) return createChannel(address, undefined, OPTIONS);
  // With a cluster key, every node's certificate has the name gossip-grpc. A proxy's certificate has its own name.
  const options = { ...OPTIONS, "grpc.ssl_target_name_override": process.env.GOSSIP_TLS_NAME || "gossip-grpc" };
  return createChannel(address, ChannelCredentials.createSsl(readFileSync(ca)), options);
}

/** One node, with the clients of its services. Calls have a deadline; streams have none. */
export class Node {
  readonly channel: Channel;
  readonly kv: Client<typeof KeyValueServiceDefinition, DeadlineOptions>;
  readonly counter: Client<typeof CounterServiceDefinition, DeadlineOptions>;
  readonly set: Client<typeof SetServiceDefinition, DeadlineOptions>;
  readonly event: Client<typeof EventServiceDefinition, DeadlineOptions>;
  readonly cluster: Client<typeof ClusterServiceDefinition, DeadlineOptions>;
  readonly service: Client<typeof DiscoveryServiceDefinition, DeadlineOptions>;
  /** The cluster name from the first stream. It is sent with later calls, so that a foreign cluster rejects them. */
  clusterName: string | undefined;

  constructor(readonly address: string) {
    this.channel = connect(address);
    const factory = createClientFactory()
      .use(errorDetailsClientMiddleware)
      .use(deadlineMiddleware)
      .use(announceDeadline)
      .use(announceCaller(this)); // the last one is called first
    const defaults = { "*": { deadline: ATTEMPT_TIMEOUT } };
    this.kv = factory.create(KeyValueServiceDefinition, this.channel, { ...defaults, watch: {} });
    this.counter = factory.create(CounterServiceDefinition, this.channel, defaults);
    this.set = factory.create(SetServiceDefinition, this.channel, defaults);
    this.event = factory.create(EventServiceDefinition, this.channel, { ...defaults, subscribe: {} });
    this.cluster = factory.create(ClusterServiceDefinition, this.channel, defaults);
    this.service = factory.create(DiscoveryServiceDefinition, this.channel, { ...defaults, hold: {} });
  }
}

/** A watch, a subscription or a registration, and the reason why it is not connected. */
interface Lasting {
  readonly name: string;
  problem?: unknown;
}

/** An instance of a service. It is registered until `close`. */
export interface Registration extends Lasting {
  close(): void;
}

export type Stream<T> = AsyncGenerator<T, void>;

/** A client of several nodes: it calls one of them, and fails over to the next. */
export class Cluster {
  private position: number;
  private answered = false; // whether the current node has responded

  constructor(
    readonly nodes: readonly Node[],
    first = 0,
  ) {
    this.position = first % nodes.length;
  }

  /** A client with the same nodes and connections that calls another node first. */
  startingAt(index: number): Cluster {
    return new Cluster(this.nodes, index);
  }

  close(): void {
    for (const node of this.nodes) node.channel.close();
  }

  /** The node that currently receives calls. */
  get current(): Node {
    return this.nodes[this.position]!;
  }

  /**
   * Makes an idempotent call, and retries it on other nodes after retryable errors. Idempotent calls are reads; Add of
   * a counter and Publish, if they have a requestId that stays the same; and writes of keys that have no other writer.
   */
  call<T>(ask: (node: Node) => Promise<T>): Promise<T> {
    return this.callAll(ask, true);
  }

  /** Makes a write that is not idempotent. After an error without info, it may or may not have taken effect. */
  async callOnce<T>(ask: (node: Node) => Promise<T>): Promise<T> {
    if (!this.answered) await this.call((node) => node.cluster.getStatus({})); // find a live node with a read
    return this.callAll(ask, false);
  }

  private async callAll<T>(ask: (node: Node) => Promise<T>, harmless: boolean): Promise<T> {
    const end = Date.now() + CALL_TIMEOUT;
    for (let attempt = 1; ; attempt++) {
      const node = this.current;
      try {
        const answer = await ask(node);
        this.answered = true;
        return answer;
      } catch (error) {
        if (!(error instanceof ClientError)) throw error;
        const again = triesAgain(error, harmless);
        if (again || !infoOf(error)) this.leave(node);
        if (!again || Date.now() > end) throw error;
      }
      if (attempt % this.nodes.length === 0) await rest(attempt / this.nodes.length);
    }
  }

  // --- long-lived streams ---

  /** A snapshot of the keys under a prefix, and then every change. */
  watch(prefix: string, token = "", session?: Session): Stream<KeyValueServiceWatchResponse> {
    return this.follow({ name: `watch of ${prefix}` }, token, (node, resumeToken, options) =>
      node.kv.watch({ prefix, resumeToken, session: session?.token() }, options),
    );
  }

  /** The events of some topics from now on, or from a resume token. */
  subscribe(topics: string[], token = ""): Stream<EventServiceSubscribeResponse> {
    return this.follow({ name: "subscription" }, token, (node, resumeToken, options) =>
      node.event.subscribe({ topics, resumeToken }, options),
    );
  }

  /** Keeps an instance of a service registered, at whichever node can be reached. */
  register(registration: DeepPartial<Instance>): Registration {
    const closed = new AbortController();
    const kept: Registration = {
      name: `registration of ${registration.service}`,
      problem: "no node has answered yet",
      close: () => closed.abort(),
    };
    const held = this.follow<DiscoveryServiceHoldResponse>(kept, "", (node, _, options) =>
      node.service.hold({ registration }, { ...options, signal: AbortSignal.any([options.signal, closed.signal]) }),
    );
    void (async () => {
      try {
        for await (const _ of held);
      } catch (error) {
        if (!closed.signal.aborted) console.error(`the ${kept.name} has ended: ${error}`);
      }
    })();
    return kept;
  }

  /**
   * A stream that reconnects and resumes after every error that is not permanent. The same node resumes without loss or
   * duplicates; another node sends RESET and a new snapshot. The resumeToken of a response can resume it later; leaving
   * the loop, or `return()`, ends it.
   */
  private async *follow<T extends { resumeToken?: string; kind?: number; instance?: unknown }>(
    lasting: Lasting,
    token: string,
    begin: (node: Node, token: string, options: CallOptions & { signal: AbortSignal }) => AsyncIterable<T>,
  ): Stream<T> {
    const onHeader = (header: Metadata) => {
      for (const node of this.nodes) node.clusterName ??= header.get("gossip-cluster");
    };
    for (let failures = 0; ; ) {
      const node = this.current;
      const end = new AbortController();
      let first = 0; // the time of the node's first response
      try {
        for await (const told of begin(node, token, { signal: end.signal, metadata: NEVER_SILENT, onHeader })) {
          if (!told.kind && !told.instance) continue; // a keepalive
          first ||= Date.now();
          lasting.problem = undefined;
          token = told.resumeToken || token;
          yield told;
        }
        throw new Error("the node closed the stream, because the instance was deregistered");
      } catch (error) {
        lasting.problem = error;
        if (!(error instanceof ClientError) || isOver(error)) throw error;
      } finally {
        end.abort();
      }
      const info = infoOf(lasting.problem);
      if (info?.reason === "SLOW_WATCHER") {
        token = info.metadata["resume_token"] ?? "";
        continue;
      }
      this.leave(node);
      if (first && Date.now() - first > STEADY) failures = 0;
      failures += 1;
      if (failures === this.nodes.length) console.error(`the ${lasting.name} waits for a node: ${lasting.problem}`);
      if (failures % this.nodes.length === 0) await rest(failures / this.nodes.length);
    }
  }

  /** Fails over from a node, unless another caller has done so already. */
  private leave(failed: Node): void {
    if (this.current !== failed) return;
    this.position = (this.position + 1) % this.nodes.length;
    this.answered = false;
  }
}

/** Backs off with jitter, so that clients do not all reconnect to a recovered node at once. */
export async function rest(failures = 1): Promise<void> {
  await sleep(Math.min(PAUSE * 2 ** (failures - 1), MAX_PAUSE) * (0.5 + Math.random()));
}
