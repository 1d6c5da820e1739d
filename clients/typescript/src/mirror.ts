// A local copy of the keys with a prefix, and a watch of their changes.
import { status } from "@grpc/grpc-js";
import {
  type CallOptions,
  checkCallOptions,
  createTimeoutError,
  findDeadline,
  follow,
  followUntilDenied,
} from "./calls.js";
import type { Connection } from "./connection.js";
import { GossipError } from "./errors.js";
import { KeyValueService } from "./gen/gossip/v1/kv_pb.js";
import { makeAbortable } from "./iterators.js";
import type { Link } from "./link.js";
import { checkOptions } from "./options.js";
import { type Entries, type KeyChange, Replica } from "./replica.js";
import type { Value } from "./values.js";
import { Changes, createScope } from "./waiting.js";
import { Watchdog } from "./watchdog.js";

/** Follows its keys in the background, never shows a part of an atomic batch, and keeps its keys in an outage, until they expire. */
export class Mirror {
  readonly #connection: Connection;
  readonly #prefix: string;
  readonly #scope: AbortController;
  readonly #changes = new Changes();
  readonly #replica = new Replica(true);
  readonly #watchdog = new Watchdog();
  /** The link of the latest watch. */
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

  /** The keys, with their prefix. Throws until the mirror is ready. Read it again after each `await`. */
  get entries(): ReadonlyMap<string, Value> {
    const [entries, now] = [this.#readEntries(), Date.now()];
    const expired = [...entries.expiries.keys()].filter((key) => entries.hasExpired(key, now));
    return expired.length ? new Map(entries.entries().filter(([key]) => !entries.hasExpired(key, now))) : entries;
  }

  /** Whether changes may be missing: the mirror is loading or closed, or its node is down or out of sync. */
  get isStale(): boolean {
    return (
      !this.#replica.isCurrent ||
      !this.#source?.isInSync ||
      this.#source !== this.#connection.link ||
      this.#scope.signal.aborted
    );
  }

  /** Throws until the mirror is ready, so that undefined always means a missing key. */
  get(key: string): Value | undefined {
    const entries = this.#readEntries();
    return entries.hasExpired(key) ? undefined : entries.get(key);
  }

  /** Waits for the first complete copy. After a timeout, the mirror keeps trying, so you can wait again. */
  async ready(options: CallOptions = {}): Promise<this> {
    checkCallOptions(options);
    const timeout = findDeadline(this.#connection, options) - Date.now();
    await this.#changes.until(() => this.#replica.entries || this.#scope.signal.aborted, options.signal, timeout);
    if (this.#replica.entries) return this;
    options.signal?.throwIfAborted();
    this.#scope.signal.throwIfAborted();
    if (!this.#connection.link) throw this.#connection.describeOutage();
    const cause = this.#connection.link.problem?.message ?? "the snapshot has not arrived";
    throw createTimeoutError(`the mirror of "${this.#prefix}" is not ready: ${cause}`);
  }

  /** Yields the mirror when it is ready, and after its entries or `isStale` have changed. A slow loop skips states. */
  changes(options: { signal?: AbortSignal } = {}): AsyncGenerator<this> {
    checkOptions(options, "signal");
    return makeAbortable(options.signal, (signal) => this.#followChanges(signal));
  }

  close(): void {
    this.#scope.abort();
  }

  #readEntries(): Entries {
    if (this.#replica.entries) return this.#replica.entries;
    throw new GossipError(`the mirror of "${this.#prefix}" is not loaded; await its ready()`, status.UNAVAILABLE);
  }

  async *#followChanges(signal: AbortSignal): AsyncGenerator<this> {
    for (let seen = -1, wasStale = true; ;) {
      const hasChanged = () => this.#replica.entries && (this.#version !== seen || this.isStale !== wasStale);
      const waiting = createScope(signal, this.#scope.signal);
      await this.#changes.until(hasChanged, waiting.signal);
      waiting.abort();
      if (this.#error) throw this.#error;
      if (signal.aborted || this.#scope.signal.aborted) return;
      [seen, wasStale] = [this.#version, this.isStale];
      yield this;
    }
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
    this.#source = link;
    try {
      for await (const changes of replicate(link, this.#prefix, this.#replica, this.#watchdog, signal)) {
        if (changes.length) this.#version++;
        yield;
      }
    } finally {
      this.#changes.notify();
    }
  }
}

export async function* watchKeys(
  connection: Connection,
  prefix: string,
  signal: AbortSignal,
): AsyncGenerator<KeyChange> {
  const [replica, watchdog] = [new Replica(), new Watchdog()];
  const watchAt = (link: Link, attempt: AbortSignal) => replicate(link, prefix, replica, watchdog, attempt);
  for await (const changes of followUntilDenied(connection, `the watch of "${prefix}"`, signal, watchAt)) {
    for (const change of changes) if (!signal.aborted) yield change;
  }
}

/** Follows the keys at one node, and yields the changes of each response. */
async function* replicate(link: Link, prefix: string, replica: Replica, watchdog: Watchdog, signal: AbortSignal) {
  const request = { prefix, resumeToken: replica.resumeToken, reportSync: true, allowBatches: true };
  try {
    for await (const response of watchdog.stream(link, KeyValueService.method.watch, request, signal)) {
      yield (response.batch.length ? response.batch : [response]).flatMap((event) => replica.apply(event));
    }
  } finally {
    replica.onInterrupted();
  }
}
