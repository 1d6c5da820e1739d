// The views of keys, counters and sets. A dialog takes an existing key from its item, because a text field drops newlines.

import { call, CallError, nodeTime } from "./api.js";
import { confirm, dialog, input } from "./dialog.js";
import { duration, h, plural, show as fill } from "./dom.js";
import { openHistory, writeTime } from "./history.js";
import { findJsonError, indentJson, isJsonDocument, looksLikeJson } from "./json.js";
import { linkTo, setOptions } from "./route.js";
import { MAX_PAGE_SIZE, PAGE, paced, PrefixTable } from "./table.js";

const LONG = 160; // characters of a value in the table
const MIN_TTL = 0.001; // seconds
const SEARCHED_KEYS = 200000; // that a search for a word loads, at first and with each request for more
const MAX_SEARCH_IDLE = 60000; // milliseconds between reloads of those keys, while the data changes
const SEPARATORS = { "/": "Folders by /", ":": "Folders by :", ".": "Folders by .", none: "No folders" };

const text = (value) => {
  if (value?.data === undefined) return value?.text ?? "";
  return `${plural(atob(value.data).length, "byte")}: ${value.data}`;
};
const short = (value) => (value.length > LONG ? `${value.slice(0, LONG)}…` : value);
const seconds = (properties) => input({ type: "number", min: 0.001, step: "any", ...properties });
const secondsLeft = (entry) => (entry?.expireTime ? Math.max((Date.parse(entry.expireTime) - nodeTime()) / 1000, MIN_TTL) : null);
const NO_UNDO = "This applies to all nodes, and cannot be undone.";

async function readEntry(key) {
  try {
    return (await call("KeyValue", "Get", { key })).entry;
  } catch (error) {
    if (error.code === "not_found") return undefined;
    throw error;
  }
}

const hasSameValue = (a, b) => JSON.stringify(a?.value) === JSON.stringify(b?.value);

// Changes a key only while it has a value that the user has seen, and otherwise asks. `change` receives the key's current
// entry, and returns a put, or null to delete the key. Returns false if the user cancels.
async function changeKey(key, seen, verb, change) {
  for (;;) {
    const current = await readEntry(key);
    if (!hasSameValue(current, seen)) {
      const details = current
        ? [`Its value, written by ${current.dot.origin.nodeId}, is now:`, h("pre", {}, text(current.value))]
        : ["It was deleted, or it has expired."];
      if (!(await confirm(`“${key}” ${seen ? "has changed since you opened it" : "already exists"}`, verb, ...details))) return false;
      seen = current;
    } else if (await tryChange(key, current, change(current))) {
      return true;
    }
  }
}

// Returns false if the key no longer has the entry `current`.
async function tryChange(key, current, put) {
  const writeUnchecked = () => call("KeyValue", put ? "Put" : "Delete", { key, ...put });
  if (put?.nodeBound) return writeUnchecked(); // only this node can bind a value to itself
  const conditions = [current ? { key, dot: current.dot } : { key, absent: true }];
  try {
    return await call("KeyValue", "Apply", { conditions, ...(put ? { puts: [{ key, value: put.value, ttl: put.ttl }] } : { deletes: [key] }) });
  } catch (error) {
    if (error.reason === "CONDITION_FAILED") return false;
    const risk = "Without the check, a change that somebody else has just made can be overwritten.";
    if (error.reason === "NO_VOTERS" && (await confirm(`“${key}” cannot be checked`, "Write without the check", error.message, risk))) {
      return writeUnchecked();
    }
    throw error;
  }
}

// A text area turns each line ending into LF.
function restoreLineEndings(edited, original = "") {
  if (edited === original.replace(/\r\n?/g, "\n")) return original;
  return original.includes("\r\n") ? edited.replaceAll("\n", "\r\n") : edited;
}

// A text area for a value, and the line below it that validates JSON. `read` returns the original unless it was edited.
function makeValueEditor(original) {
  const wasJson = isJsonDocument(original);
  const area = h("textarea", { spellcheck: "false", oninput: () => validate() });
  area.value = wasJson && !original.trim().includes("\n") ? indentJson(original) : original;
  area.rows = Math.max(area.value.split("\n", innerHeight / 60).length, 6); // leaves room for the buttons
  const shown = area.value;
  const verdict = h("span", { role: "status" });
  const indent = h("button", { type: "button", onclick: () => { area.value = indentJson(area.value); } }, "Indent");
  const status = h("p", { class: "json" }, verdict, indent);
  function validate() {
    status.hidden = !wasJson && !looksLikeJson(area.value);
    const error = status.hidden ? "" : findJsonError(area.value);
    verdict.textContent = error ? `Not valid JSON: ${error}` : "Valid JSON";
    verdict.className = error ? "invalid" : "quiet";
    indent.hidden = Boolean(error);
  }
  validate();
  return {
    area,
    status,
    read: () => (area.value === shown ? original : restoreLineEndings(area.value, original)),
    findNewError: () => wasJson && findJsonError(area.value),
  };
}

