// The views of keys, counters, sets and services. They share one table that refreshes when the node's data changes.

import { call } from "./api.js";
import { duration, h, plural, reconcile } from "./dom.js";

const PAGE = 100;
const MAX_PAGE_SIZE = 10000;
const LONG = 160; // characters of a value in the table

const text = (value) => {
  if (value?.data === undefined) return value?.text ?? "";
  return `${plural(atob(value.data).length, "byte")}: ${value.data}`;
};
// A hybrid clock is Unix time in microseconds. A smaller clock only counts writes.
const writeTime = (clock) => (clock >= 1e15 && clock < 2 ** 53 ? new Date(clock / 1000).toLocaleString("sv-SE") : "");
const short = (value) => (value.length > LONG ? `${value.slice(0, LONG)}…` : value);

// Opens a form dialog. An action's `work` receives the field values, and its errors are shown in the dialog.
export function dialog(title, fields, actions, text = "") {
  const trouble = h("p", { class: "trouble", role: "alert" });
  const inputs = Object.fromEntries(fields.map(({ name, input }) => [name, input]));
  const values = () => Object.fromEntries(Object.entries(inputs).map(([name, input]) => [name, input.type === "checkbox" ? input.checked : input.value]));
  const run = async ({ work, staysOpen }) => {
    try {
      await work(values());
      trouble.textContent = "";
      if (!staysOpen) element.close();
    } catch (error) {
      trouble.textContent = error.message;
    }
  };
  const [first, ...others] = actions;
  const form = h(
    "form",
    { onsubmit: (event) => { event.preventDefault(); run(first); } },
    h("h2", {}, title),
    text && h("p", {}, text),
    fields.map(({ label, input }) => h("label", {}, h("span", {}, label), input)),
    trouble,
    h(
      "p",
      { class: "actions" },
      h("button", { class: "primary" }, first.name),
      others.map((action) => h("button", { type: "button", onclick: () => run(action) }, action.name)),
      h("button", { type: "button", class: "quiet", onclick: () => element.close() }, "Cancel"),
    ),
  );
  const element = h("dialog", { onclose: () => element.remove() }, form);
  document.body.append(element);
  element.showModal();
  return element;
}

const input = (properties = {}) => h("input", { autocomplete: "off", spellcheck: "false", ...properties });

class Table {
  constructor(noun, columns) {
    this.noun = noun;
    this.empty = `There are no ${noun.toLowerCase()}s yet.`;
    this.prefix = "";
    this.size = PAGE;
    this.search = input({
      type: "search", class: "search", placeholder: `${this.noun}s that begin with…  ( / )`, "aria-label": `${this.noun}s that begin with`,
      oninput: () => { this.prefix = this.search.value; this.size = PAGE; this.refresh(); },
    });
    this.body = h("tbody");
    this.note = h("p", { class: "notice" }, "Loading…");
    this.more = h("button", { hidden: true, onclick: () => { this.size += 5 * PAGE; this.refresh(); } }, "Show more");
    this.element = h(
      "section",
      { class: "data" },
      h("div", { class: "bar" }, this.search, this.edit && h("button", { class: "primary", onclick: () => this.edit() }, `New ${this.noun.toLowerCase()}`)),
      h("div", { class: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, columns.map((column) => h("th", { scope: "col" }, column)))), this.body)),
      this.note,
      this.more,
    );
  }

  // Reloads the rows. Calls that arrive during a reload are merged into one more reload.
  async refresh() {
    if (this.reading) {
      this.again = true;
      return;
    }
    this.reading = true;
    try {
      const { items, next } = await this.readPages(this.prefix, this.size);
      reconcile(this.body, items, (item) => item.key, (item) => this.row(item));
      this.more.hidden = !next;
      this.note.textContent = items.length ? "" : this.prefix ? `No ${this.noun.toLowerCase()} begins with “${this.prefix}”.` : this.empty;
    } catch (error) {
      this.note.textContent = error.code === "unauthenticated" ? "" : error.message; // the page asks for a token
    } finally {
      this.reading = false;
    }
    if (this.again) {
      this.again = false;
      await this.refresh();
    }
  }

  // Reads up to `size` items. A page may hold fewer than requested, because the node also limits its bytes.
  async readPages(prefix, size) {
    const items = [];
    let pageToken = "";
    let pagesLeft = this.maxPages ?? Infinity;
    do {
      const page = await this.list({ prefix, pageSize: Math.min(size - items.length, MAX_PAGE_SIZE), pageToken });
      items.push(...page.items);
      pageToken = page.next;
      pagesLeft -= 1;
    } while (pageToken && pagesLeft && items.length < size);
    return { items: items.slice(0, size), next: pageToken || items.length > size };
  }

  opener(key, item) {
    return h("th", { scope: "row" }, h("button", { class: "link", onclick: () => this.edit(item) }, key));
  }
}

export class Keys extends Table {
  constructor() {
    super("Key", ["Key", "Value", "Written by", "Written at", "Expires"]);
  }

  // Each refresh reads all pages again, so large values must not make it read hundreds of megabytes.
  get maxPages() {
    return this.size / PAGE;
  }

