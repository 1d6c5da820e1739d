// The views of keys, counters and sets. A dialog takes an existing key from its item, because a text field drops newlines.

import { call, readEntry, requestId } from "./api.js";
import { changeKey } from "./changes.js";
import { confirm, dialog, input } from "./dialog.js";
import { duration, h, plural, show as fill } from "./dom.js";
import { hasHistory, openHistory, writeTime } from "./history.js";
import { findJsonError, indentJson, isJsonDocument, looksLikeJson } from "./json.js";
import { describeFailure, notify, track } from "./results.js";
import { linkTo, setOptions } from "./route.js";
import { MAX_PAGE_SIZE, PAGE, paced, PrefixTable } from "./table.js";
import { describeValue, quoted, readText, restoreLineEndings, toBase64, visible } from "./text.js";
import { liveTime, parseDuration, secondsLeft } from "./times.js";

const LONG = 160; // characters of a value in the table
const ELEMENTS_PAGE = 500;
const SEARCHED_KEYS = 200000; // that a search for a word loads, at first and with each request for more
const MAX_SEARCH_IDLE = 60000; // milliseconds between reloads of those keys, while the data changes
const SEPARATORS = { "/": "Folders by /", ":": "Folders by :", ".": "Folders by .", none: "No folders" };

const short = (value) => (value.length > LONG ? `${value.slice(0, LONG)}…` : value);
const toDuration = (text) => `${parseDuration(text).toFixed(3)}s`;

// A field for a duration. A number field would silently drop the unit of "5m".
function seconds({ min = 0.001, ...properties }) {
  const field = input({ title: "Seconds, or a duration such as 5m, 1h30m or 7d", ...properties });
  field.addEventListener("input", () => field.setCustomValidity(!field.value || parseDuration(field.value) >= min ? "" : `${field.title}.`));
  return field;
}

const NO_UNDO = "This applies to all nodes, and cannot be undone.";

// The fields of a put that end when an entry or a version ends.
const keepExpiry = (entry) => entry.expireTime && { expireTime: entry.expireTime, ttl: `${secondsLeft(entry).toFixed(3)}s` };

