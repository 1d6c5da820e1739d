// A subscription that continues at another node without repeating events.
import { follow } from "./calls.js";
import type { Connection } from "./connection.js";
import { EventService, ResetCause, SubscriptionEventKind } from "./gen/gossip/v1/event_pb.js";
import type { Link } from "./link.js";
import { Sequences } from "./sequences.js";
import { decodeValue, type Value } from "./values.js";

/** The most origins that a request may name. */
const MAX_ORIGINS = 10_000;

const MAX_RECENT_EVENTS = 10_000;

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

export async function* subscribe(
  connection: Connection,
  topics: string[],
  options: SubscribeOptions,
): AsyncGenerator<Event> {
  const name = `the subscription to ${topics.join(", ")}`;
  const { onGap = (cause) => connection.settings.warn(`${name} may have lost events: ${cause}`) } = options;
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
    return link.stream(EventService.method.subscribe, [request], signal);
  }

  for await (const message of follow(connection, name, options.signal, subscribeAt)) {
    for (const response of message.batch.length ? message.batch : [message]) {
      const { kind, event } = response;
      if (options.signal?.aborted) return;
      if (kind === SubscriptionEventKind.CURRENT && !resumeToken) options.onReady?.();
      if (kind === SubscriptionEventKind.RESET && response.resetCause !== ResetCause.EVENTS_MAY_REPEAT)
        onGap(response.cause);
      resumeToken = response.resumeToken || resumeToken;
      position.advance([...response.before, ...response.position, ...(event?.dot ? [event.dot] : [])]);
      if (event && !isRepeated(event)) yield { topic: event.topic, payload: decodeValue(event.payload) ?? "" };
    }
  }
}
