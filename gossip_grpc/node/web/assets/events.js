// Events as they reach this node, by topic.

import { call, follow, hasToken, requestId } from "./api.js";
import { dialog } from "./dialog.js";
import { clock, h, keepFocus } from "./dom.js";
import { describeFailure, track } from "./results.js";
import { describeValue, quoted, visible } from "./text.js";

const MAX_EVENTS = 500;

export class Events {
  constructor() {
    this.events = [];
    this.topic = "";
    this.topics = h("div", { class: "topics", role: "group", "aria-label": "Topics" });
    this.list = h("ol", { class: "happened events" });
    this.gap = h("p", { class: "quiet", role: "status", hidden: true });
    this.access = h("p", { class: "quiet", role: "status" });
    this.element = h(
      "section",
      { class: "data" },
      h("div", { class: "bar" }, this.topics, h("button", { class: "primary", onclick: () => this.publish() }, "Publish")),
      this.access,
      this.gap,
      this.list,
    );
    this.draw();
  }

  start(signal) {
    const request = { topics: ["*"], start: "SUBSCRIPTION_START_RETAINED" };
    const showAccess = (text = hasToken() ? "Your token shows only the topics that it may read." : "") => {
      this.access.textContent = text;
      this.access.hidden = !text;
    };
    showAccess();
    follow("Event", "Subscribe", request, signal, ({ event, resetCause, cause }) => {
      showAccess();
      if (resetCause === "RESET_CAUSE_EVENTS_MAY_BE_LOST") {
        this.gap.textContent = `${clock(new Date().toISOString())}: ${cause}.`;
        this.gap.hidden = false;
      }
      if (!event) return;
      const name = `${event.dot.origin.nodeId}/${event.dot.origin.generation}/${event.dot.sequence}`;
      if (this.events.some((other) => other.name === name)) return;
      this.events = [{ ...event, name }, ...this.events].slice(0, MAX_EVENTS);
      this.later ??= requestAnimationFrame(() => { this.later = null; this.draw(); });
    }, (error) => error.code === "permission_denied" && showAccess(describeFailure(error)));
  }

  draw() {
    const counted = new Map();
    for (const { topic } of this.events) counted.set(topic, (counted.get(topic) ?? 0) + 1);
    const choice = (topic, name, count) => h("button", {
      "aria-pressed": String(topic === this.topic), onclick: () => { this.topic = topic; this.draw(); },
    }, name, h("small", {}, count));
    const choices = [...counted].sort().map(([topic, count]) => choice(topic, visible(topic), count));
    keepFocus(this.topics, () => this.topics.replaceChildren(choice("", "All topics", this.events.length), ...choices));
    const shown = this.events.filter(({ topic }) => !this.topic || topic === this.topic);
    this.list.replaceChildren(...shown.map(({ topic, payload, publishTime, dot }) => h(
      "li",
      {},
      h("time", {}, clock(publishTime)),
      h("div", {}, h("strong", {}, visible(topic)), ` ${describeValue(payload)}`, h("small", {}, `published at ${dot.origin.nodeId}`)),
    )));
    if (!shown.length) this.list.append(h("li", { class: "quiet" }, "No events in the last minute. They appear here as they reach this node."));
  }

  publish() {
    const topic = h("input", { value: this.topic, required: true, autocomplete: "off" });
    const content = h("textarea", { rows: 3 });
    const send = ({ topic, text }) =>
      track(call("Event", "Publish", { topic, payload: { text }, requestId: requestId() }), `Published on ${quoted(topic)}.`);
    dialog("Publish an event", [
      { name: "topic", label: "Topic", input: topic },
      { name: "text", label: "Content", input: content },
    ], [{ name: "Publish", work: send }]);
    (this.topic ? content : topic).focus();
  }
}
