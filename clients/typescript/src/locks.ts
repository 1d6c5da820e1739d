// Holds a lock, and follows its holders. LockService in lock.proto states the rules.

import { AsyncLocalStorage } from "node:async_hooks";
import { randomUUID } from "node:crypto";
import { durationFromMs, durationMs } from "@bufbuild/protobuf/wkt";
import { status } from "@grpc/grpc-js";
import { call, createTimeoutError } from "./calls.js";
import type { Connection } from "./connection.js";
import { GossipError } from "./errors.js";
import { LockService, type Hold as WireHold } from "./gen/gossip/v1/lock_pb.js";
import {
  isOutage,
  RENEWAL_SHARE,
  type Renewable,
  type Stopwatch,
  startRenewals,
  startStopwatch,
  TRUSTED_SHARE,
} from "./lock-renewals.js";
import { Waiter } from "./lock-waiters.js";
import { checkOptions } from "./options.js";
import { createScope, pause } from "./waiting.js";

const RETRY_DELAY = 100;
/** The least milliseconds between two calls for a lock, which matter after an error. */
const MIN_ACQUISITION_INTERVAL = 250;
/** The most milliseconds that one call waits. */
const MAX_CALL_WAIT = 10_000;
/** The milliseconds after the end of `wait` by which the last call has ended. */
const LAST_CALL_MARGIN = 800;
/** The milliseconds after the end of `wait` by which the caller has its error. */
const WITHDRAWAL_MARGIN = 900;
/** The milliseconds for which a failed acquisition waits for its release, because the process may be about to exit. */
const MAX_WITHDRAWAL_WAIT = 1_000;

/** The milliseconds behind one hold of the same client after which a wait is logged. */
const LONG_WAIT = 5_000;

/** A hold whose work is running. */
interface Grant {
  readonly connection: Connection;
  readonly hold: Hold;
  readonly limit: number;
  readonly at: number;
  hasKeptWaiter: boolean;
}

/** The grants of all clients, oldest first. */
const grants = new Set<Grant>();

/** The grants whose work has made the present call, or has started the timer or promise that makes it. */
const enclosingGrants = new AsyncLocalStorage<readonly Grant[]>();

export interface LockOptions {
  /** The milliseconds for which the lock outlives a crash of this process: 1,000 to 60,000. Default: 15,000. */
  ttl?: number;
  /** Text for other clients, such as a leader's address. */
  value?: string;
  /** The most milliseconds to wait for another holder, or through an outage. 0 tries once. Default: no limit. */
  wait?: number;
  /**
   * How many holders the lock admits, from 1 to 1,000. The smallest limit among the caller and the holders applies, so readers
   * can share a lock with 1,000, and a writer has it alone with 1. Default: 1.
   */
  limit?: number;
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
  /** Which of a semaphore's places the hold has, from 0. The tokens of one place fence each other. */
  readonly place: number;
  /** Aborts before anyone else can acquire the lock. After a loss, its reason is a `GossipError` with `LOCK_LOST`. */
  readonly signal: AbortSignal;
  /** Whether the hold is certainly still valid. Once this is false, it stays false. */
  readonly isHeld: boolean;
}

/** One attempt to hold a lock. */
interface Claim {
  readonly name: string;
  readonly holder: string;
  readonly ttl: number;
  /** Returns the milliseconds since the attempt began. */
  readonly elapsed: () => number;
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

class RenewedHold implements Hold, Renewable {
  readonly name: string;
  readonly token: number;
  readonly value: string;
  readonly place: number;
  readonly #connection: Connection;
  readonly #ttl: number;
  readonly #ended = new AbortController();
  readonly #work: AbortController;
  readonly #stopRenewals: () => void;
  /** The time since the TTL last began. */
  #age: Stopwatch;
  #problem: GossipError | undefined;