  async list(request) {
    const { entries = [], nextPageToken } = await call("KeyValue", "List", request);
    return { items: entries, next: nextPageToken };
  }

  row(entry) {
    const { key, value, dot, clock, expireTime, nodeBound } = entry;
    const left = expireTime && (Date.parse(expireTime) - Date.now()) / 1000;
    const ends = [left && `in ${duration(Math.max(left, 0))}`, nodeBound && "with its node"].filter(Boolean).join(", ");
    return h("tr", {}, this.opener(key, entry), h("td", { class: "value" }, short(text(value))), h("td", {}, dot.origin.nodeId), h("td", {}, writeTime(clock)), h("td", {}, ends));
  }

  edit(entry) {
    const key = input({ value: entry?.key ?? this.prefix, required: true, readonly: Boolean(entry) });
    const bytes = entry?.value.data !== undefined;
    const value = h("textarea", { rows: 6, spellcheck: "false" }, bytes ? entry.value.data : text(entry?.value));
    const ttl = input({ type: "number", min: 0.001, step: "any", placeholder: "never" });
    const actions = [{
      name: "Save",
      work: (given) => call("KeyValue", "Put", { key: given.key, value: { [bytes ? "data" : "text"]: given.value }, ...(given.ttl && { ttl: `${given.ttl}s` }) }).then(() => this.refresh()),
    }];
    if (entry) actions.push({ name: "Delete", work: ({ key }) => call("KeyValue", "Delete", { key }).then(() => this.refresh()) });
    dialog(entry ? "Edit a key" : "New key", [
      { name: "key", label: "Key", input: key },
      { name: "value", label: bytes ? "Value (bytes, as base64)" : "Value", input: value },
      { name: "ttl", label: "TTL in seconds", input: ttl },
    ], actions);
    (entry ? value : key).focus();
  }
}

const requestId = () => crypto.randomUUID?.() ?? `${Math.random()}`;
const seconds = (properties) => input({ type: "number", min: 0.001, step: "any", ...properties });

// Permanent counters, or those of one window once the user has entered a window length.
export class Counters extends Table {
  constructor() {
    super("Counter", ["Counter", "Value", ""]);
    const reload = () => { this.ago.disabled = !this.window.value; this.size = PAGE; this.refresh(); };
    this.window = seconds({ placeholder: "permanent", oninput: reload });
    this.ago = input({ type: "number", min: 0, value: 0, disabled: true, oninput: reload });
    this.element.firstElementChild.after(h(
      "div",
      { class: "options" },
      h("label", {}, "Window in seconds", this.window),
      h("label", {}, "Windows ago", this.ago),
      h("button", { onclick: () => this.checkLimit() }, "Check a limit"),
    ));
  }

  // The fields that select the window; null for permanent counters.
  get selection() {
    return this.window.value ? { window: `${this.window.value}s`, ago: Number(this.ago.value) } : null;
  }

  // A window ends without any write.
  start(signal) {
    const timer = setInterval(() => this.selection && this.refresh(), 1000);
    signal.addEventListener("abort", () => clearInterval(timer));
  }

  async list(request) {
    const { selection } = this;
    this.empty = selection ? "There are no counters in this window." : "There are no counters yet.";
    const { counters = [], nextPageToken } = await call("Counter", selection ? "ListWindow" : "List", { ...request, ...selection });
    return { items: counters.map((counter) => ({ ...counter, isPast: selection?.ago > 0 })), next: nextPageToken };
  }

  change(method, request) {
    return call("Counter", method, request).then(() => this.refresh());
  }

  add(key, amount, keep = "") {
    const request = { key, amount: String(amount), requestId: requestId() };
    if (!this.selection) return this.change("Add", request);
    return this.change("AddWindow", { ...request, window: this.selection.window, ...(keep && { keep: `${keep}s` }) });
  }

  row(counter) {
    const { key, value = "0", isPast } = counter;
    const step = (amount, name) => h("button", { "aria-label": `${name} ${key}`, onclick: () => this.add(key, amount) }, amount > 0 ? "+1" : "−1");
    return h(
      "tr",
      {},
      isPast ? h("th", { scope: "row" }, key) : this.opener(key, counter),
      h("td", { class: "number" }, BigInt(value).toLocaleString("en")),
      h("td", { class: "steps" }, !isPast && [step(-1, "Subtract one from"), step(1, "Add one to")]),
    );
  }

  edit(counter) {
    const window = this.selection?.window;
    const key = input({ value: counter?.key ?? this.prefix, required: true, readonly: Boolean(counter) });
    const amount = input({ value: 1, required: true, pattern: "-?[0-9]+", inputmode: "numeric" });
    const fields = [
      { name: "key", label: "Counter", input: key },
      { name: "amount", label: "Amount (negative to subtract)", input: amount },
    ];
    if (window) fields.push({ name: "keep", label: "Seconds to keep the window after its end", input: seconds({ min: 0, placeholder: "one window" }) });
    const actions = [{ name: "Add", work: (given) => this.add(given.key, given.amount, given.keep) }];
    if (counter) actions.push({ name: "Reset to 0", work: ({ key }) => (window ? this.change("ResetWindow", { key, window }) : this.change("Reset", { key })) });
    if (counter && !window) actions.push({ name: "Delete", work: ({ key }) => this.change("Delete", { key }) });
    dialog(counter ? "Change a counter" : "New counter", fields, actions, window ? `Increments go to the current window of ${this.window.value} s.` : "");
    (counter ? amount : key).select();
  }