// A text area for a value, and the line below it that validates JSON. `read` returns the original unless it was edited.
function makeValueEditor(original) {
  const wasJson = isJsonDocument(original);
  const area = h("textarea", { spellcheck: "false", oninput: () => validate() });
  area.value = original;
  area.rows = Math.min(Math.max(area.value.split("\n", 100).length, original.length / 60, 6), innerHeight / 60); // leaves room for the buttons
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
    findNewError: () => (wasJson || (looksLikeJson(area.value) && !looksLikeJson(original))) && findJsonError(area.value),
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
    return h("a", { href: linkTo("keys", { q: prefix, folders: this.separator !== "/" && this.folders.value }), ...properties }, visible(name));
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

  // A folder has no history of its own, so its button shows all changes of its keys.
  historyButton(view) {
    const isFolder = () => view === "History" && this.separator && this.query.endsWith(this.separator);
    const onclick = () => (isFolder() ? this.showHistory(this.query, "Changes", { period: 0 }) : this.showHistory(this.query, view));
    return h("button", { type: "button", onclick }, view);
  }

  showHistory(key, view, { onRestored, ...options } = {}) {
    const restore = async (version, seen, signal) => {
      const put = () => (version.isDelete ? null : { value: version.value, ...(version.flags && { flags: version.flags }), ...keepExpiry(version) });
      const result = await this.changeKey(version.key, seen, "Restore anyway", put, signal, `Restored ${quoted(version.key)}.`);
      if (result) onRestored?.();
      return result;
    };
    return openHistory(key, restore, view, options);
  }

  async changeKey(key, seen, verb, change, signal, done, action) {
    const result = await this.write(changeKey(key, seen, verb, change, signal)).catch((error) => {
      if (signal.aborted && error !== signal.reason) notify(describeFailure(error), { isFailure: true }); // its dialog is gone
      throw error;
    });
    if (result) notify(done, { action });
    return result;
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
    const { key, value, dot, clock, nodeBound, writtenBy = dot?.origin.nodeId } = entry;
    if (entry.isFolder) return h("tr", {}, h("th", { scope: "row", colspan: 5 }, this.linkToFolder(key, key, { class: "folder" })));
    if (!dot) return h("tr", {}, h("th", { scope: "row", colspan: 5 }, h("button", { class: "link", onclick: () => this.openKey(key) }, visible(key))));
    const left = entry.expireTime && liveTime("left", entry.expireTime);
    const ends = [left, left && nodeBound && ", ", nodeBound && "with its node"];
    return h("tr", {}, this.opener(entry), h("td", { class: "value" }, h("span", { class: "clamped" }, short(describeValue(value))), entry.flags && h("small", {}, ` flags ${entry.flags}`)),
      h("td", {}, h("span", { class: "clamped writer", title: writtenBy }, writtenBy)), h("td", {}, writeTime(clock)), h("td", {}, ends));
  }

  async openKey(key) {
    try {
      const entry = await readEntry(key);
      if (entry) this.edit(entry);
      else notify(`${quoted(key)} was deleted, or it has expired.`, { isFailure: true });
    } catch (error) {
      notify(error.message, { isFailure: true });
    }
  }

  edit(entry) {
    const key = input({ value: entry ? visible(entry.key) : this.query, required: true, readonly: Boolean(entry) });
    const [isBytes, text] = [entry?.value.data !== undefined, readText(entry?.value)];
    const editor = makeValueEditor(text ?? entry.value.data);
    const value = editor.area;
    const readValue = () => {
      if (!isBytes) return { text: editor.read() };
      return { data: text === null ? editor.read().replace(/\s/g, "") : toBase64(editor.read()) };
    };
    const shownTtl = entry?.expireTime ? String(Math.ceil(secondsLeft(entry))) : "";
    const buildPut = (given, current) => {
      // A field that the user has not changed keeps the key's current state, which its writer may have renewed.
      const kept = entry && current;
      return {
        value: readValue(),
        ...(kept?.flags && { flags: kept.flags }),
        nodeBound: kept && given.nodeBound === Boolean(entry.nodeBound) ? kept.nodeBound : given.nodeBound,
        ...(kept && given.ttl === shownTtl ? keepExpiry(kept) : given.ttl && { ttl: toDuration(given.ttl) }),
      };
    };
    const save = async (given, signal) => {
      if (entry && !opened.isEdited()) return notify("Nothing was edited, so nothing was written.");
      const [name, error] = [entry?.key ?? given.key, editor.findNewError()];
      if (error && !(await confirm("The value is not valid JSON", "Save anyway", error))) return false;
      return this.changeKey(name, entry, "Overwrite", (current) => buildPut(given, current), signal, `Saved ${quoted(name)}.`);
    };
    const remove = async (_, signal) => {
      const canUndo = !entry.nodeBound && (await hasHistory(entry.key, signal)); // a restore could not bind it to its node
      const until = entry.expireTime ? ", until it would have expired" : "";
      const effect = canUndo ? `This applies to all nodes. You can restore the value from the key's history${until}.` : NO_UNDO;
      if (!(await confirm(`Delete the key ${quoted(entry.key)}?`, "Delete", effect))) return false;
      const wayBack = canUndo && h("button", { onclick: () => this.showHistory(entry.key, "History") }, "Restore…");
      return this.changeKey(entry.key, entry, "Delete anyway", () => null, signal, `Deleted ${quoted(entry.key)}.`, wayBack);
    };
    const showHistory = () => {
      const onRestored = () => {
        if (opened.isEdited()) return; // saving that edit asks first
        opened.close();
        history.onclose = () => this.openKey(entry.key);
      };
      const history = this.showHistory(entry.key, "History", { onRestored });
    };
    const label = isBytes ? `Value (bytes, as ${text === null ? "base64" : "text"})` : "Value";
    const binding = `Hide it while ${entry?.nodeBound ? `its node, ${entry.dot.origin.nodeId},` : "this node"} is down`;
    const opened = dialog(entry ? "Edit a key" : "New key", [
      { name: "key", label: "Key", input: key },
      { name: "value", label, input: value },
      { name: "ttl", label: `TTL in seconds, or like 5m${shownTtl && " (unchanged, it keeps the expiry time)"}`, input: seconds({ value: shownTtl, placeholder: "never" }) },
      { name: "nodeBound", label: binding, input: input({ type: "checkbox", checked: Boolean(entry?.nodeBound) }) },
    ], [{ name: "Save", work: save }, ...(entry ? [{ name: "Delete", work: remove }] : [])]);
    value.parentElement.after(editor.status);
    if (entry) value.form.querySelector(".danger").before(h("button", { type: "button", onclick: showHistory }, "History"));
    if (entry) value.setSelectionRange(0, 0); // otherwise a long value is scrolled to its end
    (entry ? value : key).focus();
  }
}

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
    return parseDuration(this.window.value) > 0 ? { window: toDuration(this.window.value), ago: Number(this.ago.value) } : null;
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

  change(method, request, done) {
    return this.write(track(call("Counter", method, request), `${done} ${quoted(request.key)}.`));
  }

  add(key, amount, keep = "") {
    const request = { key, amount: String(amount), requestId: requestId() };
    if (!this.selection) return this.change("Add", request, `Added ${amount} to`);
    return this.change("AddWindow", { ...request, window: this.selection.window, ...(keep && { keep: toDuration(keep) }) }, `Added ${amount} to`);
  }

  row(counter) {
    const { key, value = "0", isPast } = counter;
    const isReported = () => {};
    const step = (amount, name) => h("button", { "aria-label": `${name} ${visible(key)}`, onclick: () => this.add(key, amount).catch(isReported) }, amount > 0 ? "+1" : "−1");
    return h(
      "tr",
      {},
      isPast ? h("th", { scope: "row" }, visible(key)) : this.opener(counter),
      h("td", { class: "number" }, BigInt(value).toLocaleString("en")),
      h("td", { class: "steps" }, !isPast && [step(-1, "Subtract one from"), step(1, "Add one to")]),
    );
  }

  edit(counter) {
    const window = this.selection?.window;
    const key = input({ value: counter ? visible(counter.key) : this.query, required: true, readonly: Boolean(counter) });
    const amount = input({ value: 1, required: true, pattern: "-?[0-9]+", inputmode: "numeric" });
    const fields = [
      { name: "key", label: "Counter", input: key },
      { name: "amount", label: "Amount (negative to subtract)", input: amount },
    ];
    if (window) fields.push({ name: "keep", label: "Seconds to keep the window after its end", input: seconds({ min: 0, placeholder: "one window" }) });
    const actions = [{ name: "Add", work: (given) => this.add(counter?.key ?? given.key, given.amount, given.keep) }];
    // Counters have no conditional write, so the question shows the latest value.
    const confirmed = (verb, done) => async (_, signal) => {
      const [suffix, request] = [window ? "Window" : "", { key: counter.key, window }];
      const { value = "0" } = (await call("Counter", `Get${suffix}`, request, signal)).counter ?? {};
      const state = `Its value is now ${BigInt(value).toLocaleString("en")}.`;
      return (await confirm(`${verb} the counter ${quoted(counter.key)}?`, verb, state, NO_UNDO)) && this.change(verb + suffix, request, done);
    };
    if (counter) actions.push({ name: "Reset to 0", work: confirmed("Reset", "Reset") });
    if (counter && !window) actions.push({ name: "Delete", work: confirmed("Delete", "Deleted") });
    dialog(counter ? "Change a counter" : "New counter", fields, actions, window ? `Increments go to the current window of ${parseDuration(this.window.value)} s.` : "");
    (counter ? amount : key).select();
  }

  checkLimit() {
    const result = h("p", { role: "status" });
    const check = async ({ key, limit, window, amount, sliding }) => {
      const request = { key, limit, window: toDuration(window), amount, sliding, requestId: requestId() };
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
    const key = input({ value: set ? visible(set.key) : this.query, required: true, readonly: Boolean(set) });
    const element = input({ placeholder: "a new element" });
    const elements = h("ul", { class: "elements" });
    const more = h("button", { type: "button", hidden: true, onclick: () => opened.run(() => show(nextPage)) });
    let [nextPage, size] = ["", 0];
    const showRest = () => {
      more.hidden = !nextPage;
      more.textContent = `Show more (${elements.children.length.toLocaleString("en")} of ${size.toLocaleString("en")})`;
      return false; // the dialog stays open
    };
    const remove = async (value, item) => {
      const name = describeValue(value, visible);
      const whole = name.length > LONG && h("pre", {}, name);
      if (!(await confirm(`Remove “${short(name)}” from the set ${quoted(set.key)}?`, "Remove", whole, NO_UNDO))) return false;
      await this.write(track(call("Set", "Remove", { key: set.key, elements: [value] }), `Removed “${short(name)}”.`));
      item.remove();
      size -= 1;
      return showRest();
    };
    const listElement = (value) => {
      const name = describeValue(value, visible);
      const onclick = () => opened.run(() => remove(value, item));
      const item = h("li", {}, h("span", {}, name), h("button", { type: "button", "aria-label": `Remove ${short(name)}`, onclick }, "×"));
      return item;
    };
    const show = async (pageToken) => {
      const page = await call("Set", "Get", { key: set.key, pageSize: ELEMENTS_PAGE, pageToken });
      elements.append(...(page.elements ?? []).map(listElement));
      [nextPage, size] = [page.nextPageToken, Number(page.size ?? 0)];
      return showRest();
    };
    const add = ({ key, element, ttl, nodeBound }) => {
      const request = { key: set?.key ?? key, elements: [{ text: element }] };
      if (!ttl && !nodeBound) return call("Set", "Add", request);
      return call("Set", "AddEphemeral", { ...request, nodeBound, ...(ttl && { ttl: toDuration(ttl) }) });
    };
    const opened = dialog(set ? visible(set.key) : "New set", [
      { name: "key", label: "Set", input: key },
      { name: "element", label: "Element", input: element },
      { name: "ttl", label: "TTL in seconds, or like 5m", input: seconds({ placeholder: "never" }) },
      { name: "nodeBound", label: "Hide it while this node is down", input: input({ type: "checkbox" }) },
    ], [{ name: "Add", work: (given) => this.write(track(add(given), `Added ${quoted(given.element)}.`)) }]);
    if (set) {
      opened.insert(elements);
      opened.insert(h("p", {}, more));
      opened.run(() => show(""));
    }
    (set ? element : key).focus();
  }
}
