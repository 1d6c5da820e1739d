// The history of a key, the changes under a prefix, and the writes that other nodes have displaced. All merge the journals
// of all members, because a load balancer may have chosen this page's node.

import { call, hasToken, nodeTime, readEntry } from "./api.js";
import { describeCurrent } from "./changes.js";
import { confirm, input, open } from "./dialog.js";
import { h, labelCells, plural, show } from "./dom.js";
import { describeFailure } from "./results.js";
import { describeValue, quoted, visible } from "./text.js";

const PAGE = 100;
const MAX_NAMED_PREFIXES = 10; // that a node lists
const MAX_FILTERED_PAGES = 20; // that one click reads to find a delete
const LONG = 2000; // characters of a value in the table

const VIEWS = {
  History: { method: "Get", empty: "This key has no history." },
  Changes: {
    method: "ListChanges",
    about: "Keys that were written or deleted. To restore all deleted keys of a prefix, run `gossip-grpc kv restore --prefix`.",
    empty: "No key has changed in this period.",
    period: 3600,
  },
  "Displaced writes": {
    method: "ListDisplaced",
    about: "Writes that another node has replaced: in a partition, or deliberately.",
    empty: "No write was displaced.",
  },
};
const PERIODS = { "Last 10 minutes": 600, "Last hour": 3600, "Last day": 86400, "Last week": 604800, "All time": 0 };

// With its offset, so that it can be pasted into a command that runs in another time zone.
function localTime(time) {
  const date = new Date(time);
  const west = date.getTimezoneOffset();
  const offset = west ? (west > 0 ? "-" : "+") + new Date(Math.abs(west) * 60000).toISOString().slice(11, 16) : "Z";
  return date.toLocaleString("sv-SE") + offset;
}

// A hybrid clock is Unix time in microseconds. A smaller clock only counts writes.
export const writeTime = (clock) => (clock >= 1e15 && clock < 2 ** 53 ? localTime(clock / 1000) : "");

const content = ({ value, isDelete }) => (isDelete ? "(deleted)" : describeValue(value));
const listPrefixes = (sources = []) => [...new Set(sources.flatMap(({ prefixes = [] }) => prefixes))];

function ending({ state, isDelete, replacedBy }) {
  const word = state.replace("VERSION_STATE_", "").toLowerCase();
  if (isDelete && word === "expired") return "";
  return replacedBy ? `${word} at ${replacedBy.origin.nodeId}` : word;
}

function describeSources(sources, sinceTime, prefix) {
  const read = sources.filter((source) => !source.problem);
  const start = Math.max(...read.map((source) => Date.parse(source.startTime)));
  const names = read.length > 5 ? plural(read.length, "node") : read.map((source) => source.nodeId).join(", ");
  const warnings = sources.flatMap(({ nodeId, problem, gaps = [] }) => [
    ...(problem ? [`${nodeId} ${problem}.`] : []),
    ...gaps.map((gap) => `The journal of ${nodeId} may have a gap from ${localTime(gap.startTime)} to ${localTime(gap.endTime)}, because ${gap.cause}.`),
  ]);
  const reachesBack = (source) => source.startsWithData || Date.parse(source.startTime) <= Date.parse(sinceTime);
  if (sinceTime && read.length && !read.some(reachesBack)) warnings.push("The history lacks the start of this period.");
  const kept = listPrefixes(sources);
  if (kept.length && !kept.includes(prefix)) {
    warnings.push(`This omits all keys except those under ${kept.map(quoted).join(", ")}${kept.length < MAX_NAMED_PREFIXES ? "" : " and perhaps further prefixes"}.`);
  }
  return [
    read.length > 0 && h("p", { class: "quiet" }, `From ${names}, recorded since ${localTime(start)}.`),
    warnings.map((warning) => h("p", { class: "warning" }, warning)),
  ];
}

const unlessOff = (error) => {
  if (error.reason !== "NO_HISTORY") throw error;
};

export async function hasHistory(key, signal) {
  return Boolean(await call("History", "Get", { key, allNodes: true, pageSize: 1 }, signal).catch(unlessOff));
}

