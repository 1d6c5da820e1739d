// Holds a lock, and follows its holders. LockService in lock.proto states the rules.

import { randomUUID } from "node:crypto";
import { durationFromMs, durationMs } from "@bufbuild/protobuf/wkt";
import { status } from "@grpc/grpc-js";
import { call, createTimeoutError } from "./calls.js";
import type { Connection } from "./connection.js";
import { GossipError, isTransient } from "./errors.js";
import { LockService, type Hold as WireHold } from "./gen/gossip/v1/lock_pb.js";
import { checkOptions } from "./options.js";
import { createScope, pause } from "./waiting.js";

/** The share of the TTL for which a hold is valid despite clocks that drift. */
const TRUSTED_SHARE = 0.99;
/** The share of the TTL after which a hold is renewed. */
const RENEWAL_SHARE = 1 / 3;
const RETRY_DELAY = 100;
const MIN_RENEWAL_TIMEOUT = 50;
/** The most milliseconds that one call waits for a change. */
const MAX_POLL = 10_000;
/** The milliseconds after which a wait reads the clock again, because timers stand still while the machine is suspended. */
const MAX_SLEEP = 250;
/** The milliseconds for which a failed acquisition waits for its release, because the process may be about to exit. */
const MAX_WITHDRAWAL_WAIT = 1_000;

export interface LockOptions {
  /** The milliseconds for which the lock outlives a crash of this process: 1,000 to 60,000. Default: 15,000. */
  ttl?: number;
  /** Text for other clients, such as a leader's address. */
  value?: string;
  /** The most milliseconds to wait for another holder, or through an outage. 0 tries once. Default: no limit. */
  wait?: number;
  /** Ends the wait, and aborts the hold's signal. The lock stays held until the work has ended. */
  signal?: AbortSignal;
}

/** A hold of a lock, as the connected node knows it. */
export interface LockInfo {
  readonly name: string;
  /** The fencing token, which is greater than that of every earlier hold. */
  readonly token: number;
  /** What the holder has published. */
  readonly value: string;
}

/** A lock that this client holds, and renews. */
export interface Hold extends LockInfo {
  /** Aborts before anyone else can acquire the lock. After a loss, its reason is a `GossipError` with `LOCK_LOST`. */
  readonly signal: AbortSignal;
  /** Whether the hold is certainly still valid. Once this is false, it stays false. */
  readonly isHeld: boolean;
}

/** Returns the milliseconds since now. It also asks the wall clock, because the monotonic one does not count a suspend. */
function startStopwatch(): () => number {
  const [monotonic, wall] = [performance.now(), Date.now()];
  return () => Math.max(performance.now() - monotonic, Date.now() - wall);
}

/** One attempt to hold a lock. */
interface Claim {
  readonly name: string;
  readonly holder: string;
  readonly ttl: number;
  /** Whether a request may have been granted. */
  mayHold: boolean;
}

/** Resolves after its first attempt. It repeats a failed one for as long as the hold could last. */
async function unlock(connection: Connection, { name, holder, ttl }: Claim, token: number): Promise<void> {
  const request = { name, holder, token: BigInt(token) };
  const timeout = Math.min(connection.settings.timeout, ttl);
  const attempt = () => call(connection, LockService.method.unlock, request, { timeout });
  const giveUpAt = performance.now() + ttl;

  async function repeat(error: unknown): Promise<void> {
    if (!isOutage(connection, error) || performance.now() >= giveUpAt) return;
    await pause(RETRY_DELAY, connection.closed);
    attempt().catch(repeat);
  }

  await attempt().catch((error) => {
    connection.settings.warn(`the lock ${name} may stay held until its TTL ends: ${error.message}`);
    void repeat(error);
  });
}

class RenewedHold implements Hold {
  readonly name: string;
  readonly token: number;
  readonly value: string;
  readonly #connection: Connection;
  readonly #ttl: number;
  readonly #ended = new AbortController();
  readonly #work: AbortController;
  /** The time since the last request that has succeeded was sent. */
  #age: () => number;
  #problem: GossipError | undefined;

  constructor(connection: Connection, granted: WireHold, age: () => number, signal: AbortSignal | undefined) {
    ({ name: this.name, token: this.token, value: this.value } = describeHold(granted));
    this.#connection = connection;
    this.#ttl = readTtl(granted);
    this.#age = age;
    this.#work = createScope(signal, this.#ended.signal);
    void this.#renew();
    void this.#awaitLoss();
  }

