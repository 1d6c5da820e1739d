// The highest sequence of each origin, which summarizes a set of write IDs (dots).
import type { Dot } from "./gen/gossip/v1/common_pb.js";

export class Sequences {
  /** Whether it has forgotten a dot for which no later one of its origin stands. */
  isPartial = false;
  /** Ordered by their last advance. */
  readonly #dots = new Map<string, Dot>();

  /**
   * @param limit Beyond this many dots, the one that has been idle longest is forgotten.
   * @param blockSize Keeps the highest sequence of each such block, and not only of each origin.
   */
  constructor(
    readonly limit = Infinity,
    readonly blockSize = 2n ** 64n,
  ) {}

  list(): Dot[] {
    return [...this.#dots.values()];
  }

  advance(dots: Dot[]): this {
    for (const dot of dots) {
      const key = `${nameOrigin(dot)}:${dot.sequence / this.blockSize}`;
      if (dot.sequence <= (this.#dots.get(key)?.sequence ?? 0n)) continue;
      this.#dots.delete(key);
      this.#dots.set(key, dot);
    }
    for (const [key, dot] of this.#dots) {
      if (this.#dots.size <= this.limit) break;
      this.#dots.delete(key);
      this.isPartial ||= !this.list().some((one) => nameOrigin(one) === nameOrigin(dot) && one.sequence > dot.sequence);
    }
    return this;
  }
}

/** The origin as the nodes write it in errors. */
export function nameOrigin({ origin }: Pick<Dot, "origin">): string {
  return `${origin?.nodeId}/${origin?.generation}`;
}
