// Renews all holds that one client has with one TTL together, and makes them notice their losses.

import { status } from "@grpc/grpc-js";
import { call } from "./calls.js";
import type { Connection } from "./connection.js";
import { GossipError, isTransient } from "./errors.js";
import { LockService } from "./gen/gossip/v1/lock_pb.js";
import { createScope, pause } from "./waiting.js";

/** The share of the TTL for which a hold is valid despite clocks that drift. */
export const TRUSTED_SHARE = 0.99;
/** The share of the TTL after which a hold is renewed. */
export const RENEWAL_SHARE = 1 / 3;
/** So that the longest names fit into a message. */
const RENEWALS_PER_CALL = 5_000;
const MIN_RENEWAL_TIMEOUT = 50;
/** The milliseconds after which a wait reads the clock again, because timers stall while the machine is suspended. */
const MAX_SLEEP = 250;

/** Returns the milliseconds since its start. */
export type Stopwatch = () => number;

/** It also asks the wall clock, because the monotonic one does not count a suspend. */
export function startStopwatch(): Stopwatch {
  const [monotonic, wall] = [performance.now(), Date.now()];
  return () => Math.max(performance.now() - monotonic, Date.now() - wall);
}

export interface Renewable {
  readonly name: string;
  readonly token: number;
  /** Returns the milliseconds for which the hold is certainly valid, and signals a loss. */
  check(): number;
  recordRenewal(sinceSent: Stopwatch, error?: GossipError): void;
}

const groups = new WeakMap<Connection, Map<number, RenewalGroup>>();

/** Renews a new hold until it ends, or until the returned function is called. */
export function startRenewals(connection: Connection, ttl: number, hold: Renewable): () => void {
  const byTtl = groups.getOrInsertComputed(connection, () => new Map());
  const isNew = !byTtl.has(ttl);
  const group = byTtl.getOrInsertComputed(ttl, () => new RenewalGroup(connection, ttl));
  group.add(hold);
  if (isNew) void group.run(() => byTtl.delete(ttl));
  return () => group.holds.delete(hold);
}

class RenewalGroup {
  readonly holds = new Set<Renewable>();
  readonly #connection: Connection;
  readonly #ttl: number;
  /** Returns the milliseconds for which all holds are valid, at least. */
  #left = () => Infinity;
  #isRenewing = false;

  constructor(connection: Connection, ttl: number) {
    this.#connection = connection;
    this.#ttl = ttl;
  }

  add(hold: Renewable): void {
    const [elapsed, left] = [startStopwatch(), hold.check()];
    if (left < this.#left()) this.#left = () => left - elapsed();
    this.holds.add(hold);
  }

  async run(onEnd: () => void): Promise<void> {
    const scope = createScope(this.#connection.closed);
    while (this.holds.size) {
      const left = this.#left();
      const untilRenewal = left - (TRUSTED_SHARE - RENEWAL_SHARE) * this.#ttl;
      if (untilRenewal <= 0 && !this.#isRenewing) void this.#renewDue(scope.signal);
      // A new hold may be due earlier.
      await pause(
        Math.max(Math.min(untilRenewal > 0 ? untilRenewal : left, MAX_SLEEP, this.#ttl / 10), 1),
        scope.signal,
      );
      if (this.#left() <= 0 || scope.signal.aborted) this.#dropEnded();
    }
    onEnd();
    scope.abort();
  }

  #dropEnded(): void {
    this.#left = () => Infinity;
    for (const hold of this.holds) {
      if (hold.check()) this.add(hold);
      else this.holds.delete(hold);
    }
  }

  /** Leaves out the holds that were just renewed, so that one that keeps failing cannot multiply the calls for all. */
  async #renewDue(signal: AbortSignal): Promise<void> {
    this.#isRenewing = true;
    const limit = (TRUSTED_SHARE - RENEWAL_SHARE / 2) * this.#ttl;
    const due = [...this.holds].filter((hold) => hold.check() <= limit);
    const calls = [];
    while (due.length) calls.push(this.#renew(due.splice(0, RENEWALS_PER_CALL), signal));
    await Promise.all(calls);
    this.#dropEnded();
    this.#isRenewing = false;
  }

  /** Renews some holds in one call. Each one that this has not settled then gets a call of its own. */
  async #renew(given: Renewable[], signal: AbortSignal): Promise<void> {
    const holds = given.filter((hold) => hold.check());
    const [first, ...more] = holds;
    if (!first) return;
    const request = {
      name: first.name,
      token: BigInt(first.token),
      moreNames: more.map((hold) => hold.name),
      moreTokens: more.map((hold) => BigInt(hold.token)),
    };
    const left = Math.min(...holds.map((hold) => hold.check()));
    const timeout = Math.max(Math.min(left / 2, this.#connection.settings.timeout), MIN_RENEWAL_TIMEOUT);
    const sinceSent = startStopwatch();
    let unsettled = new Set<bigint>();
    let problem: GossipError | undefined;
    try {
      const { renewals } = await call(this.#connection, LockService.method.lock, request, { timeout, signal });
      unsettled = new Set(renewals?.failedTokens ?? request.moreTokens);
    } catch (error) {
      problem = error as GossipError;
      // Any other error may concern only one hold.
      if (more.length && !isOutage(this.#connection, error))
        unsettled = new Set([request.token, ...request.moreTokens]);
    }
    const calls = [];
    for (const hold of holds) {
      if (unsettled.has(BigInt(hold.token))) calls.push(this.#renew([hold], signal));
      else hold.recordRenewal(sinceSent, problem);
    }
    await Promise.all(calls);
  }
}

/** Whether a later call may succeed although nobody changes the request or a setting. */
export function isOutage(connection: Connection, error: unknown): error is GossipError {
  if (!(error instanceof GossipError) || connection.closed.aborted) return false;
  const isOverload = error.code === status.DEADLINE_EXCEEDED || error.code === status.RESOURCE_EXHAUSTED;
  return isTransient(error) || error.reason === "OUTCOME_UNKNOWN" || (error.reason !== undefined && isOverload);
}
