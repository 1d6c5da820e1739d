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
import { ErrorInfo, errorDetailsClientMiddleware, RichClientError } from "nice-grpc-error-details";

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

/** Milliseconds that one node gets to answer in. */
const ATTEMPT_TIMEOUT = 5_000;

/** Milliseconds that all nodes together get. */
const CALL_TIMEOUT = 20_000;

/** Milliseconds to wait when all nodes have failed; twice as long each time that they fail again ... */
const PAUSE = 200;

/** ... but no longer than this. */
const MAX_PAUSE = 2_000;

/** Milliseconds after which a stream begins with the first pause again. */
const STEADY = 5_000;

// --- the rule: what follows from an error ---

/** What a node says of an error to programs. Without it no node has spoken, but a proxy, another server, or gRPC. */
export function infoOf(error: unknown): ErrorInfo | undefined {
  if (!(error instanceof RichClientError)) return undefined;
  const infos = error.extra.filter((detail): detail is ErrorInfo => detail.$type === ErrorInfo.$type);
  return infos.find((info) => info.domain === "gossip-grpc");
}

/** A node that gives one of these reasons has done nothing, and another one may do it. */
const ASK_ANOTHER = new Set([
  "NOT_READY",
  "STOPPING",
  "DISK_FAILED",
  "SESSION_BEHIND",
  "SESSION_LIMIT",
  "WATCH_LIMIT",
  "FOREIGN_CLUSTER",
  "NOT_IMPLEMENTED",
]);

/**
 * Whether a failed call goes to another node. If no node has spoken, nobody knows whether the call took effect. Then it
 * goes there only if twice does no harm.
 */
function triesAgain(error: ClientError, harmless: boolean): boolean {
  const info = infoOf(error);
  return info ? ASK_ANOTHER.has(info.reason) : harmless;
}

/**
 * A node that gives one of these reasons will never take the request. All others may pass: tokens, rights and versions
 * change.
 */
const WRONG_REQUEST = new Set(["INVALID_ARGUMENT", "SESSION_LOST"]);

/** Whether a watch, a subscription or a registration has ended for good: a node says that the request is wrong. */
function isOver(error: ClientError): boolean {
  return WRONG_REQUEST.has(infoOf(error)?.reason ?? "");
}

// --- the nodes ---

const OPTIONS = {
  // Otherwise gRPC goes through the proxy that grpc_proxy, https_proxy or http_proxy names.
  "grpc.enable_http_proxy": 0,
  // gRPC's own default waits for up to two minutes after a node is back.
  "grpc.initial_reconnect_backoff_ms": 100,
  "grpc.max_reconnect_backoff_ms": 1_000,
  // A watcher may hear nothing for hours; this is how it learns that the node's host is gone. Servers and proxies may end
  // a connection whose pings come more often.
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 5_000,
};

/**
 * Tells the node the deadline, which the other middleware keeps on this side only. So a node that cannot serve a session
 * says what it lacks just before; a call that ends without a word might be one that took effect.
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

/** Asks for an empty response after 20 s of silence, since proxies end silent streams. */
const NEVER_SILENT = new Metadata({ "gossip-max-silence": "20" });

/** A connection, with TLS if GOSSIP_TLS_CA names the authority's certificate. */
function connect(address: string): Channel {
  const ca = process.env.GOSSIP_TLS_CA;
  if (!ca) return createChannel(address, undefined, OPTIONS);
  // With a cluster key each node has a certificate of the name gossip-grpc. A proxy's has another one.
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
  /** What the first stream has said. It goes with later calls, which another cluster at this address refuses. */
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

/** A watch, a subscription or a registration, and what it waits for. */
interface Lasting {
  readonly name: string;
  problem?: unknown;
}

/** An instance of a service. It is registered until `close`. */
export interface Registration extends Lasting {
  close(): void;
}

export type Stream<T> = AsyncGenerator<T, void>;

/** A client of several nodes: it asks one of them, and moves on to the next when that one fails. */
export class Cluster {
  private position: number;
  private answered = false; // whether the current node has

  constructor(
    readonly nodes: readonly Node[],
    first = 0,
  ) {
    this.position = first % nodes.length;
  }

  /** The same nodes and connections, for one that asks another node first. */
  startingAt(index: number): Cluster {
    return new Cluster(this.nodes, index);
  }

  close(): void {
    for (const node of this.nodes) node.channel.close();
  }

  /** The node that is asked now. */
  get current(): Node {
    return this.nodes[this.position]!;
  }

  /**
   * Asks the current node, and others while it makes sense. For what does no harm if it is done twice: reads; Add of a
   * counter and Publish, if they have a requestId that stays the same; and writes of keys that nobody else writes.
   */
  call<T>(ask: (node: Node) => Promise<T>): Promise<T> {
    return this.callAll(ask, true);
  }

  /** For all other writes. If its error has no info, nobody knows whether the write took effect. */
  async callOnce<T>(ask: (node: Node) => Promise<T>): Promise<T> {
    if (!this.answered) await this.call((node) => node.cluster.getStatus({})); // a read may look for a node that lives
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

  // --- what lasts ---

  /** What there is below a prefix and every change of it, for ever. */
  watch(prefix: string, token = "", session?: Session): Stream<KeyValueServiceWatchResponse> {
    return this.follow({ name: `watch of ${prefix}` }, token, (node, resumeToken, options) =>
      node.kv.watch({ prefix, resumeToken, session: session?.token() }, options),
    );
  }

  /** The events of some topics that come from now on, or after a token, for ever. */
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
   * A stream that goes on where it was, whatever interrupts it, until the rule says that it is over: at the same node
   * without loss or repeat; another one sends RESET and what it has. The resumeToken of what was received resumes it
   * later; leaving the loop, or `return()`, ends it.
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
      let first = 0; // when the node has sent something
      try {
        for await (const told of begin(node, token, { signal: end.signal, metadata: NEVER_SILENT, onHeader })) {
          if (!told.kind && !told.instance) continue; // it only ends a silence
          first ||= Date.now();
          lasting.problem = undefined;
          token = told.resumeToken || token;
          yield told;
        }
        throw new Error("the node has ended it in order: somebody has deregistered the instance");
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

  /** Moves on from a node that failed, unless another caller has done so already. */
  private leave(failed: Node): void {
    if (this.current !== failed) return;
    this.position = (this.position + 1) % this.nodes.length;
    this.answered = false;
  }
}

/** Waits, not equally long for all clients, so that they do not all come at once to a node that is back. */
export async function rest(failures = 1): Promise<void> {
  await sleep(Math.min(PAUSE * 2 ** (failures - 1), MAX_PAUSE) * (0.5 + Math.random()));
}
