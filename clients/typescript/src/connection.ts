// Keeps a client at the best node that it can find.
//
// The client uses one link at a time. While that link is not healthy, the client dials its addresses in turn, and moves
// to the first candidate that is in better health. A dial does not wait for the previous one to finish, because behind
// one address that one may have reached the hung node again. A healthy link that expires is renewed at its own address.
import { status } from "@grpc/grpc-js";
import { GossipError, isTransient } from "./errors.js";
import { Health, Link } from "./link.js";
import type { Identity, Settings } from "./settings.js";
import { Changes, computeBackoff } from "./waiting.js";

/** The milliseconds by which each unfinished dial delays the next one. */
const DIAL_STAGGER = 500;
/** The most milliseconds between dials: in an outage, and while the client is degraded or its settings are wrong. */
const MAX_OUTAGE_BACKOFF = 1_000;
const MAX_BACKOFF = 4_000;
/** The milliseconds between checks of the files with the credentials. */
const RELOAD_INTERVAL = 1_000;
/** The dials in which a renewal looks for its own node behind one address. */
const RENEWAL_DIALS = 3;
/** Leaves room for calls on a Unix socket. A node limits each TCP connection itself, and a proxy may allow many more. */
const MAX_STREAMS = 995;

export class Connection {
  /** Notified when the link or its health changes. */
  readonly changes = new Changes();
  /** The open registrations: the function that drains each, and its instance. */
  readonly registrations = new Map<() => Promise<void>, { place: string; id: string | undefined }>();
  readonly #reloading = setInterval(() => this.#checkCredentials(), RELOAD_INTERVAL);
  #streams = 0;
  readonly #closing = new AbortController();
  readonly #candidates = new Set<Link>();
  /** Why the last dial of each address has failed. */
  readonly #problems = new Map<string, GossipError>();
  #link: Link | undefined;
  #nextAddress = 0;
  #dials = 0;
  #dialledAt = -Infinity;
  #timer: NodeJS.Timeout | undefined;
  #hasWarned = false;
  /** The last credentials about which the client has warned. */
  #unaccepted: Identity | undefined;

  constructor(readonly settings: Settings) {
    this.#dial();
  }

  get closed(): AbortSignal {
    return this.#closing.signal;
  }

  /** The link in use, unless its node is down. */
  get link(): Link | undefined {
    return this.#link?.health && !this.closed.aborted ? this.#link : undefined;
  }

