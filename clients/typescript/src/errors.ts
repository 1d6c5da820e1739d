// The library's error, and what a failed call says about its effect and about a retry.
import { BinaryReader, WireType } from "@bufbuild/protobuf/wire";
import { type ServiceError, status } from "@grpc/grpc-js";

/** The reasons after which a write may be in effect. After all others, the call has changed nothing. */
const UNCERTAIN_REASONS = ["OUTCOME_UNKNOWN", "NOT_ON_DISK", "INTERNAL"];
/** The codes with which gRPC, a proxy or another server refuses a request that it would refuse again. */
const REFUSALS = [status.UNAUTHENTICATED, status.PERMISSION_DENIED, status.UNIMPLEMENTED, status.INVALID_ARGUMENT];

type Facts = Partial<Pick<GossipError, "reason" | "metadata" | "mayHaveTakenEffect" | "retryDelay">>;

/** A failed call or stream. */
export class GossipError extends Error {
  override readonly name = "GossipError";
  /** The gRPC status code. */
  readonly code: status;
  /** The node's reason, such as `PERMISSION_DENIED`. Undefined if the error comes from gRPC, a proxy or this library. */
  readonly reason: string | undefined;
  /** The details of the reason, such as the `key` of a failed condition. */
  readonly metadata: Readonly<Record<string, string>>;
  /** Whether the write may have been applied. If it is false, the call can safely be made again. */
  readonly mayHaveTakenEffect: boolean;
  /** Milliseconds after which the node may accept the call that it has rejected. */
  readonly retryDelay: number | undefined;

  constructor(message: string, code: status, facts: Facts = {}) {
    super(message);
    this.code = code;
    this.reason = facts.reason;
    this.metadata = facts.metadata ?? {};
    this.mayHaveTakenEffect = facts.mayHaveTakenEffect ?? false;
    this.retryDelay = facts.retryDelay;
  }
}

/** Converts an error of grpc-js. */
export function convertError(error: ServiceError, address: string, isWrite: boolean): GossipError {
  const reason = error.metadata?.get("gossip-reason")[0]?.toString();
  const details = readDetails(error.metadata?.get("grpc-status-details-bin")[0]);
  const isUncertain = reason
    ? UNCERTAIN_REASONS.includes(reason) || Number(details.metadata?.written) > 0
    : !isRefusal(error.code, error.details) && !isUnstarted(error);
  const facts = { ...details, reason, mayHaveTakenEffect: isWrite && isUncertain };
  return new GossipError(`${address}: ${reason ?? status[error.code]}: ${explain(error.details)}`, error.code, facts);
}

/** Whether a call has provably not run. grpc-js resends a call that a stopping node has refused, but cannot connect. */
function isUnstarted({ code, details }: ServiceError): boolean {
  if (code === status.CANCELLED) return details === "CANCELLED"; // from the queue of a grpcio server (grpc/grpc#41785)
  // A refusal has other words if it arrives while the request is still being written.
  const unsent = /^(No connection established|Stream refused by server|Write error: .* NGHTTP2_REFUSED_STREAM$)/;
  return code === status.UNAVAILABLE && unsent.test(details);
}

/** Rewrites the messages that would not lead to the cause. */
function explain(details: string): string {
  // A node cannot know that a service is newer than itself, so it suspects a wrong port.
  const missing = /^this port is for clients, .*; (version \S+ has no method \S+) there$/.exec(details)?.[1];
  if (missing) return `the node is too old for this call: ${missing}; upgrade all nodes first`;
  // grpc-js gives no cause if the other side has hung up.
  const cause = /^No connection established. Last error: (?:Error: )?(.*?)\.?\s*(?:Resolution note: )?$/s.exec(
    details,
  )?.[1];
  if (!cause || !/^(Failed to connect|Protocol error|null)|ECONNRESET|EPIPE/.test(cause)) return cause ?? details;
  return "the connection was closed at once; check that this is a client port, and whether it needs TLS or a client cert";
}

/** Whether a later attempt, or one at another node, may succeed. It does not say whether that attempt is safe. */
export function isTransient(error: GossipError): boolean {
  if (!error.reason) return !isRefusal(error.code, error.message);
  return error.retryDelay !== undefined || error.code === status.UNAVAILABLE || error.reason === "FOREIGN_CLUSTER";
}

/** Whether a node has rejected a call because of its own state, so that another node would be better. */
export function blamesNode({ reason, code }: GossipError): boolean {
  if (!reason || reason === "MEMBER_UNREACHABLE") return false;
  return code === status.UNAVAILABLE || reason === "WATCH_LIMIT" || reason === "FOREIGN_CLUSTER";
}

// gRPC gives an oversized message the code of an overload, and a failed TLS verification that of an outage.
function isRefusal(code: status, message: string): boolean {
  return REFUSALS.includes(code) || /larger than max|serialization failure|certificate/i.test(message);
}

/** Reads ErrorInfo and RetryInfo from a google.rpc.Status, whose schema is not worth a dependency. */
function readDetails(bytes: Buffer | string | undefined): Facts {
  const facts: Facts = {};
  const text = (field?: Uint8Array[]) => Buffer.from(field?.[0] ?? []).toString();
  for (const detail of bytes instanceof Buffer ? (readFields(bytes).bytes[3] ?? []) : []) {
    const any = readFields(detail).bytes;
    const fields = readFields(any[2]?.[0]).bytes;
    if (text(any[1]).endsWith("google.rpc.ErrorInfo")) {
      const pairs = (fields[3] ?? []).map((pair) => readFields(pair).bytes);
      Object.assign(facts, { metadata: Object.fromEntries(pairs.map((pair) => [text(pair[1]), text(pair[2])])) });
    } else if (text(any[1]).endsWith("google.rpc.RetryInfo")) {
      const [, seconds = 0, nanoseconds = 0] = readFields(fields[1]?.[0]).numbers;
      Object.assign(facts, { retryDelay: Math.min(seconds, 3600) * 1e3 + nanoseconds / 1e6 });
    }
  }
  return facts;
}

/** Returns the fields of a protobuf message, by their numbers. */
function readFields(message: Uint8Array = new Uint8Array()) {
  const bytes: Uint8Array[][] = [];
  const numbers: number[] = [];
  for (const reader = new BinaryReader(message); reader.pos < reader.len;) {
    const [field, type] = reader.tag();
    if (type === WireType.LengthDelimited) bytes[field] = [...(bytes[field] ?? []), reader.bytes()];
    else if (type === WireType.Varint) numbers[field] = Number(reader.int64());
    else reader.skip(type, field);
  }
  return { bytes, numbers };
}
