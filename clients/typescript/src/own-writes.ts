// The session token of a client's own writes, so that a wait for copies proves them at any node.
import { create, type DescMethod, getOption } from "@bufbuild/protobuf";
import { Retry, rule, type Session, SessionSchema } from "./gen/gossip/v1/common_pb.js";
import { nameOrigin, Sequences } from "./sequences.js";

/** A node skips more sequences than this after a crash. Its last write before the crash thus keeps a dot of its own. */
const BLOCK_SIZE = 8192n;
const MAX_DOTS = 500;
const DATA_METHODS = /^(KeyValue|Set|Event)Service|^CounterService\.(Add|Reset|Delete|Compact)$/;

export class OwnWrites {
  readonly #sequences = new Sequences(MAX_DOTS, BLOCK_SIZE);
  #lost = "";

  /** Undefined before the first write. */
  get session(): Session | undefined {
    const dots = this.#sequences.list();
    return dots.length ? create(SessionSchema, { dots, complete: new Sequences().advance(dots).list() }) : undefined;
  }

  onResponse(method: DescMethod, response: object): void {
    const { session, conflict } = response as { session?: Session; conflict?: unknown };
    if (!session || conflict || getOption(method, rule).retry === Retry.READ_ONLY) return;
    if (!DATA_METHODS.test(`${method.parent.name}.${method.name}`)) return;
    for (const [, origin, first = 0] of this.#lost.matchAll(/([^,\s]+):(\d+)/g)) {
      this.#sequences.forget((dot) => nameOrigin(dot) === origin && dot.sequence >= BigInt(first));
    }
    this.#lost = "";
    this.#sequences.advance([...session.dots, ...session.complete]);
  }

  /** Lost writes stay in the token until the next write, so that merely repeating a failed wait cannot succeed. */
  onLost(ranges: string): void {
    this.#lost = ranges;
  }
}
