// The proof of some writes. WaitForCopies in cluster.proto states the rules.
import { create, type DescMethod, fromBinary, getOption } from "@bufbuild/protobuf";
import { status } from "@grpc/grpc-js";
import { GossipError } from "./errors.js";
import { type EventRange, Retry, rule, type Session, SessionSchema } from "./gen/gossip/v1/common_pb.js";
import { nameOrigin, Sequences } from "./sequences.js";

/** A node that keeps its origin after a crash skips more sequences than this, so a lost write keeps a dot of its own. */
const BLOCK_SIZE = 8192n;
const MAX_DOTS = 500;
/** A node does not confirm a list of this length, so dropping from it hides no loss. */
const MAX_EVENTS = 1000;

/**
 * Collects the writes that get it as their option `receipt`. With the same option, a call sees those writes at any node, and
 * `waitForCopies` waits for them. A lost write stays in its receipt, so make that write again with a new one.
 */
export class Receipt {
  /** Whether a write may have taken effect without returning its token. Every wait for this receipt then fails. */
  hasUnknownWrite = false;
  readonly #sequences = new Sequences(MAX_DOTS, BLOCK_SIZE);
  /** For each origin, one range that spans its events. */
  readonly #events = new Map<string, EventRange>();
  /** Undefined before the first write, which may have changed nothing and so have no dot. */
  #clock: bigint | undefined;

  /** The writes as the `session` of a stub's request. Undefined before the first write. */
  get session(): Session | undefined {
    const dots = this.#sequences.list();
    const complete = new Sequences().advance(dots).list();
    const events = [...this.#events.values()];
    const isPartial = this.hasUnknownWrite || this.#sequences.isPartial;
    return this.#clock === undefined && !isPartial
      ? undefined
      : create(SessionSchema, { clock: this.#clock, dots, complete, events, isPartial });
  }

  /** Adds the `session` of a stub's response, or of another receipt. */
  add(session: Session | undefined): this {
    if (!session) return this;
    if (session.isPartial) this.hasUnknownWrite = true;
    if (session.clock >= (this.#clock ?? 0n)) this.#clock = session.clock;
    this.#sequences.advance([...session.dots, ...session.complete]);
    // A session that the application has stored may predate this field.
    for (const range of session.events ?? []) {
      const span = { ...(this.#events.get(nameOrigin(range)) ?? range) };
      if (range.first < span.first) span.first = range.first;
      if (range.last > span.last) span.last = range.last;
      this.#events.set(nameOrigin(range), span);
    }
    for (const origin of this.#events.keys()) {
      if (this.#events.size <= MAX_EVENTS) break;
      this.#events.delete(origin);
    }
    return this;
  }
}

/** Whether a wait for copies must cover a method: every write whose single response has a session. */
export function isProvable(method: DescMethod): boolean {
  const hasOneResponse = method.methodKind === "unary" || method.methodKind === "client_streaming";
  return hasOneResponse && "session" in method.output.field && getOption(method, rule).retry !== Retry.READ_ONLY;
}

/**
 * Makes a provable write. This is the one place that feeds a receipt. `confirm` gets the token of all that was written, also
 * by an upload that then failed.
 */
export async function trackWrite<R extends object>(
  method: DescMethod,
  { receipt, signal }: { receipt?: Receipt; signal?: AbortSignal },
  write: Promise<R>,
  confirm: (written: Session) => Promise<void>,
): Promise<R> {
  let written: Session | undefined;
  try {
    const response: R & { session?: Session; conflict?: object } = await write;
    // After a conflict, the session names the write of another caller.
    if (!response.conflict) written = response.session ?? create(SessionSchema);
    return response;
  } catch (error) {
    written = readPartialUpload(error);
    // Any other error is a signal's reason, comes from an upload's iterator, or rejects a request before it is sent.
    const isInDoubt =
      error instanceof GossipError ? error.mayHaveTakenEffect : signal?.aborted || method.methodKind !== "unary";
    if (receipt && isInDoubt && !written) receipt.hasUnknownWrite = true;
    throw error;
  } finally {
    receipt?.add(written);
    if (written) await confirm(written);
  }
}

/** Throws if a wait for a session would leave out a write that may be in effect. A node of release 0.12.0 would not. */
export function checkProvable(session: { isPartial?: boolean } | undefined): void {
  if (!session?.isPartial) return;
  const message =
    "a write of this receipt has an unknown outcome or no longer fits into it, so no wait for copies can prove it; " +
    "repeat the writes through `withCopies()`, or with a new receipt";
  throw new GossipError(message, status.DATA_LOSS, { reason: "SESSION_LOST" });
}

/** Returns the token of the batches that a failed PutMany has written. */
function readPartialUpload(error: unknown): Session | undefined {
  if (!(error instanceof GossipError && error.metadata.written && error.metadata.session)) return undefined;
  try {
    return fromBinary(SessionSchema, Buffer.from(error.metadata.session, "base64url"));
  } catch {
    return undefined; // a malformed token must not hide the error
  }
}
