// A local copy of the keys with a prefix.
import { type CallOptions, createTimeoutError, findDeadline, follow } from "./calls.js";
import type { Connection } from "./connection.js";
import { SyncStatus } from "./gen/gossip/v1/common_pb.js";
import { KeyValueEventKind, KeyValueService, type KeyValueServiceWatchResponse } from "./gen/gossip/v1/kv_pb.js";
import type { Link } from "./link.js";
import { decodeValue, type Value } from "./values.js";
import { Changes, createScope } from "./waiting.js";

/** Follows its keys in the background, never shows a part of an atomic batch, and keeps its contents in an outage. */
export class Mirror {
  readonly #connection: Connection;
  readonly #prefix: string;
  readonly #scope: AbortController;
  readonly #changes = new Changes();
  #entries: Map<string, Value> | undefined;
  /** The state at the watched node. It replaces `#entries` once it is complete, and is the same map from then on. */
  #incoming = new Map<string, Value>();
  #batch: KeyValueServiceWatchResponse[] = [];
  #resumeToken = "";
  /** The link whose watch has caught up, while its node is in sync. */
  #source: Link | undefined;
  #version = 0;
  #error: unknown;

  /** Use `Client.mirror`. */
  constructor(connection: Connection, prefix: string, signal?: AbortSignal) {
    this.#connection = connection;
    this.#prefix = prefix;
    this.#scope = createScope(signal, connection.closed);
    void this.#run();
  }

  /** The keys, with their prefix. Empty until the mirror is ready. Read it again after each `await`. */
  get entries(): ReadonlyMap<string, Value> {
    return this.#entries ?? new Map();
  }

  /** Whether changes may be missing: the mirror is loading or closed, or its node is down or out of sync. */
  get isStale(): boolean {
    return !this.#source?.isInSync || this.#source !== this.#connection.link || this.#scope.signal.aborted;
  }

  get(key: string): Value | undefined {
    return this.#entries?.get(key);
  }

  /** Waits for the first complete copy. After a timeout, the mirror keeps trying, so you can wait again. */
  async ready(options: CallOptions = {}): Promise<this> {
    const timeout = findDeadline(this.#connection, options) - Date.now();
    await this.#changes.until(() => this.#entries || this.#scope.signal.aborted, options.signal, timeout);
    if (this.#entries) return this;
    options.signal?.throwIfAborted();
    this.#scope.signal.throwIfAborted();
    if (!this.#connection.link) throw this.#connection.describeOutage();
    const cause = this.#connection.link.problem?.message ?? "the snapshot has not arrived";
    throw createTimeoutError(`the mirror of "${this.#prefix}" is not ready: ${cause}`);
  }

  /** Yields the mirror when it is ready, and after its entries or `isStale` have changed. A slow loop skips states. */
  async *changes(): AsyncGenerator<this> {
    const { signal } = this.#scope;
    for (let seen = 0, wasStale = true; ; ) {
      await this.#changes.until(() => this.#entries && (this.#version !== seen || this.isStale !== wasStale), signal);
      if (this.#error) throw this.#error;
      if (signal.aborted) return;
      [seen, wasStale] = [this.#version, this.isStale];
      yield this;
    }
  }

  close(): void {
    this.#scope.abort();
  }

  async #run(): Promise<void> {
    const name = `the mirror of "${this.#prefix}"`;
    const stopListening = this.#connection.changes.listen(() => this.#changes.notify());
    try {
      for await (const _ of follow(this.#connection, name, this.#scope.signal, this.#watch.bind(this))) {
        this.#changes.notify();
      }
    } catch (error) {
      this.#connection.settings.warn(`${name} has failed: ${(error as Error).message}`);
      this.#error = error;
    }
    stopListening();
    this.#scope.abort(this.#error);
    this.#changes.notify();
  }

  async *#watch(link: Link, signal: AbortSignal): AsyncGenerator<void> {
    if (!this.#resumeToken) this.#startSnapshot(); // without a token, the node sends no RESET
    const request = { prefix: this.#prefix, resumeToken: this.#resumeToken, reportSync: true, allowBatches: true };
    try {
      for await (const response of link.stream(KeyValueService.method.watch, [request], signal)) {
        for (const event of response.batch.length ? response.batch : [response]) this.#apply(event, link);
        yield;
      }
    } finally {
      this.#source = undefined;
      this.#changes.notify();
    }
  }

  #startSnapshot(): void {
    this.#incoming = new Map();
    this.#batch = [];
    this.#resumeToken = "";
    this.#source = undefined;
  }

  #apply(event: KeyValueServiceWatchResponse, link: Link): void {
    if (event.kind === KeyValueEventKind.RESET) this.#startSnapshot();
    this.#resumeToken = event.resumeToken || this.#resumeToken;
    if (event.key) {
      this.#batch.push(event);
      if (event.batchContinues) return;
      for (const { key, entry } of this.#batch.splice(0)) {
        const value = decodeValue(entry?.value);
        if (value === undefined) this.#incoming.delete(key);
        else this.#incoming.set(key, value);
      }
      if (this.#incoming === this.#entries) this.#version++;
    } else if (event.sync?.hasSynced && event.resumeToken) {
      // Only CURRENT and later events have a token. A node that has never synced may lack keys that the old copy has.
      if (this.#incoming !== this.#entries) this.#version++;
      this.#entries = this.#incoming;
      this.#source = event.sync.status === SyncStatus.IN_SYNC ? link : undefined;
    }
  }
}
