// The proof of some writes. WaitForCopies in cluster.proto states the rules.
import { create, type DescMethod, fromBinary, getOption } from "@bufbuild/protobuf";
import { GossipError } from "./errors.js";
import { type EventRange, Retry, rule, type Session, SessionSchema } from "./gen/gossip/v1/common_pb.js";
import { nameOrigin, Sequences } from "./sequences.js";

/** A node skips more sequences than this after a crash. Its last write before the crash thus keeps a dot of its own. */
const BLOCK_SIZE = 8192n;
const MAX_DOTS = 500;
/** A node does not confirm a list of this length, so dropping from it hides no loss. */
const MAX_EVENTS = 1000;

/**
 * Collects the writes that get it as their option `receipt`. With the same option, a call sees those writes at any node, and
 * `waitForCopies` waits for them. A lost write stays in its receipt, so make that write again with a new one.
 */
export class Receipt {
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
    return this.#clock === undefined
      ? undefined
      : create(SessionSchema, { clock: this.#clock, dots, complete, events });
  }

  /** Adds the `session` of a stub's response, or of another receipt. */
  add(session: Session | undefined): this {
    if (!session) return this;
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

const DATA_METHODS = /^(KeyValue|Set|Event)Service|^CounterService\.(Add|Reset|Delete|Compact)$/;

/** Adds a response to the receipt if it is that of a write. Hits and registrations are expendable. */
export function recordWrite(receipt: Receipt | undefined, method: DescMethod, response: object): void {
  const isWrite = getOption(method, rule).retry !== Retry.READ_ONLY;
  if (isWrite && DATA_METHODS.test(`${method.parent.name}.${method.name}`))
    receipt?.add((response as { session?: Session }).session ?? create(SessionSchema));
}

/** Adds the batches that a failed PutMany has written to the receipt. */
export function recordPartialUpload(receipt: Receipt | undefined, error: unknown): void {
  if (!(error instanceof GossipError && error.metadata.written && error.metadata.session)) return;
  try {
    receipt?.add(fromBinary(SessionSchema, Buffer.from(error.metadata.session, "base64url")));
  } catch {
    // A malformed token must not hide the error.
  }
}
