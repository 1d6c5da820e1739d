export type { CallOptions } from "./calls.js";
export {
  type BrowseOptions,
  Client,
  type Copies,
  type CopiesOptions,
  type ListedKey,
  type ReadOptions,
  type RequestOptions,
  type StreamOptions,
  type Stub,
  type WriteOptions,
} from "./client.js";
export { GossipError } from "./errors.js";
export type { Event, SubscribeOptions, Subscription } from "./events.js";
export type { CheckResult, Instance, InstanceRegistration, MachineCheck } from "./gen/gossip/v1/discovery_pb.js";
export type { Hold, LockInfo, LockOptions } from "./locks.js";
export type { Mirror } from "./mirror.js";
export { Receipt } from "./receipt.js";
export type {
  CheckOptions,
  DrainableRegistration,
  HeartbeatOptions,
  InstanceName,
  InstanceOptions,
  Registration,
} from "./registration.js";
export type { KeyChange } from "./replica.js";
export type { ClientOptions, TlsOptions } from "./settings.js";
export type { Entry, Transaction } from "./transactions.js";
export type { Value } from "./values.js";
