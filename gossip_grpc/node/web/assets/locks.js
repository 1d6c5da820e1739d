// Who holds which lock. Names, values and clients are untrusted text.

import { call, hasToken } from "./api.js";
import { confirm } from "./dialog.js";
import { duration, h, plural } from "./dom.js";
import { paced, PrefixTable } from "./table.js";
import { quoted, visible } from "./text.js";

const MAX_IDLE = 2000; // milliseconds
const TOKEN_NOTE = "Your token shows only the locks whose names it may read.";
const UNCONFIRMED_NOTE = "This node reaches no majority of the voters, so an unconfirmed holder may have gone.";
const [KEY, LOCK_DELAY, SUSPENSION] = ["KEY", "LOCK_DELAY", "SUSPENSION"].map((role) => `SESSION_ROLE_${role}`);

const untrusted = (text) => h("bdi", { class: "clamped", title: text }, text);
const isSession = ({ name, consulSession }) => consulSession?.lock === name;

export class Locks extends PrefixTable {
  constructor() {
    super("lock", ["Lock", "Holder", "Value", "Held since", "Waiting", "Token", "TTL", "Session"]);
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
    const locks = holds.filter((hold) => !isSession(hold));
    const waiting = [...new Map(locks.map(({ name, waiters = 0 }) => [name, waiters])).values()].reduce((sum, count) => sum + count, 0);
    const sessions = holds.filter((hold) => isSession(hold) && hold.consulSession.role !== SUSPENSION).length;
    const parts = [plural(locks.length, locks.some(({ limit }) => limit > 1) ? "holder" : "lock")];
    return [...parts, sessions && plural(sessions, "session"), waiting && `${waiting} waiting`].filter(Boolean).join(", ");
  }

  async read() {
    const found = await super.read();
    const keys = Map.groupBy(found.items.filter((hold) => hold.consulSession?.role === KEY), (hold) => hold.consulSession.id);
    const items = found.items.map((hold, index) => ({
      ...hold,
      waiters: found.items[index - 1]?.name === hold.name ? undefined : hold.waiters, // once for a semaphore
      keys: (keys.get(hold.consulSession?.id) ?? []).map(({ name }) => name),
    }));
    const notes = [items.some((hold) => hold.isUnconfirmed) && UNCONFIRMED_NOTE, hasToken() && TOKEN_NOTE].filter(Boolean);
    return { ...found, items, summary: notes.length ? `${found.summary}. ${notes.join(" ")}` : found.summary };
  }

  async end({ role, id, name, lock, token }, keys) {
    const isAgreed = await (role === SUSPENSION
      ? confirm("Resume Consul's sessions?", "Resume", h("p", {}, "First stop every program that used a session before. Otherwise two of them may hold one key."))
      : confirm(
          `End the session ${quoted(name || id)}?`,
          "End session",
          h("p", {}, "Its keys are freed. Stop its client first, because the client may not notice at once."),
          h("ul", {}, keys.map((key) => h("li", {}, untrusted(visible(key))))),
        ));
    if (!isAgreed) return;
    try {
      await this.write(call("Lock", "Unlock", { name: lock, token }));
    } catch (error) {
      await confirm("The session was not ended.", "Close", h("p", {}, error.message));
    }
  }

  describeLock(hold) {
    const { name, place = 0, limit, consulSession: session, keys } = hold;
    if (session?.role === SUSPENSION) return ["Sessions are suspended", h("small", {}, `because ${session.name}`)];
    if (!isSession(hold)) return [untrusted(visible(name)), limit > 1 && h("small", {}, `place ${place}, limit ${limit}`)];
    return [untrusted(`Session ${visible(session.name ?? "")}`), h("small", {}, untrusted(keys.length ? `holds ${keys.map(visible).join(", ")}` : ""))];
  }

  describeSession({ consulSession: session, keys }) {
    if (!session) return [];
    const { role, id, name, node, token } = session;
    const verb = role === SUSPENSION ? "Resume" : "End";
    const button = token && h("button", { "aria-label": `${verb} ${name || id}`, onclick: () => this.end(session, keys) }, verb);
    if (role === SUSPENSION) return [button];
    const title = role === LOCK_DELAY ? "ended, in its lock delay" : role === KEY && name && untrusted(visible(name));
    return [title, h("small", {}, node ? `${id} at ${node}` : id), button];
  }

  row(hold) {
    const { client, value = "", token, ttl, acquireTime, waiters, isUnconfirmed, consulSession: session } = hold;
    const holder = client ? untrusted(client) : session?.role !== SUSPENSION && h("small", {}, "an embedded node");
    const lifetime = session && session.role !== LOCK_DELAY ? session.ttl : duration(Number.parseFloat(ttl));
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, this.describeLock(hold)),
      h("td", {}, holder, isUnconfirmed && h("small", { title: UNCONFIRMED_NOTE }, h("strong", {}, "unconfirmed"))),
      h("td", {}, untrusted(value)),
      h("td", { class: "whole" }, acquireTime && h("time", { datetime: acquireTime }, new Date(acquireTime).toLocaleString("en-GB"))),
      h("td", { class: "number whole" }, waiters === undefined || isSession(hold) ? "" : `${waiters} waiting`),
      h("td", { class: "number whole" }, token),
      h("td", { class: "number whole" }, lifetime),
      h("td", {}, this.describeSession(hold)),
    );
  }
}