export class Keys extends PrefixTable {
  constructor() {
    super("key", ["Key", "Value", "Written by", "Written at", "Expires"]);
    this.search.after(this.historyButton("History"), ...["Changes", "Displaced writes"].map((view) => this.historyButton(view)));
    this.countOptions = { keysOnly: true };
    this.path = h("nav", { class: "path", "aria-label": "Path" });
    this.word = input({
      type: "search", value: this.options.find, placeholder: "Find a word in these keys…", "aria-label": "Find a word",
      oninput: () => { setOptions({ find: this.word.value }); this.size = PAGE; this.refresh(); },
    });
    const onchange = () => { setOptions({ folders: this.folders.value }); this.reset(); };
    this.folders = h("select", { "aria-label": "Folders", onchange },
      Object.entries(SEPARATORS).map(([value, name]) => h("option", { value, selected: value === this.options.folders }, name)));
    this.further = h("button", { hidden: true, onclick: () => { this.forgetNames(this.names.limit + SEARCHED_KEYS); this.refresh(); } }, "Search more keys");
    this.element.firstElementChild.after(h("div", { class: "bar browse" }, this.path, this.word, this.folders));
    this.element.append(this.further);
    this.showPath();
  }

  get separator() {
    return this.folders.value === "none" ? "" : this.folders.value;
  }

  linkToFolder(prefix, name, properties) {
    return h("a", { href: linkTo("keys", { q: prefix, folders: this.separator !== "/" && this.folders.value }), ...properties }, name);
  }

  showPath() {
    const { query, separator } = this;
    const names = separator ? query.split(separator).slice(0, -1).map((name) => name + separator) : [];
    const steps = [["", "All keys"], ...names.map((name, index) => [names.slice(0, index + 1).join(""), name])];
    fill(this.path, steps.map(([prefix, name]) => this.linkToFolder(prefix, name, { "aria-current": prefix === query && "location" })));
  }

  reset() {
    this.showPath();
    super.reset();
  }

  forgetTotal() {
    super.forgetTotal();
    this.forgetNames(SEARCHED_KEYS);
  }

  // A search loads the keys of all levels once. Typing filters them in the browser, and a change reloads them at a slow pace.
  forgetNames(limit) {
    const names = { limit, page: null };
    const isCurrent = () => this.names === names && this.element.isConnected;
    names.load = async () => {
      names.page = await this.readPages(limit, MAX_PAGE_SIZE, Infinity, isCurrent, { separator: "", keysOnly: true });
    };
    names.reload = paced(async () => {
      if (!isCurrent() || !this.word.value.trim() || document.hidden) return;
      await names.load();
      if (isCurrent()) await this.refresh();
    }, MAX_SEARCH_IDLE);
    this.names = names;
  }

  // Called instead of `refresh` when the node's data has changed.
  onChange() {
    if (!this.word.value.trim()) this.names.page = null;
    if (this.names.page) this.names.reload();
    else this.refresh();
  }

  async read() {
    const { names } = this;
    if (this.word.value.trim() && !names.page) {
      this.summary.textContent = "Loading the keys…";
      await names.load();
    }
    const word = this.word.value.trim();
    const isSearch = Boolean(word && names.page);
    const result = isSearch ? this.findWord(word, names.page) : await super.read();
    this.element.classList.toggle("found", isSearch);
    this.further.hidden = !(isSearch && names.page.hasMore);
    return result;
  }

  findWord(word, { items, hasMore }) {
    const folded = word.toLowerCase();
    const found = items.filter(({ key }) => key.toLowerCase().includes(folded));
    this.shown = null;
    return this.firstRows(found, `“${word}” is in ${found.length.toLocaleString("en")} of ${hasMore ? "the first " : ""}${plural(items.length, "key")}`);
  }

  describeEmpty(summary) {
    return this.shown ? super.describeEmpty() : `${summary}.`;
  }

  formatCount(items) {
    const folders = items.filter((item) => item.isFolder).length;
    const keys = items.length - folders;
    return [folders && plural(folders, "folder"), keys && plural(keys, "key")].filter(Boolean).join(" and ");
  }

  historyButton(view, { key } = {}) {
    return h("button", { type: "button", onclick: () => openHistory(key ?? this.query, (made) => this.write(made), view) }, view);
  }

  // Each refresh reads all pages again, so large values must not make it read hundreds of megabytes.
  get maxPages() {
    return this.size / PAGE;
  }

