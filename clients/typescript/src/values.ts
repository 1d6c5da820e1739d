// Converts between the schema's values and JavaScript's.
import type { Value as WireValue } from "./gen/gossip/v1/common_pb.js";

/** Text and bytes are distinct values, and each is returned as it was written. */
export type Value = string | Uint8Array;

export function encodeValue(value: Value): Pick<WireValue, "kind"> {
  if (typeof value === "string") return { kind: { case: "text", value } };
  if (value instanceof Uint8Array) return { kind: { case: "data", value } };
  throw new TypeError(
    `a value must be a string or a Uint8Array, not ${typeof value}; use JSON.stringify for other types`,
  );
}

export function decodeValue(value: WireValue | undefined): Value | undefined {
  return value?.kind.value;
}
