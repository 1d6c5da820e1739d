// Who holds which lock. Names, values and clients are untrusted text.

import { call, hasToken } from "./api.js";
import { duration, h, plural } from "./dom.js";
import { paced, PrefixTable } from "./table.js";
import { visible } from "./text.js";

const MAX_IDLE = 2000; // milliseconds
const TOKEN_NOTE = "Your token shows only the locks whose names it may read.";

export class Locks extends PrefixTable {
  constructor() {
    super("lock", ["Lock", "Holder", "Value", "Held since", "Waiting", "Token", "TTL"]);
    // A hold can end without a write.
    this.poll = paced(() => this.refresh(), MAX_IDLE);
  }

  async list(request) {
    const { holds = [], nextPageToken } = await call("Lock", "ListLocks", request);
    return { items: holds.map((hold) => ({ ...hold, key: `${hold.place ?? 0}/${hold.name}` })), next: nextPageToken };
  }

  // The node leaves out the locks that a token may not read, without saying so.
  describeEmpty() {
    const text = this.query ? super.describeEmpty() : "No lock is held.";
    return hasToken() ? `${text} ${TOKEN_NOTE}` : text;
  }

  formatCount(holds) {
    return plural(holds.length, holds.some(({ limit }) => limit > 1) ? "holder" : "lock");
  }

  async read() {
    const found = await super.read();
    return hasToken() ? { ...found, summary: `${found.summary}. ${TOKEN_NOTE}` } : found;
  }

  row({ name, client, value = "", token, ttl, place = 0, limit, acquireTime, waiters }) {
    const untrusted = (text) => h("bdi", { class: "clamped", title: text }, text);
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, untrusted(visible(name)), limit > 1 && h("small", {}, `place ${place}, limit ${limit}`)),
      h("td", {}, client ? untrusted(client) : h("small", {}, "an embedded node")),
      h("td", {}, untrusted(value)),
      h("td", { class: "whole" }, acquireTime && h("time", { datetime: acquireTime }, new Date(acquireTime).toLocaleString("en-GB"))),
      h("td", { class: "number whole" }, waiters === undefined ? "" : `${waiters} waiting`),
      h("td", { class: "number whole" }, token),
      h("td", { class: "number whole" }, duration(Number.parseFloat(ttl))),
    );
  }
}