  async list(request) {
    const sent = { separator: this.separator, ...request };
    const { entries = [], nextPageToken } = await call("KeyValue", "List", sent);
    return { items: entries, next: nextPageToken };
  }

  row(entry) {
    const { key, value, dot, clock, nodeBound } = entry;
    if (entry.isFolder) return h("tr", {}, h("th", { scope: "row", colspan: 5 }, this.linkToFolder(key, key, { class: "folder" })));
    if (!dot) return h("tr", {}, h("th", { scope: "row", colspan: 5 }, h("button", { class: "link", onclick: () => this.openKey(key) }, key)));
    const left = secondsLeft(entry);
    const ends = [left && `in ${duration(left)}`, nodeBound && "with its node"].filter(Boolean).join(", ");
    return h("tr", {}, this.opener(entry), h("td", { class: "value" }, h("span", { class: "clamped" }, short(text(value)))),
      h("td", {}, h("span", { class: "clamped writer", title: dot.origin.nodeId }, dot.origin.nodeId)), h("td", {}, writeTime(clock)), h("td", {}, ends));
  }

  async openKey(key) {
    try {
      const entry = await readEntry(key);
      if (entry) this.edit(entry);
      else this.note.textContent = `“${key}” was deleted, or it has expired.`;
    } catch (error) {
      this.note.textContent = error.message;
    }
  }

  edit(entry) {
    const key = input({ value: entry?.key ?? this.query, required: true, readonly: Boolean(entry) });
    const bytes = entry?.value.data !== undefined;
    const editor = makeValueEditor(bytes ? entry.value.data : text(entry?.value));
    const value = editor.area;
    const shownTtl = entry?.expireTime ? String(Math.ceil(secondsLeft(entry))) : "";
    const write = (given) => this.write(changeKey(entry?.key ?? given.key, entry, "Overwrite", (current) => {
      // A field that the user has not changed keeps the key's current state, which its writer may have renewed.
      const kept = entry && current;
      const ttl = kept && given.ttl === shownTtl ? secondsLeft(kept) : Number(given.ttl);
      return {
        value: bytes ? { data: given.value } : { text: editor.read() },
        nodeBound: kept && given.nodeBound === Boolean(entry.nodeBound) ? kept.nodeBound : given.nodeBound,
        ...(ttl && { ttl: `${ttl.toFixed(3)}s` }),
      };
    }));
    const save = async (given) => {
      const error = editor.findNewError();
      return (!error || (await confirm("The value is no longer valid JSON", "Save anyway", error))) && write(given);
    };
    const remove = async () =>
      (await confirm(`Delete the key “${entry.key}”?`, "Delete", NO_UNDO)) && this.write(changeKey(entry.key, entry, "Delete anyway", () => null));
    dialog(entry ? "Edit a key" : "New key", [
      { name: "key", label: "Key", input: key },
      { name: "value", label: bytes ? "Value (bytes, as base64)" : "Value", input: value },
      { name: "ttl", label: `TTL in seconds${shownTtl && " (unchanged, it keeps the expiry time)"}`, input: seconds({ value: shownTtl, placeholder: "never" }) },
      { name: "nodeBound", label: "Hide it while this node is down", input: input({ type: "checkbox", checked: Boolean(entry?.nodeBound) }) },
    ], [{ name: "Save", work: save }, ...(entry ? [{ name: "Delete", work: remove }] : [])]);
    value.parentElement.after(editor.status);
    if (entry) value.form.querySelector(".danger").before(this.historyButton("History", entry));
    if (entry) value.setSelectionRange(0, 0); // otherwise a long value is scrolled to its end
    (entry ? value : key).focus();
  }
}

const requestId = () => crypto.randomUUID?.() ?? `${Math.random()}`;

// Permanent counters, or those of one window once the user has entered a window length.
export class Counters extends PrefixTable {
  constructor() {
    super("counter", ["Counter", "Value", ""]);
    const reload = () => {
      this.ago.disabled = !this.window.value;
      setOptions({ window: this.window.value, ago: this.selection?.ago });
      this.reset();
    };
    this.window = seconds({ value: this.options.window, placeholder: "permanent", oninput: reload });
    this.ago = input({ type: "number", min: 0, value: this.options.ago ?? 0, disabled: !this.window.value, oninput: reload });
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
    return this.write(call("Counter", method, request));
  }

  add(key, amount, keep = "") {
    const request = { key, amount: String(amount), requestId: requestId() };
    if (!this.selection) return this.change("Add", request);
    return this.change("AddWindow", { ...request, window: this.selection.window, ...(keep && { keep: `${keep}s` }) });
  }

