// Follows the healthy instances of a service.
import { durationMs } from "@bufbuild/protobuf/wkt";
import { followUntilDenied } from "./calls.js";
import type { Connection } from "./connection.js";
import { SyncStatus } from "./gen/gossip/v1/common_pb.js";
import {
  DiscoveryService,
  type DiscoveryServiceWatchResponse,
  type Instance,
  InstanceCause,
  InstanceHealth,
} from "./gen/gossip/v1/discovery_pb.js";
import type { Link } from "./link.js";
import { Changes, createScope } from "./waiting.js";
import { Watchdog } from "./watchdog.js";

/** The milliseconds that running instances have to register again after their nodes have restarted. */
const REREGISTRATION_PERIOD = 10_000;

/**
 * The state of one watch. Restarted nodes come in sync before the instances have registered again, so an instance that a
 * reconnected watch no longer finds stays listed until its node has been in sync for the reregistration period.
 */
export class InstanceList {
  readonly changes = new Changes();
  version = 0;
  #listed = new Map<string, Instance>();
  readonly #missing = new Map<string, Instance>();
  /** Orders equally near instances, differently for each watch. */
  #lots = new Map<string, number>();
  #ranks: Record<string, number> = {};
  #parts: Instance[] = [];
  #periodEnd = 0;
  #isConnected = false;
  #expiry: NodeJS.Timeout | undefined;

  /** Returns the instances, nearest first. */
  list(): Instance[] {
    const all = [...this.#missing, ...this.#listed];
    this.#lots = new Map(all.map(([key]) => [key, this.#lots.get(key) ?? Math.random()]));
    const rank = ([, { zone }]: [string, Instance]) => this.#ranks[zone] ?? 2 ** 32;
    // With exponentially distributed lots, an instance comes first in proportion to its weight.
    const lot = ([key, { weight }]: [string, Instance]) => -Math.log(1 - (this.#lots.get(key) ?? 0)) / (weight || 1);
    return all.sort((a, b) => rank(a) - rank(b) || lot(a) - lot(b)).map(([, instance]) => instance);
  }

  apply(response: DiscoveryServiceWatchResponse): void {
    if (response.unchanged) return;
    this.#parts = [...(response.offset ? this.#parts : []), ...response.instances];
    if (response.hasMore) return;
    const now = performance.now();
    if (!this.#isConnected) {
      const { status, age } = response.sync ?? {};
      this.#periodEnd = now + REREGISTRATION_PERIOD - (status === SyncStatus.IN_SYNC && age ? durationMs(age) : 0);
      for (const [key, instance] of this.#listed) this.#missing.set(key, instance);
    }
    if (!response.isDelta) this.#listed = new Map();
    for (const removed of response.removed) {
      // A restarted node lists a peer's instances from its disk, until that peer is back and doubts them.
      const instance = this.#listed.get(keyOf(removed));
      if (instance && removed.causeCode === InstanceCause.UNVERIFIED) this.#missing.set(keyOf(removed), instance);
      this.#listed.delete(keyOf(removed));
      if (removed.health === InstanceHealth.MAINTENANCE) this.#missing.delete(keyOf(removed));
    }
    for (const instance of this.#parts.splice(0)) {
      this.#listed.set(keyOf(instance), instance);
      this.#missing.delete(keyOf(instance));
    }
    // An instance that depends on the hold of a lock may have a successor.
    for (const [key, instance] of this.#missing) if (instance.hold) this.#missing.delete(key);
    this.#ranks = response.zoneRanks;
    this.#isConnected = true;
    // A new watch has no earlier list to fill the gaps.
    if (this.version || !response.returning) this.#publish();
  }

  /** Stops the expiry, because the missing instances cannot register again while the nodes are down. */
  onInterrupted(): void {
    this.#isConnected = false;
    clearTimeout(this.#expiry);
  }

  #publish(): void {
    clearTimeout(this.#expiry);
    const remaining = this.#periodEnd - performance.now();
    if (remaining <= 0) this.#missing.clear();
    if (this.#missing.size) this.#expiry = setTimeout(() => this.#publish(), remaining + 1);
    this.version++;
    this.changes.notify();
  }
}

export async function* watchService(
  connection: Connection,
  service: string,
  tags: string[] | undefined,
  signal: AbortSignal | undefined,
): AsyncGenerator<Instance[]> {
  const request = { service, tags, zone: connection.settings.zone, reportSync: true, allowDeltas: true };
  const instances = new InstanceList();
  const watchdog = new Watchdog();
  const scope = createScope(signal, connection.closed);

  async function* watchAt(link: Link, signal: AbortSignal) {
    try {
      yield* watchdog.stream(link, DiscoveryService.method.watch, request, signal);
    } finally {
      instances.onInterrupted();
    }
  }

  // The watch runs by itself, so that a slow loop skips outdated lists.
  const ended = (async () => {
    for await (const response of followUntilDenied(connection, `the watch of "${service}"`, scope.signal, watchAt)) {
      instances.apply(response);
    }
  })();
  ended.catch(() => {}).finally(() => scope.abort());
  try {
    for (let seen = 0; ;) {
      await instances.changes.until(() => instances.version !== seen, scope.signal);
      if (scope.signal.aborted) return await ended;
      seen = instances.version;
      yield instances.list();
    }
  } finally {
    scope.abort();
  }
}

function keyOf({ service, address, port }: Instance): string {
  return `${service.toLowerCase()} ${address} ${port}`;
}