// The prefixes that have a history, as far as the token may read them.
async function findKeptPrefixes() {
  return listPrefixes((await call("History", "ListDisplaced", { allNodes: true, pageSize: 1 }).catch(unlessOff))?.sources);
}

// A flag replaces the whole list, so one is shown only if it is known to drop no prefix.
function explainHistoryOff(key, kept) {
  const folder = key.slice(0, key.indexOf("/") + 1);
  const isPlain = (prefix) => /^[\w./:-]+$/.test(prefix);
  const prefix = isPlain(folder) ? folder : "*";
  const isWholeList = !hasToken() && kept.length < MAX_NAMED_PREFIXES && kept.every(isPlain);
  return [
    h("p", {}, h("strong", {}, key ? `The history is off for ${quoted(key)}.` : "The history is off."),
      " With a history, nodes keep replaced and deleted values, so that you can restore them."),
    h("p", {}, "To turn it on, add ", h("code", {}, prefix), " to the setting ", h("code", {}, "history_prefixes"),
      ", keep the prefixes that it already has, and restart the nodes.", isWholeList && " As a flag, that is:"),
    isWholeList && h("pre", {}, `--history-prefixes '${[...kept, prefix].join(",")}'`),
    h("p", { class: "quiet" }, "* stands for all keys. Values that were replaced before then cannot be restored."),
  ];
}