  row(counter) {
    const { key, value = "0", isPast } = counter;
    const step = (amount, name) => h("button", { "aria-label": `${name} ${key}`, onclick: () => this.add(key, amount).catch((error) => { this.summary.textContent = error.message; }) }, amount > 0 ? "+1" : "−1");
    return h(
      "tr",
      {},
      isPast ? h("th", { scope: "row" }, key) : this.opener(counter),
      h("td", { class: "number" }, BigInt(value).toLocaleString("en")),
      h("td", { class: "steps" }, !isPast && [step(-1, "Subtract one from"), step(1, "Add one to")]),
    );
  }

  edit(counter) {
    const window = this.selection?.window;
    const key = input({ value: counter?.key ?? this.query, required: true, readonly: Boolean(counter) });
    const amount = input({ value: 1, required: true, pattern: "-?[0-9]+", inputmode: "numeric" });
    const fields = [
      { name: "key", label: "Counter", input: key },
      { name: "amount", label: "Amount (negative to subtract)", input: amount },
    ];
    if (window) fields.push({ name: "keep", label: "Seconds to keep the window after its end", input: seconds({ min: 0, placeholder: "one window" }) });
    const actions = [{ name: "Add", work: (given) => this.add(counter?.key ?? given.key, given.amount, given.keep) }];
    const confirmed = (verb, method, request) => async () =>
      (await confirm(`${verb} the counter “${counter.key}”?`, verb, NO_UNDO)) && this.change(method, { key: counter.key, ...request });
    if (counter) actions.push({ name: "Reset to 0", work: confirmed("Reset", window ? "ResetWindow" : "Reset", { window }) });
    if (counter && !window) actions.push({ name: "Delete", work: confirmed("Delete", "Delete") });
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
      return false;
    };
    const opened = dialog("Check a limit", [
      { name: "key", label: "Counter", input: input({ value: this.query, required: true }) },
      { name: "limit", label: "Hits per window", input: input({ type: "number", min: 0, value: 100, required: true }) },
      { name: "window", label: "Window length in seconds", input: seconds({ value: this.window.value || 60, required: true }) },
      { name: "amount", label: "Hits to count (0 only reads)", input: input({ type: "number", min: 0, value: 1, required: true }) },
      { name: "sliding", label: "Sliding window", input: input({ type: "checkbox" }) },
    ], [{ name: "Check", work: check }]);
    opened.insert(result);
  }
}

export class Sets extends PrefixTable {
  constructor() {
    super("set", ["Set", "Elements"]);
  }

  async list(request) {
    const { sets = [], nextPageToken } = await call("Set", "List", request);
    return { items: sets, next: nextPageToken };
  }

  row(set) {
    return h("tr", {}, this.opener(set), h("td", { class: "number" }, Number(set.size ?? 0).toLocaleString("en")));
  }

  edit(set) {
    const key = input({ value: set?.key ?? this.query, required: true, readonly: Boolean(set) });
    const element = input({ placeholder: "a new element" });
    const elements = h("ul", { class: "elements" });
    const remove = async (value) => {
      if (!(await confirm(`Remove “${short(text(value))}” from the set “${set.key}”?`, "Remove", NO_UNDO))) return false;
      await this.write(call("Set", "Remove", { key: set.key, elements: [value] }));
      return show();
    };
    const show = async () => {
      const { elements: found = [], size = "0" } = await call("Set", "Get", { key: set.key, pageSize: 500 });
      elements.replaceChildren(
        ...found.map((value) => h("li", {}, h("span", {}, short(text(value))), h("button", {
          type: "button", "aria-label": `Remove ${short(text(value))}`,
          onclick: () => opened.run(() => remove(value)),
        }, "×"))),
        ...(Number(size) > found.length ? [h("li", {}, `and ${Number(size) - found.length} more`)] : []),
      );
      return false; // the dialog stays open
    };
    const add = ({ key, element, ttl, nodeBound }) => {
      const request = { key: set?.key ?? key, elements: [{ text: element }] };
      if (!ttl && !nodeBound) return call("Set", "Add", request);
      return call("Set", "AddEphemeral", { ...request, nodeBound, ...(ttl && { ttl: `${ttl}s` }) });
    };
    const opened = dialog(set ? set.key : "New set", [
      { name: "key", label: "Set", input: key },
      { name: "element", label: "Element", input: element },
      { name: "ttl", label: "TTL in seconds", input: seconds({ placeholder: "never" }) },
      { name: "nodeBound", label: "Hide it while this node is down", input: input({ type: "checkbox" }) },
    ], [{ name: "Add", work: (given) => this.write(add(given)) }]);
    if (set) {
      opened.insert(elements);
      opened.run(show);
    }
    (set ? element : key).focus();
  }
}
