// The keys that the events of a watch amount to. No IO. All languages are tested with go/gossip/testdata/mirror.json.
import { timestampMs } from "@bufbuild/protobuf/wkt";
import { SyncStatus } from "./gen/gossip/v1/common_pb.js";
import { KeyValueEventKind, type KeyValueServiceWatchResponse as WatchEvent } from "./gen/gossip/v1/kv_pb.js";
import { decodeValue, isSameValue, type Value } from "./values.js";

/** The most deleted keys whose clock is kept while the node has not synced. */
const MAX_DELETIONS = 10_000;

/** The values of keys. A key stays here after its expiry, until the node reports that. */
export class Entries extends Map<string, Value> {
  /** In Unix milliseconds. */
  readonly expiries = new Map<string, number>();
  /** The `rankOf` of each value. */
  readonly ranks = new Map<string, bigint>();

  /** Uses this machine's clock, because in an outage no node reports an expiry. */
  hasExpired(key: string, now = Date.now()): boolean {
    return (this.expiries.get(key) ?? Infinity) <= now;
  }
}

export interface KeyChange {
  key: string;
  /** Undefined if the key was deleted, or has expired. */
  value: Value | undefined;
}

/**
 * A node that has never synced may have no data or an old disk, so its snapshot does not replace that of a synced node. But
 * its site may be offline, and must see its own writes, so the writes that are newer than the old snapshot apply.
 */
export class Replica {
  /** Undefined until the first snapshot is complete. */
  entries: Entries | undefined;
  resumeToken = "";
  /** Whether the watch has caught up with a node that is in sync. */
  isCurrent = false;
  /** The state at the watched node. It replaces `entries` once it can be trusted, and is the same map from then on. */
  #incoming = new Entries();
  #incomingClock = 0n;
  #isComplete = false;
  #batch: WatchEvent[] = [];
  /** The highest clock from a synced node. */
  #syncedClock: bigint | undefined;
  /** The incoming writes after that clock, until they are shown, and then their ranks. */
  readonly #newer = new Map<string, WatchEvent>();
  readonly #adopted = new Map<string, bigint>();

  /** With `waitsForData`, the first snapshot never comes from an unsynced node that knows neither a key nor a peer. */
  constructor(readonly waitsForData = false) {}

  onInterrupted(): void {
    this.isCurrent = false;
    if (!this.resumeToken) this.#startSnapshot(); // without a token, the node sends no RESET
  }

  /** Returns what the event has changed in `entries`. */
  apply(event: WatchEvent): KeyChange[] {
    if (event.kind === KeyValueEventKind.RESET) this.#startSnapshot();
    this.resumeToken = event.resumeToken || this.resumeToken;
    if (event.key) {
      this.#batch.push(event);
      return event.batchContinues ? [] : this.#applyBatch(this.#batch.splice(0));
    }
    if (!event.sync || !event.resumeToken) return []; // only CURRENT and later events have a token
    const isBlank = !event.sync.hasSynced && event.sync.members === 1 && !this.#incoming.size;
    if (isBlank && this.waitsForData && !this.entries) return [];
    this.#isComplete = true;
    this.isCurrent = event.sync.status === SyncStatus.IN_SYNC;
    if (event.sync.hasSynced) this.#syncedClock = this.#incomingClock;
    return event.sync.hasSynced || this.#syncedClock === undefined ? this.#showSnapshot() : this.#showNewerWrites();
  }

  #startSnapshot(): void {
    if (this.entries === this.#incoming && this.#syncedClock !== undefined) this.#syncedClock = this.#incomingClock;
    this.#incoming = new Entries();
    this.#incomingClock = 0n;
    this.#batch = [];
    this.#newer.clear();
    this.resumeToken = "";
    this.#isComplete = this.isCurrent = false;
  }

  #applyBatch(batch: WatchEvent[]): KeyChange[] {
    const isShown = this.entries === this.#incoming;
    const changes = batch.map((event) => {
      if (event.clock > this.#incomingClock) this.#incomingClock = event.clock;
      if (!isShown && this.#isNew(event)) this.#newer.set(event.key, event);
      return write(this.#incoming, event);
    });
    if (isShown) return changes;
    return this.#isComplete ? this.#showNewerWrites() : [];
  }

  /** A touch has the clock and the version of the value that it extends, so only its expiry time shows it. */
  #isNew(event: WatchEvent): boolean {
    if (this.#syncedClock === undefined) return false;
    const expiry = event.entry?.expireTime ? timestampMs(event.entry.expireTime) : 0;
    const isLater = expiry > (this.entries?.expiries.get(event.key) ?? Infinity);
    return event.clock > this.#syncedClock || (isLater && rankOf(event) === this.entries?.ranks.get(event.key));
  }

  #showSnapshot(): KeyChange[] {
    const [before = new Map<string, Value>(), after] = [this.entries, this.#incoming];
    if (before === after) return [];
    this.entries = after;
    this.#newer.clear();
    this.#adopted.clear();
    const keys = [...after.keys(), ...before.keys().filter((key) => !after.has(key))];
    return keys
      .filter((key) => !isSameValue(before.get(key), after.get(key)))
      .map((key) => ({ key, value: after.get(key) }));
  }

  #showNewerWrites(): KeyChange[] {
    const entries = this.entries as Entries;
    const changes = [];
    for (const [key, event] of this.#newer) {
      const rank = rankOf(event);
      if (rank < (this.#adopted.get(key) ?? entries.ranks.get(key) ?? 0n)) continue;
      this.#adopted.set(key, rank);
      const [before, change] = [entries.get(key), write(entries, event)];
      if (!isSameValue(before, change.value)) changes.push(change);
    }
    this.#newer.clear();
    if (this.#adopted.size > entries.size + MAX_DELETIONS) {
      for (const key of this.#adopted.keys()) if (!entries.has(key)) this.#adopted.delete(key);
    }
    return changes;
  }
}

/** Orders the writes of a key. Release 0.13.0 sends no version, and gives several writes one root. */
const rankOf = ({ version, rootClock, clock }: WatchEvent): bigint => ((version || rootClock || clock) << 64n) + clock;

function write(entries: Entries, event: WatchEvent): KeyChange {
  const { key, entry } = event;
  const value = decodeValue(entry?.value);
  if (value === undefined) entries.delete(key);
  else entries.set(key, value);
  if (value === undefined) entries.ranks.delete(key);
  else entries.ranks.set(key, rankOf(event));
  if (entry?.expireTime) entries.expiries.set(key, timestampMs(entry.expireTime));
  else entries.expiries.delete(key);
  return { key, value };
}