  constructor(connection: Connection, granted: WireHold, age: Stopwatch, signal: AbortSignal | undefined) {
    ({ name: this.name, token: this.token, value: this.value } = describeHold(granted));
    this.place = granted.place;
    this.#connection = connection;
    this.#ttl = readTtl(granted);
    this.#age = age;
    this.#work = createScope(signal, this.#ended.signal);
    this.#stopRenewals = startRenewals(connection, this.#ttl, this);
  }

  // Both read the clock, because after a pause of the event loop their caller may run before any timer.
  get signal(): AbortSignal {
    this.check();
    return this.#work.signal;
  }

  get isHeld(): boolean {
    return this.check() > 0;
  }

  /** Ends the hold, and returns the error of an earlier loss. */
  async release(claim: Claim): Promise<GossipError | undefined> {
    const loss = this.isHeld ? undefined : this.#ended.signal.reason;
    this.#ended.abort();
    this.#stopRenewals();
    await unlock(this.#connection, claim, this.token);
    return loss;
  }

  check(): number {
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

  recordRenewal(sinceSent: Stopwatch, error?: GossipError): void {
    this.#problem = error;
    if (this.isHeld && !error) this.#age = sinceSent;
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
  checkOptions(options, "ttl", "value", "wait", "limit", "signal");
  const { ttl = 15_000, wait = Infinity, limit = 1 } = options;
  if (wait > 0) checkNotHeld(connection, name, limit);
  const begunAt = performance.now();
  const claim = { name, holder: randomUUID(), ttl, elapsed: () => performance.now() - begunAt, mayHold: false };
  const waiter = new Waiter(connection, name);
  const acquisition = acquire(connection, claim, waiter, options).finally(() => waiter.leave());
  const hold = await acquisition.catch(async (error) => {
    if (claim.mayHold) await withdraw(connection, claim, wait ? wait + WITHDRAWAL_MARGIN - claim.elapsed() : Infinity);
    throw error;
  });
  const grant = { connection, hold, limit, at: performance.now(), hasKeptWaiter: false };
  grants.add(grant);
  let result: T;
  try {
    const running = enclosingGrants.run([...listEnclosingGrants(), grant], async () => work(hold));
    result = await running.finally(() => grants.delete(grant));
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
async function withdraw(connection: Connection, claim: Claim, milliseconds: number): Promise<void> {
  const attempted = new AbortController();
  void unlock(connection, claim, 0).then(() => attempted.abort());
  await pause(Math.max(Math.min(milliseconds, MAX_WITHDRAWAL_WAIT), 0), attempted.signal);
}

function listEnclosingGrants(): Grant[] {
  return (enclosingGrants.getStore() ?? []).filter((grant) => grants.has(grant));
}

function isGrantOf(grant: Grant, connection: Connection, name: string): boolean {
  return grant.connection === connection && grant.hold.name === name && grant.hold.isHeld;
}

/** Throws if the work under a hold would wait for that hold. */
function checkNotHeld(connection: Connection, name: string, limit: number): void {
  if (!listEnclosingGrants().some((one) => isGrantOf(one, connection, name) && Math.min(one.limit, limit) === 1))
    return;
  const message = `this call comes from the work under the lock ${name}, and would wait for itself. Locks are not reentrant, so pass the hold on, or ask again after the work`;
  throw new GossipError(message, status.ABORTED, { reason: "LOCK_HELD" });
}

/** Logs a long wait behind a hold of the same client, once for each hold. */
function warnOfOwnHold(connection: Connection, { name, elapsed }: Claim): void {
  if (elapsed() < LONG_WAIT) return;
  const grant = [...grants].find((one) => isGrantOf(one, connection, name));
  if (!grant || grant.hasKeptWaiter || performance.now() - grant.at < LONG_WAIT) return;
  grant.hasKeptWaiter = true;
  connection.settings.warn(
    `still waiting for the lock ${name}, which this client holds itself; locks are not reentrant`,
  );
}

/** Follows the steps in lock.proto. */
async function acquire(
  connection: Connection,
  claim: Claim,
  waiter: Waiter,
  options: LockOptions,
): Promise<RenewedHold> {
  const { name, holder, ttl, elapsed } = claim;
  const { value, wait = Infinity, limit = 1, signal } = options;
  const { timeout } = connection.settings;
  if (!(ttl >= 1_000 && ttl <= 60_000)) throw new RangeError(`ttl is ${ttl} ms; give 1,000 to 60,000`);
  if (!(wait >= 0)) throw new RangeError(`wait is ${wait} ms; give at least 0, or omit it to wait without a limit`);
  if (!(Number.isInteger(limit) && limit >= 1 && limit <= 1_000))
    throw new RangeError(`limit is ${limit}; give an integer from 1 to 1,000`);
  const lastResponse = wait ? wait + LAST_CALL_MARGIN : timeout;

  function buildRequest(waitEnd: number) {
    const age = elapsed();
    const times = {
      age: durationFromMs(Math.floor(age)),
      wait: age < waitEnd ? durationFromMs(Math.ceil(waitEnd - age)) : undefined,
      keepPlace: age < waitEnd && waitEnd < wait,
    };
    return { name, holder, ttl: durationFromMs(Math.ceil(ttl)), value, limit, ...times };
  }

  await waiter.awaitTurn(wait, signal);
  await waiter.awaitFirstTry(wait - elapsed(), signal);
  signal?.throwIfAborted();
  for (let hasWarned = false; ;) {
    const sinceSent = startStopwatch();
    const tryInterval = waiter.beginCall();
    const interval = Math.max(tryInterval, MIN_ACQUISITION_INTERVAL);
    const waitEnd = Math.min(wait, elapsed() + (tryInterval ? 0 : MAX_CALL_WAIT));
    const deadline = Date.now() + Math.ceil(Math.min(waitEnd + timeout, lastResponse) - elapsed());
    try {
      // A waiter that moves to another node keeps its turn only with its present age.
      const rebuild = () => buildRequest(waitEnd);
      const { hold, waited } = await call(connection, LockService.method.lock, rebuild(), {
        deadline,
        signal,
        rebuild,
      });
      claim.mayHold = true;
      const age = () => sinceSent() - TRUSTED_SHARE * (waited ? durationMs(waited) : 0);
      // A slow grant is repeated, which renews it.
      if (hold && age() < (TRUSTED_SHARE - RENEWAL_SHARE) * ttl) return new RenewedHold(connection, hold, age, signal);
      if (elapsed() >= lastResponse)
        throw createTimeoutError(`the site grants the lock ${name} too slowly for its TTL; raise ttl`);
    } catch (error) {
      claim.mayHold ||= error instanceof GossipError ? error.mayHaveTakenEffect : Boolean(signal?.aborted);
      signal?.throwIfAborted();
      const isHeld = error instanceof GossipError && error.reason === "LOCK_HELD";
      if (!(isHeld || isOutage(connection, error)) || elapsed() >= wait) throw error;
      if (isHeld && waiter.endFirstTry()) continue;
      if (isHeld) warnOfOwnHold(connection, claim);
      if (!isHeld && !hasWarned) connection.settings.warn(`still trying to acquire the lock ${name}: ${error.message}`);
      hasWarned ||= !isHeld;
      await pause(Math.max(Math.ceil(Math.min(interval - sinceSent(), wait - elapsed())), 0), signal);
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
      found = await awaitChange(connection, name, token ?? 0, token === undefined ? 0 : MAX_CALL_WAIT, signal);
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
  wait: number,
  signal: AbortSignal,
): Promise<LockInfo | undefined> {
  const request = { name, afterToken: BigInt(token), wait: wait ? durationFromMs(wait) : undefined };
  const deadline = Date.now() + wait + connection.settings.timeout;
  const { hold } = await call(connection, LockService.method.getLock, request, { deadline, signal });
  return hold && describeHold(hold);
}

function describeHold({ name, token, value }: WireHold): LockInfo {
  return { name, token: Number(token), value };
}

function readTtl({ ttl }: WireHold): number {
  return ttl ? durationMs(ttl) : 0;
}
