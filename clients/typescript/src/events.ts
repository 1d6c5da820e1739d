// A subscription that continues at another node without repeating events.
import { timestampMs } from "@bufbuild/protobuf/wkt";
import {
  type CallOptions,
  checkCallOptions,
  createTimeoutError,
  findDeadline,
  followUntilDenied,
  stream,
} from "./calls.js";
import type { Connection } from "./connection.js";
import { GossipError } from "./errors.js";
import type { Dot } from "./gen/gossip/v1/common_pb.js";
import { EventService, ResetCause, SubscriptionEventKind, SubscriptionStart } from "./gen/gossip/v1/event_pb.js";
import { makeAbortable, startEarly } from "./iterators.js";
import type { Link } from "./link.js";
import { nameOrigin, Sequences } from "./sequences.js";
import { decodeValue, type Value } from "./values.js";
import { Changes } from "./waiting.js";
import { Watchdog } from "./watchdog.js";

/** The most origins that a request may name. */
const MAX_ORIGINS = 10_000;

const MAX_RECENT_EVENTS = 10_000;
/** The milliseconds that a subscription may take to start, before a publisher goes ahead and missed events are a gap. */
const START_PERIOD = 1_000;
/** The default of `event_retention`, in milliseconds. After a longer start, no node can tell whether events were missed. */
const RETENTION = 60_000;

export interface Event {
  topic: string;
  payload: Value;
}

export interface SubscribeOptions {
  /** Ends the subscription. */
  signal?: AbortSignal;
  /** Called once, when the subscription receives every event that is published from then on. */
  onReady?: () => void;
  /** Called if events may have been lost, so that you can rebuild what depends on them. Default: a warning in the log. */
  onGap?: (cause: string) => void;
}

export interface Subscription extends AsyncGenerator<Event> {
  /** Waits until the subscription receives every event that is published from then on. It keeps trying after a timeout. */
  ready(options?: CallOptions): Promise<this>;
}

