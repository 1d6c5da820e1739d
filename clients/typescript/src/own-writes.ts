// All writes of a client, so that a wait for copies without a receipt proves them at any node.
//
// Such a wait cannot tell its callers apart. So after one caller has learned of a loss and has written again, the loss stays
// until the other lost writes have been made again too, or until their callers have had the time to wait.
import { type DescMethod, getOption } from "@bufbuild/protobuf";
import { type Dot, Retry, rule, type Session } from "./gen/gossip/v1/common_pb.js";
import { omitWrites, Receipt } from "./receipt.js";
import { nameOrigin } from "./sequences.js";

const DATA_METHODS = /^(KeyValue|Set|Event)Service|^CounterService\.(Add|Reset|Delete|Compact)$/;
const MAX_UNCONFIRMED = 4_096;
/** The milliseconds for which a lost write that nobody repeats fails all waits. */
const LOSS_RETENTION = 30_000;

interface Write {
  dot: Dot;
  /** The key or topic, by which a repetition is recognized. Empty for an upload. */
  subject: string;
  isPut: boolean;
}

export class OwnWrites {
  #all = new Receipt();
  readonly #unconfirmed = new Set<Write>();
  #loss: { ranges: Set<string>; owed: Write[]; endsAt: number; hasWritten: boolean } | undefined;

  /** Returns the session for a wait, which is undefined before the first write, and what to call after its success. */
  startWait(): { session: Session | undefined; onConfirmed: () => void } {
    const loss = this.#loss;
    // Without a write in between, merely repeating a failed wait cannot succeed.
    if (loss?.hasWritten && (!loss.owed.length || Date.now() >= loss.endsAt)) {
      this.#all = omitWrites(this.#all, matchRanges([...loss.ranges].join()));
      this.#loss = undefined;
    }
    const covered = [...this.#unconfirmed];
    const onConfirmed = () => {
      for (const write of covered) this.#unconfirmed.delete(write);
    };
    return { session: this.#all.session, onConfirmed };
  }

  onResponse(method: DescMethod, request: object, response: object, receipt: Receipt | undefined): void {
    const { session, conflict } = response as { session?: Session; conflict?: unknown };
    const dot = session?.dots.at(-1) ?? session?.complete.at(-1);
    if (!dot || conflict || getOption(method, rule).retry === Retry.READ_ONLY) return;
    if (!DATA_METHODS.test(`${method.parent.name}.${method.name}`)) return;
    receipt?.add(session);
    this.#all.add(session);
    const { key, topic, puts } = request as { key?: string; topic?: string; puts?: { key?: string }[] };
    const write = { dot, subject: key ?? topic ?? puts?.[0]?.key ?? "", isPut: method.name === "Put" };
    this.#unconfirmed.add(write);
    if (this.#unconfirmed.size > MAX_UNCONFIRMED)
      this.#unconfirmed.delete(this.#unconfirmed.values().next().value as Write);
    if (!this.#loss) return;
    const { owed } = this.#loss;
    const repeated = owed.find(({ subject }) => subject === write.subject);
    this.#loss.owed = owed.filter((lost) => (write.isPut ? lost.subject !== write.subject : lost !== repeated));
    this.#loss.hasWritten = true;
  }

  /** Records `metadata.lost` of a wait's error. */
  onLost(ranges: string): void {
    const isShared = this.#unconfirmed.size > 1; // a single write can only be that of this wait's caller
    const isLost = matchRanges(ranges);
    this.#loss ??= { ranges: new Set(), owed: [], endsAt: Date.now() + LOSS_RETENTION, hasWritten: false };
    if (!this.#loss.ranges.has(ranges)) this.#loss.hasWritten = false;
    this.#loss.ranges.add(ranges);
    for (const write of this.#unconfirmed) {
      if (isLost(write.dot) && this.#unconfirmed.delete(write) && isShared) this.#loss.owed.push(write);
    }
  }
}

function matchRanges(text: string): (dot: Dot) => boolean {
  const ranges = [...text.matchAll(/([^,\s]+):(\d+)(?:-(\d+))?/g)];
  return (dot) =>
    ranges.some(
      ([, origin, first = 0, last = first]) =>
        nameOrigin(dot) === origin && BigInt(first) <= dot.sequence && dot.sequence <= BigInt(last),
    );
}
