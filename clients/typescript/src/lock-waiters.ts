// Limits the calls in which one client waits for locks. A connection carries 1,000 calls. If waiters took all of them, the
// release that they wait for could not be sent, and neither could a renewal.

import type { Connection } from "./connection.js";
import { Changes } from "./waiting.js";

/** The acquisitions of one lock that make calls. Further ones wait in this process, in their order. */
const MAX_CALLS_PER_LOCK = 32;
/** The lines share what is left of this many calls. Each has at least one, so long lines make no other one poll. */
const SHARED_CALLS = 200;
/** The acquisitions that wait at the node. Further ones only try their locks. */
const MAX_WAITING_CALLS = 400;
/** Of all those together. */
const TRIES_PER_SECOND = 50;
/** A longer timer would fire at once. */
const MAX_TIMER = 2 ** 31 - 1;

interface Waiters {
  /** By the name of the lock. */
  readonly lines: Map<string, Set<Waiter>>;
  /** Those that may make calls. A burst of acquisitions joins the lines before any of them is at the node. */
  readonly callers: Set<Waiter>;
  readonly atNode: Set<Waiter>;
  readonly trying: Set<Waiter>;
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

  /** Returns 0 if the next call may wait at the node, and otherwise the milliseconds between two tries. */
  beginCall(): number {
    const { atNode, trying } = this.#all;
    if (!atNode.has(this) && atNode.size >= MAX_WAITING_CALLS)
      return (1_000 * trying.add(this).size) / TRIES_PER_SECOND;
    atNode.add(this);
    trying.delete(this);
    return 0;
  }

  leave(): void {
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