// Opens one of VIEWS, and returns its element. Except in the history of one key, `key` is a prefix. `write` restores a
// version, given the current one that was shown, and returns the node's response, or false if the user has cancelled.
export function openHistory(key, write, title = "History", options = {}) {
  const view = VIEWS[title];
  const isListing = title !== "History";
  const period = h("select", { "aria-label": "Period", onchange: () => period.form.requestSubmit() },
    Object.entries(PERIODS).map(([name, seconds]) => h("option", { value: seconds, selected: seconds === (options.period ?? view.period ?? 0) }, name)));
  const onlyDeletes = h("input", { type: "checkbox", onchange: () => period.form.requestSubmit() });
  const current = new Map(); // the current versions among the rows
  const closed = new AbortController();
  let sinceTime; // fixed while the pages of a listing are read
  const search = input({ value: key, "aria-label": isListing ? "Prefix" : "Key", placeholder: isListing ? "all keys" : "a key, even a deleted one" });
  const [sources, rows] = [h("div"), h("tbody")];
  const trouble = h("p", { class: "trouble", role: "alert" });
  const more = h("button", { hidden: true }, "Show more");
  const columns = [isListing && "Key", "Written at", "Node", "Client", "Value", "State", ""].filter((name) => name !== false);
  const table = h("table", { hidden: true }, h("thead", {}, h("tr", {}, columns.map((name) => h("th", { scope: "col" }, name)))), rows);
  const report = (work) => work.then(() => { trouble.textContent = ""; }, (error) => { trouble.textContent = error.code ? describeFailure(error) : error.message; });
  let [latest, searched] = [0, search.value];

  const restore = async (version) => {
    if (version.nodeBound || Date.parse(version.expireTime) <= nodeTime()) {
      const state = version.nodeBound ? "was bound to its node" : "has expired";
      throw new Error(`This version ${state}, and would become permanent. Copy its value into a new key instead.`);
    }
    const question = version.isDelete ? `Delete the key ${quoted(version.key)} again?` : `Restore this value of ${quoted(version.key)}?`;
    const details = [!version.isDelete && h("pre", {}, content(version)), "This applies to all nodes. The current value enters the history."];
    if (version.expireTime) details.push(`It expires at ${localTime(version.expireTime)}, like this version.`);
    // A listing may lack the key's current value, which the question must then show.
    const isShown = !isListing || current.has(version.key);
    const seen = isShown ? current.get(version.key) : await readEntry(version.key, closed.signal);
    if (seen && !isShown) details.push(...describeCurrent(seen));
    if (!(await confirm(question, "Restore", ...details))) return;
    const written = await write(version, seen, closed.signal).catch((error) => {
      throw new Error(describeFailure(error));
    });
    await load("", written.session);
  };

  const row = (version) => {
    const { credential, name, host } = version.author ?? {};
    const isCurrent = version.state === "VERSION_STATE_CURRENT";
    return labelCells(h("tr", {},
      isListing && h("th", { scope: "row" }, h("button", { class: "link", title: version.key, onclick: () => openHistory(version.key, write) }, visible(version.key))),
      h("td", { class: "whole" }, writeTime(version.clock)),
      h("td", { class: "whole" }, version.writtenBy ?? version.dot.origin.nodeId),
      h("td", { class: "whole" }, credential || name || host || "", h("small", {}, [credential && name, (credential || name) && host].filter(Boolean).join(", "))),
      h("td", { class: version.isDelete ? "value quiet" : "value" }, h("span", { class: "clamped", title: content(version).slice(0, LONG) }, content(version).slice(0, LONG))),
      h("td", { class: isCurrent ? null : "quiet" }, ending(version)),
      h("td", {}, !isCurrent && h("button", { onclick: () => report(restore(version)) }, "Restore"))), columns);
  };

  function describeEmpty() {
    if (isListing) return onlyDeletes.checked ? "No key was deleted in this period." : view.empty;
    const onclick = () => openHistory(key, write, "Changes", { period: 0 });
    return [view.empty, " ", h("button", { class: "link", onclick }, `Show the changes of the keys that begin with ${quoted(key)}`)];
  }

  async function load(pageToken, session, pagesLeft = MAX_FILTERED_PAGES) {
    const turn = ++latest;
    if (!pageToken) sinceTime = Number(period.value) ? new Date(nodeTime() - period.value * 1000).toISOString() : undefined;
    const request = { allNodes: true, pageSize: PAGE, pageToken, session, ...(isListing ? { prefix: key, withValues: true, sinceTime } : { key }) };
    more.hidden = true;
    const page = await call("History", view.method, request).catch(unlessOff);
    const kept = page ? [] : await findKeptPrefixes();
    if (turn !== latest) return;
    if (!page) {
      show(sources, explainHistoryOff(key, kept));
      return;
    }
    if (!pageToken) {
      rows.replaceChildren();
      current.clear();
    }
    const versions = (page.versions ?? []).filter(({ state }) => !onlyDeletes.checked || state === "VERSION_STATE_DELETED");
    if (!versions.length && page.nextPageToken && pagesLeft) return load(page.nextPageToken, session, pagesLeft - 1);
    for (const version of versions) if (version.state === "VERSION_STATE_CURRENT" && !version.isDelete) current.set(version.key, version);
    rows.append(...versions.map(row));
    table.hidden = !rows.children.length;
    show(sources, table.hidden && !page.nextPageToken && h("p", {}, describeEmpty()), describeSources(page.sources, sinceTime, key));
    more.hidden = !page.nextPageToken;
    more.onclick = () => report(load(page.nextPageToken));
  }

  const onsubmit = (event) => {
    event.preventDefault();
    if (search.value !== searched) key = searched = search.value; // the field has dropped a key's newlines
    table.hidden = true;
    sources.replaceChildren();
    report(load(""));
  };
  const element = open(h("dialog", { class: "history", "aria-label": title, onclose: () => closed.abort() },
    h("h2", {}, title),
    isListing && h("p", { class: "quiet" }, view.about.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part))),
    h("form", { class: "bar", onsubmit }, search, isListing && period, title === "Changes" && h("label", {}, onlyDeletes, " Only deletes"), h("button", {}, "Show")),
    trouble,
    h("div", { class: "scroll" }, table),
    sources,
    h("p", { class: "actions" }, more, h("button", { onclick: () => element.close() }, "Close"))));
  if (key || isListing) report(load(""));
  else { // without a key there is nothing to load, but the user should not type one in vain
    call("History", "ListDisplaced", { allNodes: true, pageSize: 1 }).catch(({ reason }) => {
      if (reason === "NO_HISTORY" && !latest) show(sources, explainHistoryOff("", []));
    });
  }
  return element;
}