  /** Whether every address refuses this client's settings, so that waiting is pointless. */
  get isRefused(): boolean {
    const problems = this.settings.addresses.map((address) => this.#problems.get(address));
    return !this.link && problems.every((problem) => problem && !isTransient(problem));
  }

  /** Says why there is no link. */
  describeOutage(): GossipError {
    const problems = new Map(this.#problems);
    for (const link of [this.#link, ...this.#candidates]) {
      if (link?.problem && !problems.has(link.address)) problems.set(link.address, link.problem);
    }
    const message = `no node is available: ${[...problems.values()].map((problem) => problem.message).join("; ")}`;
    const [refusal] = this.isRefused ? problems.values() : [];
    return new GossipError(message, refusal?.code ?? status.UNAVAILABLE, { reason: refusal?.reason });
  }

  /** Counts a stream until its signal aborts. Throws if it would leave no room for calls. */
  admitStream(signal: AbortSignal): void {
    if (signal.aborted) return;
    const address = this.#link?.address ?? this.settings.addresses[0];
    if (this.#streams >= MAX_STREAMS && address?.startsWith("unix:")) {
      const message = `this client already has ${MAX_STREAMS} streams, the limit for one connection; watch a common prefix, or create another client`;
      throw new GossipError(message, status.RESOURCE_EXHAUSTED, { reason: "MESSAGE_LIMIT" });
    }
    this.#streams++;
    signal.addEventListener("abort", () => this.#streams--);
  }

  close(): void {
    clearInterval(this.#reloading);
    this.#closing.abort(new GossipError("the client is closed", status.CANCELLED));
    this.#endSearch();
    this.#link?.retire();
  }

  #checkCredentials(): void {
    if (!this.#link || this.#link.isOutdated || this.#link.identity === this.settings.reloadIdentity()) return;
    this.#link.isOutdated = true;
    this.#review();
  }

  #dial(): void {
    const { addresses } = this.settings;
    const renewed = this.#link?.health === Health.Healthy ? this.#link.address : undefined;
    const address = renewed ?? (addresses[this.#nextAddress++ % addresses.length] as string);
    const link = new Link(address, this.settings.reloadIdentity(), this.#link?.clusterName, () => this.#review());
    this.#candidates.add(link);
    this.#dials++;
    this.#dialledAt = performance.now();
    this.#review();
  }

  #review(): void {
    if (this.closed.aborted) return;
    for (const candidate of this.#candidates) {
      if (candidate.isConnecting) continue;
      this.#candidates.delete(candidate);
      if (this.#isBetter(candidate)) this.#moveTo(candidate);
      else this.#discard(candidate);
    }
    clearTimeout(this.#timer);
    if (this.#link?.health === Health.Healthy && !this.#link.isExpiring) this.#endSearch();
    else
      this.#timer = setTimeout(
        () => this.#dial(),
        Math.max(this.#dialledAt + this.#findDelay() - performance.now(), 0),
      );
    this.changes.notify();
  }

  #isBetter(candidate: Link): boolean {
    const current = this.#link;
    if (!current?.health) return candidate.health > Health.Down;
    const isSameNode = candidate.report?.nodeId === current.report?.nodeId;
    if (current.isExpiring && isSameNode) return candidate.health > Health.Down;
    if (current.health === Health.Healthy && (!current.isExpiring || this.#dials < RENEWAL_DIALS)) return false;
    return candidate.health === Health.Healthy && candidate.isInSync && !isSameNode;
  }

  #findDelay(): number {
    const stagger = DIAL_STAGGER * this.#candidates.size;
    if (this.isRefused) return MAX_BACKOFF;
    if (!this.link) return Math.max(stagger, computeBackoff(this.#dials, MAX_OUTAGE_BACKOFF));
    // Every node may reject this client, which must not make it move in a tight loop.
    return Math.max(stagger, DIAL_STAGGER, computeBackoff(this.#dials, MAX_BACKOFF));
  }

  #moveTo(next: Link): void {
    const previous = this.#link;
    const isRenewal = previous?.health === Health.Healthy && previous.report?.nodeId === next.report?.nodeId;
    if (previous ? !isRenewal : this.#hasWarned) {
      const age = previous?.report?.shouldReconnect ? ", because the connection is reaching its maximum age" : "";
      const cause = previous?.problem ? ` after ${previous.problem.message}` : age;
      this.settings.warn(`connected to the node ${next.report?.nodeId} at ${next.address}${cause}`);
    }
    this.#link = next;
    this.#nextAddress = this.settings.addresses.indexOf(next.address) + 1;
    this.#endSearch();
    previous?.retire();
  }

  #discard(candidate: Link): void {
    if (candidate.problem) this.#problems.set(candidate.address, candidate.problem);
    candidate.retire();
    if (!this.link && !this.#hasWarned && (this.isRefused || this.#dials > this.settings.addresses.length + 1)) {
      this.#hasWarned = true;
      this.settings.warn(this.describeOutage().message);
    } else if (this.link?.isOutdated && !candidate.health && candidate.identity !== this.#unaccepted) {
      this.#unaccepted = candidate.identity;
      const cause = candidate.problem?.message;
      this.settings.warn(`keeping the previous connection, because no node has accepted the new credentials: ${cause}`);
    }
  }

  #endSearch(): void {
    clearTimeout(this.#timer);
    for (const candidate of this.#candidates) candidate.retire();
    this.#candidates.clear();
    this.#problems.clear();
    this.#dials = 0;
    this.#hasWarned = false;
  }
}
