// Notices that a stream's own node has failed, although the heartbeats are healthy.
//
// A proxy or mesh may choose a node for each call. Opening the stream again is then the only way to move it.
import type { DescMessage, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { status } from "@grpc/grpc-js";
import { GossipError } from "./errors.js";
import { type SyncState, SyncStatus } from "./gen/gossip/v1/common_pb.js";
import { chooseKeepalive, type Link, type Method } from "./link.js";
import { createScope } from "./waiting.js";

/** The seconds by which a keepalive may be late. They double until the stream has caught up, since a link may be slow. */
const KEEPALIVE_TOLERANCE = 5;
/** The seconds for which a stream and the heartbeats must disagree, because one node's reports do not arrive together. */
const PARTITION_CONFIRMATION = 2;
const PARTITIONED_STATES = [SyncStatus.ISOLATED, SyncStatus.MINORITY, SyncStatus.GAVE_UP];

/** Guards the successive calls of one stream, whose requests must set `reportSync`. */
export class Watchdog {
  #tolerance = KEEPALIVE_TOLERANCE;

  /** Makes an endless call, which fails when its node does. */
  async *stream<I extends DescMessage, O extends DescMessage>(
    link: Link,
    method: Method<I, O>,
    request: MessageInitShape<I>,
    signal: AbortSignal,
  ): AsyncGenerator<MessageShape<O>> {
    const scope = createScope(signal);
    let problem = "";
    try {
      yield* this.observe(link, method, request, scope.signal, (found) => {
        problem = found;
        scope.abort();
      });
    } catch (error) {
      if (!problem) throw error;
    } finally {
      scope.abort();
    }
    throw new GossipError(`${link.address}: the stream's node ${problem || "has closed it"}`, status.UNAVAILABLE);
  }

  /** Makes a call, which stays open after `onFailure`. */
  async *observe<I extends DescMessage, O extends DescMessage>(
    link: Link,
    method: Method<I, O>,
    request: MessageInitShape<I>,
    signal: AbortSignal,
    onFailure: (problem: string) => void,
  ): AsyncGenerator<MessageShape<O>> {
    const scope = createScope(signal);
    let [isWaiting, isPartitioned] = [true, false];
    // Counting ticks leaves out the time in which this process was blocked.
    let [silentSeconds, partitionedSeconds] = [0, 0];
    let problem = "";
    const timer = setInterval(() => {
      const isSuspect = isWaiting && link.isInSync;
      silentSeconds = isSuspect ? silentSeconds + 1 : 0;
      partitionedSeconds = isSuspect && isPartitioned ? partitionedSeconds + 1 : 0;
      if (silentSeconds >= chooseKeepalive(method) + this.#tolerance) {
        this.#tolerance *= 2;
        problem = "does not respond";
      } else if (partitionedSeconds >= PARTITION_CONFIRMATION) problem = "is partitioned from its cluster";
      if (!problem) return;
      clearInterval(timer);
      onFailure(problem);
    }, 1_000);
    scope.signal.addEventListener("abort", () => clearInterval(timer));
    try {
      for await (const response of link.stream(method, [request], scope.signal)) {
        const { sync } = response as { sync?: SyncState };
        if (sync) [isPartitioned, this.#tolerance] = [PARTITIONED_STATES.includes(sync.status), KEEPALIVE_TOLERANCE];
        [isWaiting, silentSeconds] = [false, 0];
        yield response;
        isWaiting = true;
      }
    } finally {
      clearInterval(timer);
      scope.abort();
    }
  }
}
