// The proof of some writes. WaitForCopies in cluster.proto states the rules.
import { create } from "@bufbuild/protobuf";
import { type Dot, type Session, SessionSchema } from "./gen/gossip/v1/common_pb.js";
import { Sequences } from "./sequences.js";

/** A node skips more sequences than this after a crash. Its last write before the crash thus keeps a dot of its own. */
const BLOCK_SIZE = 8192n;
const MAX_DOTS = 500;

/**
 * Collects the writes that get it as their option `receipt`. With the same option, a call sees those writes at any node, and
 * `waitForCopies` waits for them. A lost write stays in its receipt, so make that write again with a new one.
 */
export class Receipt {
  readonly #sequences = new Sequences(MAX_DOTS, BLOCK_SIZE);
  #clock = 0n;

  /** The writes as the `session` of a stub's request. Undefined before the first write. */
  get session(): Session | undefined {
    const dots = this.#sequences.list();
    const complete = new Sequences().advance(dots).list();
    return dots.length ? create(SessionSchema, { clock: this.#clock, dots, complete }) : undefined;
  }

  /** Adds the `session` of a stub's response, or of another receipt. */
  add(session: Session | undefined): this {
    if (!session) return this;
    if (session.clock > this.#clock) this.#clock = session.clock;
    this.#sequences.advance([...session.dots, ...session.complete]);
    return this;
  }
}

export function omitWrites({ session }: Receipt, isUnwanted: (dot: Dot) => boolean): Receipt {
  return new Receipt().add(
    session && { ...session, dots: session.dots.filter((dot) => !isUnwanted(dot)), complete: [] },
  );
}
