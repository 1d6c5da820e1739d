// Keeps an instance registered, across moves between nodes.
import { randomUUID } from "node:crypto";
import type { MessageInitShape } from "@bufbuild/protobuf";
import { status } from "@grpc/grpc-js";
import { type CallOptions, follow } from "./calls.js";
import type { Connection } from "./connection.js";
import { GossipError } from "./errors.js";
import { type CheckSchema, DiscoveryService, type RegistrationSchema } from "./gen/gossip/v1/discovery_pb.js";
import type { Link } from "./link.js";
import { checkOptions } from "./options.js";
import { Changes, createScope } from "./waiting.js";
import { Watchdog } from "./watchdog.js";

/** The milliseconds for which a new node holds an instance before the old call ends, so that all nodes learn of it. */
const OVERLAP_PERIOD = 5_000;
const OVERLAP_POLL_INTERVAL = 100;
/** The milliseconds after which `register` returns in an outage, because a service should start without its registry. */
const REGISTER_WAIT = 2_000;
const DRAIN_WAIT = 5_000;

export type InstanceOptions = Omit<
  Exclude<MessageInitShape<typeof RegistrationSchema>, { $typeName: string }>,
  "hold" | "servesUnderHold"
> & {
  service: string;
  port: number;
  /** The hold of a lock. The instance is listed only while that lasts. */
  hold?: { readonly name: string; readonly token: number };
};

export type CheckOptions = Exclude<MessageInitShape<typeof CheckSchema>, { $typeName: string }>;

/** Names an instance. With an `id`, it means only the registrations that have that ID. */
export type InstanceName = Pick<InstanceOptions, "service" | "address" | "port" | "id">;

/** The state of a heartbeat check. Without either text, the check passes. */
export interface HeartbeatOptions extends CallOptions {
  /** Why the check is critical. */
  problem?: string;
  /** Why the check warns. The instance then serves with its `warningWeight`. */
  warning?: string;
}

export function encodeHeartbeat({ problem, warning }: HeartbeatOptions) {
  if (problem && warning) throw new TypeError("warning cannot be combined with problem; omit one of the two");
  return { problem: problem || warning, isWarning: Boolean(warning) };
}

export interface Registration {
  /** Deregisters the instance. */
  close(): void;
}

export interface DrainableRegistration extends Registration {
  /**
   * Hides the instance from lookups, and then waits for clients to notice: `wait` milliseconds, by default 5,000. Call this
   * before a graceful shutdown. In an outage, the instance drains once a node is back. To end a drain, register again.
   * A `signal` ends only the wait.
   */
  drain(options?: { wait?: number; signal?: AbortSignal }): Promise<void>;
}

export async function register(
  connection: Connection,
  instance: InstanceOptions,
  signal?: AbortSignal,
): Promise<DrainableRegistration> {
  const registration = {
    zone: connection.settings.zone,
    ...instance,
    holder: instance.holder || randomUUID(),
    hold: instance.hold && { name: instance.hold.name, token: BigInt(instance.hold.token) },
  };
  const place = `${String(instance.service).toLowerCase()}/${instance.address ?? ""}/${instance.port}`;
  const { id } = instance;
  /** As in the API, a drain includes what the client has registered before, for example with other tags, but no other ID. */
  function drainEarlier() {
    const started = [];
    for (const [drain, other] of instance.holder ? [] : connection.registrations) {
      if (drain === startDrain) break;
      if (other.place === place && (other.id === id || !other.id || !id)) started.push(drain());
    }
    return Promise.all(started);
  }
  if (instance.draining) await drainEarlier();
  const name = `the registration of "${instance.service}"`;
  const scope = createScope(signal, connection.closed);
  /** The open calls, oldest first. Even an unanswered one outlasts its link, because its node may only be slow. */
  const open = new Set<AbortController>();
  const changes = new Changes();
  const watchdog = new Watchdog();
  let isDrained = false;

  /** A node that fails during the overlap may not have replicated the instance, so its call replaces nothing. */
  function endCallsBefore(successor: AbortController, link: Link): NodeJS.Timeout {
    const due = performance.now() + OVERLAP_PERIOD;
    const timer = setInterval(() => {
      if (performance.now() < due || !link.hasServedUntil(due)) return;
      clearInterval(timer);
      for (const call of open) {
        if (call === successor) break;
        call.abort();
      }
    }, OVERLAP_POLL_INTERVAL);
    return timer;
  }

  /** Runs one Hold call to its end. */
  async function hold(link: Link, call: AbortController, onAccepted: () => void, onFailure: () => void) {
    const request = { registration: { ...registration }, reportSync: true, isHolderUnique: !instance.holder };
    let overlap: NodeJS.Timeout | undefined;
    open.add(call);
    try {
      for await (const _ of watchdog.observe(link, DiscoveryService.method.hold, request, call.signal, onFailure)) {
        overlap ??= endCallsBefore(call, link);
        onAccepted();
      }
    } finally {
      clearInterval(overlap);
      open.delete(call);
      call.abort();
    }
  }

  /** Yields when the node has accepted the instance, and returns if another client deregisters it. */
  async function* holdAt(link: Link, moved: AbortSignal) {
    const call = createScope(scope.signal);
    const { draining } = registration;
    const isOutdated = () => registration.draining !== draining;
    let isAccepted = false;
    const onAccepted = () => {
      isAccepted = true;
      isDrained ||= Boolean(draining);
      changes.notify();
    };
    const attempt = createScope(moved, call.signal);
    const ended = hold(link, call, onAccepted, () => attempt.abort());
    ended.catch(() => {}); // after a move, the end of this call no longer matters
    await changes.until(() => isAccepted || isOutdated(), attempt.signal);
    if (isAccepted) yield;
    await changes.until(isOutdated, attempt.signal);
    if (call.signal.aborted) return await ended;
    throw new GossipError("the instance drains, or moves to another node", status.UNAVAILABLE);
  }

  async function startDrain() {
    registration.draining = true;
    changes.notify();
    await changes.until(() => isDrained, scope.signal, REGISTER_WAIT);
  }

  if (!instance.holder) connection.registrations.set(startDrain, { place, id });
  await new Promise<void>((resolve, reject) => {
    let hasReturned = false;
    const finish = (error?: unknown) => {
      hasReturned = true;
      clearTimeout(timer);
      if (error) reject(error);
      else resolve();
    };
    const timer = setTimeout(() => {
      connection.settings.warn(`no node has accepted ${name} yet; retrying in the background`);
      finish();
    }, REGISTER_WAIT);
    void (async () => {
      // Nobody can catch an error after `register` has returned, so the registration then outlasts rejections.
      for await (const _ of follow(connection, name, scope.signal, holdAt, () => !hasReturned)) finish();
      if (!scope.signal.aborted)
        connection.settings.warn(`${name} has ended, because another client has deregistered it`);
      scope.signal.throwIfAborted();
    })()
      .then(finish, finish)
      .finally(() => {
        connection.registrations.delete(startDrain);
        scope.abort();
      });
  });

  async function drain(options: { wait?: number; signal?: AbortSignal } = {}) {
    checkOptions(options, "wait", "signal");
    const { wait = DRAIN_WAIT } = options;
    if (!(wait >= 0 && wait < 2 ** 31))
      throw new RangeError(`wait must be 0 to ${2 ** 31 - 1} milliseconds, not ${wait}`);
    await Promise.all([scope.signal.aborted || drainEarlier(), startDrain()]);
    const waiting = createScope(scope.signal, options.signal);
    await changes.until(() => false, waiting.signal, wait);
    waiting.abort();
  }

  return { close: () => scope.abort(), drain };
}
