// The public client: helpers for the common tasks, and stubs for everything else.
import { setTimeout as sleep } from "node:timers/promises";
import {
  create,
  type DescMessage,
  type DescMethod,
  type DescService,
  getOption,
  type MessageInitShape,
  type MessageShape,
} from "@bufbuild/protobuf";
import { durationFromMs } from "@bufbuild/protobuf/wkt";
import { status } from "@grpc/grpc-js";
import { type CallOptions, call, findDeadline, stream } from "./calls.js";
import { Connection } from "./connection.js";
import { GossipError } from "./errors.js";
import { type Event, type SubscribeOptions, subscribe } from "./events.js";
import { ClusterService, ClusterServiceWaitForCopiesRequestSchema } from "./gen/gossip/v1/cluster_pb.js";
import { Retry, rule } from "./gen/gossip/v1/common_pb.js";
import { CounterService } from "./gen/gossip/v1/counter_pb.js";
import { DiscoveryService, type Instance } from "./gen/gossip/v1/discovery_pb.js";
import { EventService } from "./gen/gossip/v1/event_pb.js";
import { type Entry, KeyValueService } from "./gen/gossip/v1/kv_pb.js";
import { watchService } from "./instances.js";
import type { Many, Method } from "./link.js";
import { Mirror } from "./mirror.js";
import { OwnWrites } from "./own-writes.js";
import { type InstanceOptions, type Registration, register } from "./registration.js";
import { type ClientOptions, Settings } from "./settings.js";
import { decodeValue, encodeValue, type Value } from "./values.js";

export interface StreamOptions {
  /** Ends the stream or the registration. */
  signal?: AbortSignal;
}

export interface WriteOptions extends CallOptions {
  /** The milliseconds after which the value expires. Default: never. */
  ttl?: number;
}

export interface RequestOptions extends CallOptions {
  /** Makes several calls count once, also from different processes. Default: a new ID for each call. */
  requestId?: string;
}

export interface CopiesOptions extends CallOptions {
  /** How many members besides the connected node must hold the writes. Default: 1. */
  nodes?: number;
  /** Whether only members of other sites count. */
  otherSite?: boolean;
  /** Only members in this zone count. */
  zone?: string;
}

/** The methods of a generated service. Requests are plain objects. */
export type Stub<S extends DescService> = { [Name in keyof S["method"]]: StubMethod<S["method"][Name]> };
type StubMethod<M extends DescMethod> = (
  request: M["methodKind"] extends "unary" | "server_streaming"
    ? MessageInitShape<M["input"]>
    : Many<MessageInitShape<M["input"]>>,
  options?: CallOptions,
) => M["methodKind"] extends "unary" | "client_streaming"
  ? Promise<MessageShape<M["output"]>>
  : AsyncGenerator<MessageShape<M["output"]>>;

/** A connection to a cluster. Create one per process. Failed calls reject with a `GossipError`. */
export class Client {
  readonly #connection: Connection;
  readonly #ownWrites = new OwnWrites();

  /** Connects in the background, so it throws only for invalid options, and not because the nodes are down. */
  constructor(options: ClientOptions = {}) {
    this.#connection = new Connection(new Settings(options));
  }

  /** Ends all calls, streams and registrations. Until then, the client keeps the process alive. */
  close(): void {
    this.#connection.close();
  }