  checkLimit() {
    const result = h("p", { role: "status" });
    const check = async ({ key, limit, window, amount, sliding }) => {
      const request = { key, limit, window: `${window}s`, amount, sliding, requestId: requestId() };
      const { allowed, remaining = "0", resetAfter } = await call("Counter", "Limit", request);
      result.textContent = `${allowed ? "Allowed" : "Rejected"}: ${remaining} remaining, resets in ${duration(Number.parseFloat(resetAfter))}.`;
      this.refresh();
    };
    const opened = dialog("Check a limit", [
      { name: "key", label: "Counter", input: input({ value: this.prefix, required: true }) },
      { name: "limit", label: "Hits per window", input: input({ type: "number", min: 0, value: 100, required: true }) },
      { name: "window", label: "Window length in seconds", input: seconds({ value: this.window.value || 60, required: true }) },
      { name: "amount", label: "Hits to count (0 only reads)", input: input({ type: "number", min: 0, value: 1, required: true }) },
      { name: "sliding", label: "Sliding window", input: input({ type: "checkbox" }) },
    ], [{ name: "Check", work: check, staysOpen: true }]);
    opened.querySelector(".trouble").before(result);
  }
}

export class Sets extends Table {
  constructor() {
    super("Set", ["Set", "Elements"]);
  }

  async list(request) {
    const { sets = [], nextPageToken } = await call("Set", "List", request);
    return { items: sets, next: nextPageToken };
  }

  row(set) {
    return h("tr", {}, this.opener(set.key, set), h("td", { class: "number" }, Number(set.size ?? 0).toLocaleString("en")));
  }

  edit(set) {
    const key = input({ value: set?.key ?? this.prefix, required: true, readonly: Boolean(set) });
    const element = input({ placeholder: "a new element" });
    const elements = h("ul", { class: "elements" });
    const show = async () => {
      const { elements: found = [], size = "0" } = await call("Set", "Get", { key: key.value, pageSize: 500 });
      elements.replaceChildren(
        ...found.map((value) => h("li", {}, h("span", {}, short(text(value))), h("button", {
          type: "button", "aria-label": `Remove ${short(text(value))}`,
          onclick: () => call("Set", "Remove", { key: key.value, elements: [value] }).then(show),
        }, "×"))),
        ...(Number(size) > found.length ? [h("li", {}, `and ${Number(size) - found.length} more`)] : []),
      );
      this.refresh();
    };
    const add = ({ key, element, ttl, nodeBound }) => {
      const request = { key, elements: [{ text: element }] };
      if (!ttl && !nodeBound) return call("Set", "Add", request);
      return call("Set", "AddEphemeral", { ...request, nodeBound, ...(ttl && { ttl: `${ttl}s` }) });
    };
    const opened = dialog(set ? set.key : "New set", [
      { name: "key", label: "Set", input: key },
      { name: "element", label: "Element", input: element },
      { name: "ttl", label: "TTL in seconds", input: seconds({ placeholder: "never" }) },
      { name: "nodeBound", label: "Hide it while this node is down", input: input({ type: "checkbox" }) },
    ], [{ name: "Add", work: (given) => add(given).then(() => this.refresh()) }]);
    if (set) {
      opened.querySelector("form").insertBefore(elements, opened.querySelector(".trouble"));
      show();
    }
    (set ? element : key).focus();
  }
}

// Programs register instances themselves, so there is nothing to edit.
export class Services extends Table {
  constructor() {
    super("Service", ["Service", "Address", "Health", "Node", "Tags"]);
  }

  async list({ prefix, pageSize, pageToken }) {
    // The node cannot filter by prefix, so the matches may be on any page.
    const { instances = [], nextPageToken } = await call("Discovery", "List", { pageSize: prefix ? 1000 : pageSize, pageToken });
    const found = instances.filter(({ service }) => service.startsWith(prefix));
    const items = found.map((instance) => ({ ...instance, key: [instance.service, instance.address, instance.port, instance.nodeId].join(" ") }));
    return { items, next: nextPageToken };
  }

  row({ service, address, port, health, cause, nodeId, tags = [] }) {
    const state = health.replace("INSTANCE_HEALTH_", "").toLowerCase();
    const tone = { healthy: "alive", unhealthy: "dead" }[state] ?? "left";
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, service),
      h("td", {}, `${address.includes(":") ? `[${address}]` : address}:${port ?? 0}`),
      h("td", {}, h("span", { class: `badge ${tone}` }, state), state !== "healthy" && cause && h("small", {}, ` ${cause}`)),
      h("td", {}, nodeId),
      h("td", {}, tags.join(", ")),
    );
  }
}
