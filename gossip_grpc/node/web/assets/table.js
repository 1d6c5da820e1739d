// Tables with a search and a total, which refresh when the node's data changes.

import { hasToken } from "./api.js";
import { input } from "./dialog.js";
import { h, labelCells, plural, reconcile } from "./dom.js";
import { readRoute, savePosition, setOptions } from "./route.js";
import { quoted, visible } from "./text.js";

export const PAGE = 100;
export const MAX_PAGE_SIZE = 10000;
const COUNTED_PAGE_SIZE = 1000;
const MAX_COUNTED_PAGES = 10;
const IDLE_RATIO = 20;
const MAX_IDLE = 15000; // milliseconds
const RETRY_DELAY = 200; // milliseconds, which count as work and so lengthen the pause

// Makes a function that requests `work`. Requests are merged, and each run is followed by a pause in proportion to its
// duration, so that a costly listing takes a small share of the node's time however often the data changes.
export function paced(work, maxIdle = MAX_IDLE) {
  let isRequested = false;
  let isBusy = false;
  return async () => {
    isRequested = true;
    if (isBusy) return;
    isBusy = true;
    while (isRequested) {
      isRequested = false;
      const begun = performance.now();
      await work().catch(async (error) => {
        if (error.code) return; // the page's poll reports a node that rejects calls, and the next change retries
        isRequested = true; // the network has failed, and no change may follow
        await new Promise((resolve) => setTimeout(resolve, RETRY_DELAY));
      });
      await new Promise((resolve) => setTimeout(resolve, Math.min(IDLE_RATIO * (performance.now() - begun), maxIdle)));
    }
    isBusy = false;
  };
}

export const contains = (query, ...texts) => texts.some((text) => text?.toLowerCase().includes(query.trim().toLowerCase()));

// A subclass has `read`, which returns the items to show, their summary and whether there are more, and `row`.
export class Table {
  constructor(noun, columns, searchLabel) {
    this.noun = noun;
    this.columns = columns;
    this.empty = `There are no ${noun}s yet.`;
    this.options = readRoute().options;
    this.query = this.options.q ?? "";
    this.size = history.state?.size ?? PAGE;
    this.search = input({
      type: "search", class: "search", value: this.query, placeholder: `${searchLabel}…  ( / )`, "aria-label": searchLabel,
      oninput: () => { this.query = this.search.value; setOptions({ q: this.query }); this.reset(); },
    });
    this.body = h("tbody");
    this.summary = h("p", { class: "summary" });
    this.note = h("p", { class: "notice" }, "Loading…");
    this.more = h("button", { hidden: true, onclick: () => { this.size += 5 * PAGE; this.refresh(); } }, "Show more");
    this.element = h(
      "section",
      { class: `data ${noun}s` },
      h("div", { class: "bar" }, this.search, this.edit && h("button", { class: "primary", onclick: () => this.edit() }, `New ${noun}`)),
      this.summary,
      h("div", { class: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, columns.map((column) => h("th", { scope: "col" }, column)))), this.body)),
      this.note,
      this.more,
    );
  }

  // Starts from the first page, after the user has selected other rows.
  reset() {
    this.size = PAGE;
    this.refresh();
  }

  // Reloads the rows. Calls that arrive during a reload are merged into one more reload.
  async refresh() {
    if (this.reading) {
      this.again = true;
      return;
    }
    this.reading = true;
    try {
      const { items, summary, hasMore } = await this.read();
      reconcile(this.body, items, (item) => item.key, (item) => labelCells(this.row(item), this.columns));
      this.more.hidden = !hasMore;
      if (this.element.isConnected && this.size !== (history.state?.size ?? PAGE)) savePosition({ size: this.size });
      this.summary.textContent = items.length ? summary : "";
      this.note.textContent = items.length ? "" : this.describeEmpty(summary);
    } catch (error) {
      if (["unauthenticated", "permission_denied"].includes(error.code)) this.clear();
      this.note.textContent = error.code === "unauthenticated" ? "" : error.message; // the page asks for a token
    } finally {
      this.reading = false;
    }
    if (this.again) {
      this.again = false;
      await this.refresh();
    }
  }

  clear() {
    this.body.replaceChildren();
    this.summary.textContent = "";
    this.more.hidden = true;
  }

  describeEmpty() {
    if (this.query) return `No ${this.noun} ${this.relation ?? "matches"} ${quoted(this.query)}.`;
    return hasToken() ? `${this.empty} Your token shows only the ${this.noun}s that it may read.` : this.empty;
  }

  // The result of `read` for items that are all in the browser.
  firstRows(items, summary) {
    return { items: items.slice(0, this.size), summary, hasMore: items.length > this.size };
  }
}

// The keys with a prefix, which the node lists a page at a time. A subclass has `list` instead of `read`.
export class PrefixTable extends Table {
  constructor(noun, columns) {
    super(noun, columns, `${noun[0].toUpperCase()}${noun.slice(1)}s that begin with`);
    this.relation = "begins with";
    this.forgetTotal();
  }

  reset() {
    this.forgetTotal();
    super.reset();
  }

  // Refreshes after the user's own write, whose effect on the total must show at once.
  async write(pending) {
    const result = await pending;
    this.forgetTotal();
    this.refresh();
    return result;
  }

  // The API has no count, so the total needs a listing of its own.
  forgetTotal() {
    this.total = null;
    const isCurrent = () => this.recount === recount && this.element.isConnected && !document.hidden;
    const recount = paced(async () => {
      const { items, hasMore } = await this.readPages(Infinity, COUNTED_PAGE_SIZE, MAX_COUNTED_PAGES, isCurrent, this.countOptions);
      if (!isCurrent()) return;
      this.total = { count: items.length, text: this.formatCount(items), hasMore };
      if (!this.more.hidden && this.shown) this.summary.textContent = this.describe(this.shown);
    });
    this.recount = recount;
  }

  formatCount(items) {
    return plural(items.length, this.noun);
  }

  describe(shown) {
    if (!(this.total?.count > shown.length)) return `The first ${this.formatCount(shown)}`;
    return `${shown.length.toLocaleString("en")} of ${this.total.hasMore ? "more than " : ""}${this.total.text}`;
  }

  async read() {
    const { items, hasMore } = await this.readPages(this.size, MAX_PAGE_SIZE, this.maxPages ?? Infinity);
    this.shown = items;
    if (hasMore) this.recount();
    return { items, hasMore, summary: hasMore ? this.describe(items) : this.formatCount(items) };
  }

  // Reads up to `size` items. A page may hold fewer than requested, because the node also limits its bytes.
  async readPages(size, pageSize, maxPages, isWanted = () => true, options = {}) {
    const items = [];
    const prefix = this.query;
    let pageToken = "";
    for (let pages = 0; pages < maxPages && items.length < size && isWanted(); pages += 1) {
      const page = await this.list({ prefix, pageSize: Math.min(size - items.length, pageSize), pageToken, ...options });
      items.push(...page.items);
      pageToken = page.next;
      if (!pageToken) break;
    }
    return { items, hasMore: Boolean(pageToken) };
  }

  opener(item) {
    return h("th", { scope: "row" }, h("button", { class: "link", onclick: () => this.edit(item) }, visible(item.key)));
  }
}
