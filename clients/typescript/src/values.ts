// Converts between the schema's values and JavaScript's.
import { isUint8Array } from "node:util/types";
import type { Value as WireValue } from "./gen/gossip/v1/common_pb.js";

/** Text and bytes are distinct values, and each is returned as it was written. */
export type Value = string | Uint8Array;

export function encodeValue(value: Value): Pick<WireValue, "kind"> {
  if (typeof value === "string") return { kind: { case: "text", value } };
  // In Jest, `instanceof` fails for the arrays that Node.js creates.
  if (isUint8Array(value)) return { kind: { case: "data", value } };
  throw new TypeError(
    `a value must be a string or a Uint8Array, not ${typeof value}; use JSON.stringify for other types`,
  );
}

export function decodeValue(value: WireValue | undefined): Value | undefined {
  return value?.kind.value;
}

export function isSameValue(a: Value | undefined, b: Value | undefined): boolean {
  return typeof a === "object" && typeof b === "object" ? Buffer.compare(a, b) === 0 : a === b;
}
