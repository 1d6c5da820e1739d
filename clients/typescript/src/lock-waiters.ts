// Limits the calls in which one client waits for locks. A connection carries 1,000 calls. If waiters took all of them, the
// release that they wait for could not be sent, and neither could a renewal.

import { status } from "@grpc/grpc-js";
import type { Connection } from "./connection.js";
import { GossipError } from "./errors.js";
import { Changes } from "./waiting.js";

/** The acquisitions of one lock that make calls. Further ones wait in this process, in their order. */
const MAX_CALLS_PER_LOCK = 32;
/** The lines share what is left of this many calls. Each has at least one, so long lines make no other one poll. */
const SHARED_CALLS = 200;
/** The acquisitions that wait at the node. Further ones only try their locks. */
const MAX_WAITING_CALLS = 400;
/** Of all those together. */
const TRIES_PER_SECOND = 50;
/**
 * Thousands of acquisitions at once would delay the releases beyond their deadlines. So beyond this many, they first try
 * their locks. A try never waits for a holder, so the tries proceed at the site's own pace.
 */
const BUSY_CALLS = 64;
/** Those tries at a time. */
const MAX_FIRST_TRIES = 16;
/** An acquisition with fewer milliseconds left makes its call at once. */
const MIN_QUEUED_WAIT = 1_000;
/** A try with fewer milliseconds left, and under a third of its wait, yields to a long queue. */
const MAX_LATE_TIME = 2_000;
/** A longer timer would fire at once. */
const MAX_TIMER = 2 ** 31 - 1;

interface Waiters {
  /** By the name of the lock. */
  readonly lines: Map<string, Set<Waiter>>;
  /** Those that may make calls. A burst of acquisitions joins the lines before any of them is at the node. */
  readonly callers: Set<Waiter>;
  readonly atNode: Set<Waiter>;
  readonly trying: Set<Waiter>;
  readonly firstTries: Set<Waiter>;
}

const clients = new WeakMap<Connection, Waiters>();

/** An acquisition, until it calls `leave`. */
export class Waiter {
  readonly #name: string;
  readonly #all: Waiters;
  readonly #line: Set<Waiter>;
  readonly #changes = new Changes();

  constructor(connection: Connection, name: string) {
    this.#name = name;
    this.#all = clients.getOrInsertComputed(connection, () => ({
      lines: new Map(),
      callers: new Set(),
      atNode: new Set(),
      trying: new Set(),
      firstTries: new Set(),
    }));
    this.#line = this.#all.lines.getOrInsertComputed(name, () => new Set()).add(this);
    if (this.#line.size <= this.#countTurns()) this.#all.callers.add(this);
  }

  #countTurns(): number {
    const share = Math.floor((SHARED_CALLS - this.#all.callers.size) / this.#all.lines.size);
    return Math.min(Math.max(share, 1), MAX_CALLS_PER_LOCK);
  }

  /** Resolves when the acquisition may make calls, or when its wait is over and it makes the last one. */
  awaitTurn(wait: number, signal: AbortSignal | undefined): Promise<void> {
    return this.#changes.until(() => this.#all.callers.has(this), signal, wait > MAX_TIMER ? undefined : wait);
  }

  /** Resolves when a busy client has room for the acquisition, or rejects if that comes too late. */
  async awaitFirstTry(left: number, signal: AbortSignal | undefined): Promise<void> {
    const { atNode, firstTries } = this.#all;
    if (atNode.size < BUSY_CALLS && firstTries.size < MAX_FIRST_TRIES) atNode.add(this);
    if (atNode.has(this) || left < MIN_QUEUED_WAIT) return;
    firstTries.add(this);
    const lateAt = performance.now() + left - Math.min(left / 3, MAX_LATE_TIME);
    const hasTurn = () => this.#listFirstTries().includes(this);
    await this.#changes.until(hasTurn, signal, left > MAX_TIMER ? undefined : left);
    signal?.throwIfAborted();
    if (hasTurn() && (performance.now() < lateAt || firstTries.size <= BUSY_CALLS)) return;
    throw new GossipError(
      `${firstTries.size} acquisitions of this client are waiting for the site, so this one was not sent; retry shortly, or acquire fewer locks at once`,
      status.RESOURCE_EXHAUSTED,
      { reason: "DECISION_LIMIT" },
    );
  }

  #listFirstTries(): Waiter[] {
    return this.#all.firstTries.values().take(MAX_FIRST_TRIES).toArray();
  }

  /** Lets the next acquisition try its lock. Returns whether this one was making its first try. */
  endFirstTry(): boolean {
    if (!this.#all.firstTries.delete(this)) return false;
    for (const waiter of this.#listFirstTries()) waiter.#changes.notify();
    return true;
  }

  /** Returns 0 if the next call may wait at the node, and otherwise the milliseconds between two tries. */
  beginCall(): number {
    const { atNode, trying, firstTries } = this.#all;
    if (firstTries.has(this)) return 1_000 / TRIES_PER_SECOND;
    if (!atNode.has(this) && atNode.size >= MAX_WAITING_CALLS)
      return (1_000 * trying.add(this).size) / TRIES_PER_SECOND;
    atNode.add(this);
    trying.delete(this);
    return 0;
  }

  leave(): void {
    this.endFirstTry();
    this.#all.callers.delete(this);
    this.#all.atNode.delete(this);
    this.#all.trying.delete(this);
    this.#line.delete(this);
    for (const waiter of this.#line.values().take(this.#countTurns())) {
      this.#all.callers.add(waiter);
      waiter.#changes.notify();
    }
    if (!this.#line.size) this.#all.lines.delete(this.#name);
  }
}
