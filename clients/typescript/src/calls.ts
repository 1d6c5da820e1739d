// Calls and streams over a connection: deadlines, retries where they are safe, and streams that follow a move.
import { randomUUID } from "node:crypto";
import { type DescMessage, getOption, type MessageInitShape, type MessageShape } from "@bufbuild/protobuf";
import { status } from "@grpc/grpc-js";
import type { Connection } from "./connection.js";
import { GossipError, isTransient } from "./errors.js";
import { Retry, rule } from "./gen/gossip/v1/common_pb.js";
import { encode, type Link, type Many, type Method } from "./link.js";
import { checkOptions } from "./options.js";
import type { Receipt } from "./receipt.js";
import { checkTimeout } from "./settings.js";
import { computeBackoff, createScope } from "./waiting.js";

/** A retry with fewer milliseconds left would only turn a clear rejection into an unknown outcome. */
const MIN_ATTEMPT = 250;

export interface CallOptions {
  /** The milliseconds that the call may take, with all its retries. Default: the client's `timeout`. */
  timeout?: number;
  /**
   * Cancels the call, which then rejects with the signal's reason. A cancelled write may have taken effect, so it gives
   * `OUTCOME_UNKNOWN` in place of a reason that is a `GossipError`.
   */
  signal?: AbortSignal;
  /** A write is added to this receipt. A call or a stub's stream sees the writes that are in it, and a wait for copies covers them. */
  receipt?: Receipt;
}

/** Accepts the options of every call, and the method's `own`. */
export function checkCallOptions<T extends CallOptions>(options: T, ...own: (keyof T & string)[]): void {
  checkOptions(options, ...own, "timeout", "signal", "receipt");
  const { receipt } = options;
  // Avoids `instanceof`, because Next.js bundles a copy of this package for pages and for routes, which share a client.
  if (receipt !== undefined && !(typeof receipt?.add === "function" && "session" in receipt))
    throw new TypeError("the receipt must come from `new Receipt()`");
}

export function findDeadline(connection: Connection, { timeout }: CallOptions): number {
  return Date.now() + checkTimeout(timeout ?? connection.settings.timeout);
}

/** Waits for a node that is not down. Without one, it throws an error that names the cause for each address. */
async function awaitLink(connection: Connection, signal: AbortSignal, deadline: number): Promise<Link> {
  await connection.changes.until(() => connection.link || connection.isRefused, signal, deadline - Date.now());
  signal.throwIfAborted();
  if (connection.link) return connection.link;
  throw connection.describeOutage();
}

/** Backs off, but only until the client has moved. */
function awaitRetry(connection: Connection, link: Link, milliseconds: number, signal: AbortSignal): Promise<void> {
  return connection.changes.until(() => link.retired.aborted, signal, milliseconds);
}

/** Makes a unary call. Retries it if it had no effect, or if the method's rule in the schema allows a repetition. */
export async function call<I extends DescMessage, O extends DescMessage>(
  connection: Connection,
  method: Method<I, O>,
  request: MessageInitShape<I>,
  options: CallOptions & { deadline?: number; staysAtNode?: boolean; rebuild?: () => MessageInitShape<I> },
): Promise<MessageShape<O>> {
  const deadline = options.deadline ?? findDeadline(connection, options);
  const retry = options.staysAtNode ? Retry.NODE_LOCAL : getOption(method, rule).retry;
  const canRepeat = [Retry.READ_ONLY, Retry.IDEMPOTENT, Retry.WITH_REQUEST_ID].includes(retry);
  const bytes = encode(method, retry === Retry.WITH_REQUEST_ID ? addRequestId(request, deadline) : request);
  const scope = createScope(options.signal, connection.closed);
  let mayHaveTakenEffect = false;
  try {
    for (let failures = 1; ; failures++) {
      const link = await awaitLink(connection, scope.signal, deadline);
      if (Date.now() >= deadline) throw createTimeoutError(`${method.name} has timed out before it was sent`);
      // A write that cannot be repeated stays at its node, which may still respond.
      const attempt = createScope(scope.signal, canRepeat ? link.retired : undefined);
      try {
        return await link.call(
          method,
          options.rebuild ? encode(method, options.rebuild()) : bytes,
          attempt.signal,
          deadline,
        );
      } catch (error) {
        if (!(error instanceof GossipError)) throw error;
        mayHaveTakenEffect ||= error.mayHaveTakenEffect;
        if (!isTransient(error) || (mayHaveTakenEffect && !canRepeat) || retry === Retry.NODE_LOCAL) throw error;
        const isForwarded = ["KeyValueService", "LockService"].includes(method.parent.name);
        if (error.reason === "MEMBER_UNREACHABLE" && !isForwarded) throw error; // the result of a Ping
        const backoff = Math.max(computeBackoff(failures), error.retryDelay ?? 0);
        const remaining = deadline - Date.now() - MIN_ATTEMPT;
        if (remaining > 0) await awaitRetry(connection, link, Math.min(backoff, remaining), scope.signal);
        if (remaining <= 0 || (remaining <= backoff && !link.retired.aborted)) throw error;
      } finally {
        attempt.abort();
      }
    }
  } catch (error) {
    throwIfAborted(options.signal, mayHaveTakenEffect);
    const cause = connection.closed.aborted ? connection.closed.reason : error;
    if (!(cause instanceof GossipError)) throw cause;
    throw new GossipError(cause.message, cause.code, { ...cause, mayHaveTakenEffect });
  } finally {
    scope.abort();
  }
}