/** Starts the subscriptions of one client. */
export class Subscriptions {
  readonly #connection: Connection;
  readonly #changes = new Changes();
  /** When each subscription that no node has accepted yet was created. */
  readonly #starting = new Set<{ createdAt: number }>();

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  /** Waits briefly for new subscriptions, so that an event of this client does not overtake them. */
  async awaitStarts(signal: AbortSignal | undefined, limit: number): Promise<void> {
    const starts = [...this.#starting];
    const remaining = (starts.at(-1)?.createdAt ?? -Infinity) + START_PERIOD - performance.now();
    const haveStarted = () => remaining <= 0 || !starts.some((start) => this.#starting.has(start));
    await this.#changes.until(haveStarted, signal, Math.min(remaining, limit));
  }

  open(topics: string[], options: SubscribeOptions): Subscription {
    const { events, awaitReady } = this.#start(topics, options);
    return Object.assign(events, {
      async ready(this: Subscription, limits: CallOptions = {}) {
        checkCallOptions(limits);
        await awaitReady(limits);
        return this;
      },
    });
  }

  #start(topics: string[], options: SubscribeOptions) {
    const connection = this.#connection;
    const name = `the subscription to ${topics.join(", ")}`;
    const { onGap = (cause) => connection.settings.warn(`${name} may have lost events: ${cause}`) } = options;
    const start = { createdAt: performance.now() };
    let isAwaited = Boolean(options.onReady);
    let failure: unknown;
    const endStart = (error?: unknown) => {
      if (this.#starting.delete(start)) failure = error;
      this.#changes.notify();
    };
    const onReady = async (before: Dot[], signal: AbortSignal) => {
      const delay = Math.ceil(performance.now() - start.createdAt);
      endStart();
      options.onReady?.();
      if (isAwaited || delay < START_PERIOD) return;
      // The margin is for the difference between the clocks.
      const since = Date.now() - delay - START_PERIOD;
      const isGap = delay > RETENTION || (await hasMissedEvent(connection, topics, since, before, signal));
      if (signal.aborted) return;
      if (isGap) onGap(`it has started only after ${delay} ms`);
      else
        connection.settings.warn(
          `${name} has started after ${delay} ms, and could have missed events; await its ready()`,
        );
    };
    async function* run(signal: AbortSignal) {
      try {
        yield* receiveEvents(connection, name, topics, { signal, onReady, onGap });
        endStart(signal.reason ?? connection.closed.reason);
      } catch (error) {
        endStart(error);
        throw error;
      }
    }
    const awaitReady = async (limits: CallOptions) => {
      isAwaited = true;
      await this.#changes.until(
        () => !this.#starting.has(start),
        limits.signal,
        findDeadline(connection, limits) - Date.now(),
      );
      if (failure) throw failure;
      if (!this.#starting.has(start)) return;
      limits.signal?.throwIfAborted();
      throw connection.link ? createTimeoutError(`no node has accepted ${name} yet`) : connection.describeOutage();
    };
    this.#starting.add(start);
    return { events: makeAbortable(options.signal, (signal) => startEarly(run(signal), signal)), awaitReady };
  }
}

/** Whether the node retains an event from after a time that precedes the subscription. True if the node does not say. */
async function hasMissedEvent(
  connection: Connection,
  topics: string[],
  since: number,
  before: Dot[],
  signal: AbortSignal,
) {
  const ends = new Map(before.map((dot) => [nameOrigin(dot), dot.sequence]));
  const request = { topics, start: SubscriptionStart.RETAINED };
  const options = { signal, timeout: connection.settings.timeout };
  try {
    for await (const { kind, event } of stream(connection, EventService.method.subscribe, [request], options)) {
      if (kind === SubscriptionEventKind.CURRENT) return false;
      if (!event?.dot || !event.publishTime || timestampMs(event.publishTime) < since) continue;
      if (event.dot.sequence <= (ends.get(nameOrigin(event.dot)) ?? 0n)) return true;
    }
  } catch (error) {
    if (!(error instanceof GossipError || signal.aborted)) throw error;
  }
  return true;
}

interface Receiver extends Required<Omit<SubscribeOptions, "onReady">> {
  /** `before` has the last event of each origin that the subscription does not get. */
  onReady: (before: Dot[], signal: AbortSignal) => Promise<void>;
}

async function* receiveEvents(
  connection: Connection,
  name: string,
  topics: string[],
  options: Receiver,
): AsyncGenerator<Event> {
  const watchdog = new Watchdog();
  const position = new Sequences(MAX_ORIGINS);
  const recent = new Set<string>();
  let resumeToken = "";

  /** A publisher's retry at another node is a second event with the same topic and request ID. */
  function isRepeated({ topic, requestId }: { topic: string; requestId: string }): boolean {
    const id = JSON.stringify([topic, requestId]);
    if (!requestId) return false;
    if (recent.has(id)) return true;
    recent.add(id);
    if (recent.size > MAX_RECENT_EVENTS) recent.delete(recent.values().next().value ?? "");
    return false;
  }

  function subscribeAt(link: Link, signal: AbortSignal) {
    const request = { topics, resumeToken, before: position.list(), reportPosition: true, allowBatches: true };
    return watchdog.stream(link, EventService.method.subscribe, { ...request, reportSync: true }, signal);
  }

  for await (const message of followUntilDenied(connection, name, options.signal, subscribeAt)) {
    for (const response of message.batch.length ? message.batch : [message]) {
      const { kind, event } = response;
      if (options.signal.aborted) return;
      if (kind === SubscriptionEventKind.CURRENT && !resumeToken)
        await options.onReady(response.before, options.signal);
      if (kind === SubscriptionEventKind.RESET && response.resetCause !== ResetCause.EVENTS_MAY_REPEAT)
        options.onGap(response.cause);
      resumeToken = response.resumeToken || resumeToken;
      position.advance([...response.before, ...response.position, ...(event?.dot ? [event.dot] : [])]);
      if (event && !isRepeated(event)) yield { topic: event.topic, payload: decodeValue(event.payload) ?? "" };
    }
  }
}
