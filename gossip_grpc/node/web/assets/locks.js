// Who holds which lock. Names, values and clients are untrusted text.

import { call } from "./api.js";
import { duration, h } from "./dom.js";
import { paced, PrefixTable } from "./table.js";
import { visible } from "./text.js";

const MAX_IDLE = 2000; // milliseconds

export class Locks extends PrefixTable {
  constructor() {
    super("lock", ["Lock", "Holder", "Value", "Token", "TTL"]);
    this.empty = "No lock is held.";
    // A hold can end without a write.
    this.poll = paced(() => this.refresh(), MAX_IDLE);
  }

  async list(request) {
    const { holds = [], nextPageToken } = await call("Lock", "ListLocks", request);
    return { items: holds.map((hold) => ({ ...hold, key: hold.name })), next: nextPageToken };
  }

  row({ name, client, value = "", token, ttl }) {
    const untrusted = (text) => h("bdi", { class: "clamped", title: text }, text);
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, untrusted(visible(name))),
      h("td", {}, client ? untrusted(client) : h("small", {}, "an embedded node")),
      h("td", {}, untrusted(value)),
      h("td", { class: "number whole" }, token),
      h("td", { class: "number whole" }, duration(Number.parseFloat(ttl))),
    );
  }
}