  // Both read the clock, because after a pause of the event loop their caller may run before any timer.
  get signal(): AbortSignal {
    this.#check();
    return this.#work.signal;
  }

  get isHeld(): boolean {
    return this.#check() > 0;
  }

  /** Ends the hold, and returns the error of an earlier loss. */
  async release(claim: Claim): Promise<GossipError | undefined> {
    const loss = this.isHeld ? undefined : this.#ended.signal.reason;
    this.#ended.abort();
    await unlock(this.#connection, claim, this.token);
    return loss;
  }

  /** Returns the milliseconds for which the hold is certainly valid, and signals a loss. */
  #check(): number {
    if (this.#ended.signal.aborted) return 0;
    const { closed } = this.#connection;
    const left = TRUSTED_SHARE * this.#ttl - this.#age();
    if (left > 0 && this.#problem?.reason !== "LOCK_LOST" && !closed.aborted) return left;
    const cause =
      (closed.reason ?? this.#problem)?.message ?? "this process was paused, or its renewal got no response";
    const message = `the lock ${this.name} was lost: ${cause}`;
    this.#ended.abort(new GossipError(message, status.ABORTED, { reason: "LOCK_LOST" }));
    return 0;
  }

  async #awaitLoss(): Promise<void> {
    for (let left = this.#check(); left; left = this.#check())
      await pause(Math.min(left, MAX_SLEEP), this.#ended.signal);
  }

  /** Retries any error until the hold ends. */
  async #renew(): Promise<void> {
    const { signal } = this.#ended;
    const request = { name: this.name, token: BigInt(this.token) };
    for (let left = this.#check(); left; left = this.#check()) {
      const untilRenewal = RENEWAL_SHARE * this.#ttl - this.#age();
      if (untilRenewal > 0) {
        await pause(Math.min(untilRenewal, MAX_SLEEP), signal);
        continue;
      }
      const age = startStopwatch();
      const timeout = Math.max(Math.min(left / 2, this.#connection.settings.timeout), MIN_RENEWAL_TIMEOUT);
      try {
        await call(this.#connection, LockService.method.lock, request, { timeout, signal });
        if (this.isHeld) this.#age = age;
        this.#problem = undefined;
      } catch (error) {
        this.#problem = error as GossipError;
        if (this.isHeld) await pause(RETRY_DELAY, signal);
      }
    }
  }
}

/** Runs some work under a lock, and releases the lock only after the work has ended. */
export async function runLocked<T>(
  connection: Connection,
  name: string,
  work: (hold: Hold) => T | Promise<T>,
  options: LockOptions,
): Promise<T> {
  if (typeof work !== "function") throw new TypeError("the work must be a function: lock(name, work, options)");
  checkOptions(options, "ttl", "value", "wait", "signal");
  const { ttl = 15_000 } = options;
  const claim = { name, holder: randomUUID(), ttl, mayHold: false };
  const hold = await acquire(connection, claim, options).catch(async (error) => {
    if (claim.mayHold) await withdraw(connection, claim);
    throw error;
  });
  let result: T;
  try {
    result = await work(hold);
  } catch (error) {
    const loss = await hold.release(claim);
    const isLoss = error === loss || (error as Error | undefined)?.cause === loss; // Node.js wraps a signal's reason
    throw loss && isLoss ? describeLostWork(loss) : error;
  }
  const loss = await hold.release(claim);
  if (loss) throw describeLostWork(loss);
  return result;
}

/** The error of `lock` stands for the work's writes, even one that the loss has cancelled, so it must not deny them. */
function describeLostWork(loss: GossipError): GossipError {
  return new GossipError(loss.message, loss.code, { reason: loss.reason, mayHaveTakenEffect: true });
}

/** Releases what a failed acquisition may have been granted. */
async function withdraw(connection: Connection, claim: Claim): Promise<void> {
  const attempted = new AbortController();
  void unlock(connection, claim, 0).then(() => attempted.abort());
  await pause(MAX_WITHDRAWAL_WAIT, attempted.signal);
}

async function acquire(connection: Connection, claim: Claim, options: LockOptions): Promise<RenewedHold> {
  const { name, holder, ttl } = claim;
  const { value, wait = Infinity, signal } = options;
  if (!(ttl >= 1_000 && ttl <= 60_000)) throw new RangeError(`ttl is ${ttl} ms; give 1,000 to 60,000`);
  if (!(wait >= 0)) throw new RangeError(`wait is ${wait} ms; give at least 0, or omit it to wait without a limit`);
  const request = { name, holder, ttl: durationFromMs(Math.ceil(ttl)), value };
  const giveUpAt = performance.now() + wait;
  let wasHeld = false;

  async function awaitRelease(error: unknown, age: () => number): Promise<undefined> {
    claim.mayHold ||= error instanceof GossipError ? error.mayHaveTakenEffect : Boolean(signal?.aborted);
    const left = giveUpAt - performance.now();
    if (!(error instanceof GossipError) || error.reason !== "LOCK_HELD" || left <= 0) throw error;
    const token = Number(error.metadata.token);
    const seen = await awaitChange(connection, name, token, left, signal);
    // This node and the deciding member may disagree on the end of the hold.
    if (wasHeld && seen?.token !== token && age() < RETRY_DELAY) await pause(RETRY_DELAY, signal);
    wasHeld = true;
  }

  for (let hasWarned = false; ;) {
    const age = startStopwatch();
    try {
      const granted = await call(connection, LockService.method.lock, request, { signal }).then(
        ({ hold }) => hold,
        (error) => awaitRelease(error, age),
      );
      if (!granted) continue;
      claim.mayHold = true;
      // A slow grant is repeated, which renews it.
      if (age() < (TRUSTED_SHARE - RENEWAL_SHARE) * ttl) return new RenewedHold(connection, granted, age, signal);
      if (performance.now() >= giveUpAt + connection.settings.timeout)
        throw createTimeoutError(`the site grants the lock ${name} too slowly for its TTL; raise ttl`);
    } catch (error) {
      signal?.throwIfAborted();
      if (!isOutage(connection, error) || performance.now() >= giveUpAt) throw error;
      if (!hasWarned) connection.settings.warn(`still trying to acquire the lock ${name}: ${error.message}`);
      hasWarned = true;
      await pause(RETRY_DELAY, signal);
    }
  }
}

/** Yields the present hold, and then each different one, until the signal aborts or the client is closed. */
export async function* watchLock(
  connection: Connection,
  name: string,
  signal: AbortSignal,
): AsyncGenerator<LockInfo | undefined> {
  for (let token: number | undefined; !signal.aborted && !connection.closed.aborted;) {
    let found: LockInfo | undefined;
    try {
      found = await awaitChange(connection, name, token ?? 0, token === undefined ? 0 : MAX_POLL, signal);
    } catch (error) {
      if (signal.aborted || connection.closed.aborted) return;
      if (!isOutage(connection, error)) throw error;
      await pause(RETRY_DELAY, signal);
      continue;
    }
    if (token === (found?.token ?? 0)) continue;
    token = found?.token ?? 0;
    yield found;
  }
}

/** Returns a lock's hold once it no longer has this token, or after some milliseconds. */
async function awaitChange(
  connection: Connection,
  name: string,
  token: number,
  milliseconds: number,
  signal: AbortSignal | undefined,
): Promise<LockInfo | undefined> {
  const wait = Math.ceil(Math.min(milliseconds, MAX_POLL));
  const request = { name, afterToken: BigInt(token), wait: wait ? durationFromMs(wait) : undefined };
  const deadline = Date.now() + wait + connection.settings.timeout;
  const { hold } = await call(connection, LockService.method.getLock, request, { deadline, signal });
  return hold && describeHold(hold);
}

/** Whether a later call may succeed although nobody changes the request or a setting. */
function isOutage(connection: Connection, error: unknown): error is GossipError {
  if (!(error instanceof GossipError) || connection.closed.aborted) return false;
  const isOverload = error.code === status.DEADLINE_EXCEEDED || error.code === status.RESOURCE_EXHAUSTED;
  return isTransient(error) || error.reason === "OUTCOME_UNKNOWN" || (error.reason !== undefined && isOverload);
}

function describeHold({ name, token, value }: WireHold): LockInfo {
  return { name, token: Number(token), value };
}

function readTtl({ ttl }: WireHold): number {
  return ttl ? durationMs(ttl) : 0;
}