  /**
   * Registers an instance until it is closed, or another client deregisters it. Resolves when a node has accepted the
   * instance, or after 2 s without a response, because the registration then continues in the background.
   */
  register(instance: InstanceOptions, options: StreamOptions = {}): Promise<Registration> {
    return register(this.#connection, instance, options.signal);
  }

  /** Returns the healthy instances of a service that have all the tags, nearest first. */
  async resolve(service: string, options: CallOptions & { tags?: string[] } = {}): Promise<Instance[]> {
    const request = { service, tags: options.tags, zone: this.#connection.settings.zone };
    return (await this.#call(DiscoveryService.method.resolve, request, options)).instances;
  }

  /** Yields what `resolve` would return, at first and after every change. It waits out any outage. */
  watchService(service: string, options: StreamOptions & { tags?: string[] } = {}): AsyncGenerator<Instance[]> {
    return watchService(this.#connection, service, options.tags, options.signal);
  }

  /** Returns a key's value at the connected node, or undefined. */
  async get(key: string, options: CallOptions = {}): Promise<Value | undefined> {
    return decodeValue((await this.#getEntry(key, options))?.value);
  }

  /** Writes a key unconditionally. */
  async put(key: string, value: Value, options: WriteOptions = {}): Promise<void> {
    await this.#call(KeyValueService.method.put, describePut(key, value, options), options);
  }

  /** Deletes a key, and returns whether the node had a value for it. */
  async delete(key: string, options: CallOptions = {}): Promise<boolean> {
    return (await this.#call(KeyValueService.method.delete, { key }, options)).found;
  }

  /** Writes a key only if it has no value, and returns whether it did. */
  async create(key: string, value: Value, options: WriteOptions = {}): Promise<boolean> {
    const request = {
      conditions: [expectEntry(key, undefined)],
      puts: [describePut(key, value, options)],
      returnConflict: true,
    };
    return !(await this.#call(KeyValueService.method.apply, request, options)).conflict;
  }

  /**
   * Replaces a key's value with a function of it, and returns the new value. If another client changes the key in between,
   * the function is called again. A change is never applied twice, and the key keeps its expiry time.
   */
  async update<T extends Value>(
    key: string,
    change: (value: Value | undefined) => T | Promise<T>,
    options: CallOptions = {},
  ): Promise<T> {
    const deadline = findDeadline(this.#connection, options);
    let entry = await this.#getEntry(key, options);
    for (let conflicts = 1; ; conflicts++) {
      const value = await change(decodeValue(entry?.value));
      const puts = [{ key, value: encodeValue(value), keepExpiry: true }];
      const request = { conditions: [expectEntry(key, entry)], puts, returnConflict: true };
      const { conflict } = await this.#call(KeyValueService.method.apply, request, options, deadline);
      if (!conflict) return value;
      entry = conflict.entry;
      // The first attempt after a backoff usually fails, because its entry has become stale.
      if (conflicts % 3 === 0) await sleep(Math.random() * Math.min(3 * conflicts, 250));
    }
  }

  /** Starts a local copy of the keys with a prefix. Await its `ready()` before you rely on it. */
  mirror(prefix: string, options: StreamOptions = {}): Mirror {
    return new Mirror(this.#connection, prefix, options.signal);
  }

  /** Adds to a counter exactly once, however often the call is retried. Returns the counter's value at the node. */
  async add(key: string, amount: number | bigint = 1, options: RequestOptions = {}): Promise<bigint> {
    const request = { key, amount: BigInt(amount), requestId: options.requestId };
    return (await this.#call(CounterService.method.add, request, options)).counter?.value ?? 0n;
  }

  /** Publishes an event, which subscribers receive once however often the call is retried. */
  async publish(topic: string, payload: Value, options: RequestOptions = {}): Promise<void> {
    const request = { topic, payload: encodeValue(payload), requestId: options.requestId };
    await this.#call(EventService.method.publish, request, options);
  }

  /** Yields new events of some topics, which may end in `*`. It starts with the loop, and waits out any outage. */
  subscribe(topics: string | string[], options: SubscribeOptions = {}): AsyncGenerator<Event> {
    return subscribe(this.#connection, [topics].flat(), options);
  }

  /**
   * Waits until other nodes hold all writes of this client, also those from before a failover, and returns their IDs.
   * After the reason `SESSION_LOST`, make the writes again.
   */
  async waitForCopies(options: CopiesOptions = {}): Promise<string[]> {
    const { nodes, otherSite, zone } = options;
    const { copies } = await this.#call(ClusterService.method.waitForCopies, { nodes, otherSite, zone }, options);
    return copies.map((copy) => copy.nodeId);
  }

  /** Returns the methods of a generated service. Unary calls fail over like the helpers, but streams do not resume. */
  stub<S extends DescService>(service: S): Stub<S> {
    const bind =
      (method: DescMethod) =>
      (request: never, options: CallOptions = {}) => {
        if (method.methodKind === "unary") return this.#call(method, request, options);
        const responses = stream(
          this.#connection,
          method,
          method.methodKind === "server_streaming" ? [request] : request,
          options,
        );
        return method.methodKind === "client_streaming" ? this.#readResponse(method, responses) : responses;
      };
    return Object.fromEntries(service.methods.map((method) => [method.localName, bind(method)])) as Stub<S>;
  }

  async #call<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    request: MessageInitShape<I>,
    options: CallOptions,
    deadline?: number,
  ): Promise<MessageShape<O>> {
    const isNodeLocal = getOption(method, rule).retry === Retry.NODE_LOCAL && method.parent.name === "ClusterService";
    if (isNodeLocal && this.#connection.settings.addresses.length > 1) {
      throw new GossipError(
        `${method.name} acts on one node; create a client with only its address`,
        status.INVALID_ARGUMENT,
      );
    }
    const isOwnWait =
      method.input.typeName === ClusterServiceWaitForCopiesRequestSchema.typeName &&
      !(request as { session?: unknown }).session;
    const session = isOwnWait ? this.#ownWrites.session : undefined;
    // Without a session, a wait concerns the writes of one node, which no other node can vouch for.
    const plan = { ...options, deadline, staysAtNode: isOwnWait && !session };
    try {
      const response = await call(this.#connection, method, session ? { ...request, session } : request, plan);
      this.#ownWrites.onResponse(method, response);
      return response;
    } catch (error) {
      if (session && error instanceof GossipError && error.metadata.lost) this.#ownWrites.onLost(error.metadata.lost);
      throw error;
    }
  }

  async #readResponse(method: DescMethod, responses: AsyncIterable<object>): Promise<object> {
    let response: object = create(method.output);
    for await (const one of responses) response = one;
    this.#ownWrites.onResponse(method, response);
    return response;
  }

  async #getEntry(key: string, options: CallOptions): Promise<Entry | undefined> {
    try {
      return (await this.#call(KeyValueService.method.get, { key }, options)).entry;
    } catch (error) {
      if (error instanceof GossipError && error.reason === "KEY_NOT_FOUND") return undefined;
      throw error;
    }
  }
}

function describePut(key: string, value: Value, { ttl }: WriteOptions) {
  return { key, value: encodeValue(value), ttl: ttl === undefined ? undefined : durationFromMs(ttl) };
}

function expectEntry(key: string, entry: Entry | undefined) {
  return {
    key,
    expected: entry?.dot ? { case: "dot" as const, value: entry.dot } : { case: "absent" as const, value: true },
  };
}