/** Throws a signal's reason, unless that is a `GossipError`, as from a lost hold, and would deny a write that was sent. */
function throwIfAborted(signal: AbortSignal | undefined, mayHaveTakenEffect: boolean): void {
  const cause = signal?.reason;
  if (mayHaveTakenEffect && cause instanceof GossipError) {
    const message = `the write was cancelled, and may have been applied: ${cause.message}`;
    const error = new GossipError(message, status.UNKNOWN, { reason: "OUTCOME_UNKNOWN", mayHaveTakenEffect });
    throw Object.assign(error, { cause });
  }
  signal?.throwIfAborted();
}

/** The ID makes all attempts count once, and tells the nodes for how many seconds they must remember it. */
function addRequestId<T>(request: T, deadline: number): T {
  if ((request as { requestId?: string }).requestId) return request;
  const seconds = Math.min(Math.ceil((deadline - Date.now()) / 1e3), 9_999);
  return { ...request, requestId: `~${seconds}~${randomUUID().replaceAll("-", "")}` };
}

/** Makes a streaming call at the current node. It is neither retried nor moved. */
export async function* stream<I extends DescMessage, O extends DescMessage>(
  connection: Connection,
  method: Method<I, O>,
  requests: Many<MessageInitShape<I>>,
  options: CallOptions,
): AsyncGenerator<MessageShape<O>> {
  const deadline = findDeadline(connection, options);
  const hasDeadline = options.timeout !== undefined || method.methodKind === "client_streaming";
  const scope = createScope(options.signal, connection.closed);
  let batches = 0;
  async function* countBatches() {
    for await (const request of requests) {
      batches++;
      yield request;
    }
  }
  try {
    if (method.methodKind === "server_streaming") connection.admitStream(scope.signal);
    const link = await awaitLink(connection, scope.signal, deadline);
    const sent = method.methodKind === "client_streaming" ? countBatches() : requests;
    yield* link.stream(method, sent, scope.signal, hasDeadline ? deadline : Infinity);
  } catch (error) {
    // If gRPC or this library refuses a batch, nothing counts the earlier ones that the node has written.
    if (batches > 1 && error instanceof GossipError && !error.reason)
      Object.assign(error, { mayHaveTakenEffect: true });
    throwIfAborted(options.signal, error instanceof GossipError && error.mayHaveTakenEffect);
    throw error;
  } finally {
    scope.abort();
  }
}

/**
 * Yields from `open` at the current node, and again after every failure or move, until a signal aborts or the client is
 * closed. It ends if `open` does. A permanent error is thrown only before the first item: later it probably comes from one
 * node whose access file is out of date. `canThrow` can end that period earlier.
 */
export async function* follow<T>(
  connection: Connection,
  name: string,
  signal: AbortSignal | undefined,
  open: (link: Link, signal: AbortSignal) => AsyncIterable<T>,
  canThrow = () => true,
): AsyncGenerator<T> {
  const scope = createScope(signal, connection.closed);
  let hasWorked = false;
  const isRefused = () => connection.isRefused && !hasWorked && canThrow();
  try {
    connection.admitStream(scope.signal);
    for (let failures = 1; ; failures++) {
      await connection.changes.until(() => connection.link || isRefused(), scope.signal);
      if (scope.signal.aborted) return;
      const { link } = connection;
      if (isRefused()) throw connection.describeOutage();
      if (!link) continue;
      const attempt = createScope(scope.signal, link.retired);
      try {
        for await (const item of open(link, attempt.signal)) {
          if (scope.signal.aborted) return;
          hasWorked = true;
          failures = 1;
          yield item;
        }
        return;
      } catch (error) {
        if (!(error instanceof GossipError) || (!isTransient(error) && !hasWorked && canThrow())) throw error;
        if (failures === 3) connection.settings.warn(`${name} is interrupted, and will be retried: ${error.message}`);
        const backoff = computeBackoff(failures, isTransient(error) ? 1_000 : 10_000);
        await awaitRetry(connection, link, Math.max(backoff, error.retryDelay ?? 0), scope.signal);
      } finally {
        attempt.abort();
      }
    }
  } finally {
    scope.abort();
  }
}

/**
 * Like `follow`, for an application's loop. That cannot say that it is stale, as a mirror does, so it throws once the token
 * may read nothing of the watch. Only the denial of a new call means that, because a call also ends if it loses a part.
 */
export async function* followUntilDenied<T>(
  connection: Connection,
  name: string,
  signal: AbortSignal | undefined,
  open: (link: Link, signal: AbortSignal) => AsyncIterable<T>,
): AsyncGenerator<T> {
  let denial: GossipError | undefined;
  yield* follow(connection, name, signal, async function* (link, attempt) {
    let hasResponse = false;
    try {
      for await (const item of open(link, attempt)) {
        hasResponse = true;
        yield item;
      }
    } catch (error) {
      if (hasResponse || !(error instanceof GossipError) || error.reason !== "PERMISSION_DENIED") throw error;
      denial = error;
    }
  });
  if (denial) throw denial;
}

export function createTimeoutError(message: string): GossipError {
  return new GossipError(message, status.DEADLINE_EXCEEDED);
}
