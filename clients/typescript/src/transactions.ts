// Converts between plain arguments and the messages of conditional writes.
import { isMap } from "node:util/types";
import { durationFromMs, timestampMs } from "@bufbuild/protobuf/wkt";
import type { Dot } from "./gen/gossip/v1/common_pb.js";
import type { KeyValueServiceApplyResponse, Entry as WireEntry } from "./gen/gossip/v1/kv_pb.js";
import type { LockInfo } from "./locks.js";
import { isRecord } from "./options.js";
import { decodeValue, encodeValue, type Value } from "./values.js";

/** A key's value, with the ID of the write that has set it. */
export interface Entry {
  key: string;
  value: Value;
  /** The write's ID, by which a condition knows that the key is unchanged. */
  dot: Dot;
  /** Orders the values of this key: a value that replaces another has a higher one. A touch keeps it. */
  version: bigint;
  /** When the value expires, in milliseconds as from `Date.now()`. */
  expiresAt: number | undefined;
  /** The number that was written with the value, as in Consul. Absent if it is 0. */
  flags?: bigint;
}

type ByKey<T> = Readonly<Record<string, T>> | ReadonlyMap<string, T>;

/** The conditions, and up to 100 changes, of `apply`. */
export interface Transaction {
  /** The entry that each key must still have. Undefined or null means that the key must have no value. */
  conditions?: ByKey<Entry | undefined | null>;
  /** A lock that must still be held. */
  hold?: LockInfo;
  put?: ByKey<Value>;
  delete?: readonly string[];
  /** The milliseconds after which the written values expire. Default: never. */
  ttl?: number;
  /** Without `ttl`, lets each written key keep its expiry time. */
  keepExpiry?: boolean;
}

export function describeTransaction(transaction: Transaction) {
  const { conditions = {}, hold, put = {}, delete: deletes = [], ttl, keepExpiry, ...unknown } = transaction;
  // A misspelled condition would make the write unconditional.
  for (const name of Object.keys(unknown))
    throw new TypeError(`${name} is unknown; give conditions, hold, put, delete, ttl or keepExpiry`);
  if (hold !== undefined && !hold?.token) throw new TypeError("the hold must come from `lock`");
  const fence = hold ? [{ key: hold.name, expected: { case: "hold" as const, value: BigInt(hold.token) } }] : [];
  return {
    conditions: [...fence, ...listPairs("conditions", conditions).map(([key, entry]) => expectEntry(key, entry))],
    puts: listPairs("put", put).map(([key, value]) => ({ ...describePut(key, value, { ttl }), keepExpiry })),
    deletes: checkKeys("delete", deletes),
  };
}

/** Returns the entries that a transaction has written. Their expiry times are by this machine's clock. */
export function listWritten(transaction: Transaction, response: KeyValueServiceApplyResponse): Record<string, Entry> {
  const { dots, versions, session } = response;
  const { conditions = {}, put = {}, ttl, keepExpiry } = transaction;
  const before = new Map(keepExpiry ? listPairs("conditions", conditions) : []);
  const entries = listPairs("put", put).map(([key, value]) => {
    const expiresAt = ttl === undefined ? before.get(key)?.expiresAt : Date.now() + ttl;
    return [
      key,
      { key, value, dot: dots[key], version: Object.hasOwn(versions, key) ? versions[key] : session?.clock, expiresAt },
    ];
  });
  return Object.fromEntries(entries);
}

/** Returns the result of `getMany`. JSON would drop its undefined values, and so the conditions of the absent keys. */
export function collectEntries<K extends string>(keys: readonly K[], found: Map<string, Entry>) {
  const entries = Object.fromEntries(keys.map((key) => [key, found.get(key)]));
  const toJSON = () => Object.fromEntries(Object.entries(entries).map(([key, entry]) => [key, entry ?? null]));
  if (!Object.hasOwn(entries, "toJSON"))
    Object.defineProperty(entries, "toJSON", { value: toJSON, writable: true, configurable: true });
  return entries as Record<K, Entry | undefined>;
}

export function decodeEntry({ key, value, dot, clock, version, expireTime, flags }: WireEntry): Entry {
  const expiresAt = expireTime && timestampMs(expireTime);
  return {
    key,
    value: decodeValue(value) ?? "",
    dot: dot as Dot,
    version: version || clock,
    expiresAt,
    ...(flags ? { flags } : {}),
  };
}

export function describePut(key: string, value: Value, options: { ttl?: number }) {
  return { key, value: encodeValue(value), ttl: encodeTtl(options) };
}

export function encodeTtl({ ttl }: { ttl?: number }) {
  if (ttl !== undefined && !(ttl >= 1))
    throw new RangeError(`ttl is ${ttl} ms; give at least 1, or omit it for a value that never expires`);
  return ttl === undefined ? undefined : durationFromMs(Math.ceil(ttl));
}

export function expectEntry(key: string, entry: { dot?: Dot } | undefined | null) {
  if (entry === undefined || entry === null) return { key, expected: { case: "absent" as const, value: true } };
  if (!entry?.dot) throw new TypeError(`the condition of ${key} must be an entry from \`getMany\`, or undefined`);
  return { key, expected: { case: "dot" as const, value: entry.dot } };
}

export function checkKeys(name: string, keys: readonly string[]): string[] {
  if (!Array.isArray(keys)) throw new TypeError(`${name} must be an array of keys`);
  return keys;
}

/** Rejects everything else, because a promise that was not awaited would read as no conditions. */
function listPairs<T>(name: string, pairs: ByKey<T>): [string, T][] {
  if (isMap(pairs)) return [...(pairs as ReadonlyMap<string, T>)];
  if (isRecord(pairs)) return Object.entries(pairs);
  throw new TypeError(`${name} must be an object or a Map, by key`);
}
