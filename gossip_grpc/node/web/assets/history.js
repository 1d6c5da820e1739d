// The history of a key, the changes under a prefix, and the writes that other nodes have displaced. All merge the journals
// of all members, because a load balancer may have chosen this page's node.

import { call, nodeTime } from "./api.js";
import { confirm, input, open } from "./dialog.js";
import { h, plural, show } from "./dom.js";

const PAGE = 100;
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

function content({ value, isDelete }) {
  if (isDelete) return "(deleted)";
  return value.data === undefined ? value.text : `${plural(atob(value.data).length, "byte")}: ${value.data}`;
}

function ending({ state, isDelete, replacedBy }) {
  const word = state.replace("VERSION_STATE_", "").toLowerCase();
  if (isDelete && word === "expired") return "";
  return replacedBy ? `${word} at ${replacedBy.origin.nodeId}` : word;
}

function describeSources(sources, sinceTime) {
  const read = sources.filter((source) => !source.problem);
  const start = Math.max(...read.map((source) => Date.parse(source.startTime)));
  const names = read.length > 5 ? plural(read.length, "node") : read.map((source) => source.nodeId).join(", ");
  const warnings = sources.flatMap(({ nodeId, problem, gaps = [] }) => [
    ...(problem ? [`${nodeId} ${problem}.`] : []),
    ...gaps.map((gap) => `The journal of ${nodeId} may have a gap from ${localTime(gap.startTime)} to ${localTime(gap.endTime)}, because ${gap.cause}.`),
  ]);
  const reachesBack = (source) => source.startsWithData || Date.parse(source.startTime) <= Date.parse(sinceTime);
  if (sinceTime && read.length && !read.some(reachesBack)) warnings.push("The history lacks the start of this period.");
  return [
    read.length > 0 && h("p", { class: "quiet" }, `From ${names}, recorded since ${localTime(start)}.`),
    warnings.map((warning) => h("p", { class: "warning" }, warning)),
  ];
}

function explainHistoryOff(key) {
  const folder = key.slice(0, key.indexOf("/") + 1);
  const prefix = /^[\w./-]+$/.test(folder) ? folder : "*";
  return [
    h("p", {}, h("strong", {}, key ? `The history is off for “${key}”.` : "The history is off."),
      " With a history, nodes keep replaced and deleted values, so that you can restore them. To turn it on, restart the nodes with this flag:"),
    h("pre", {}, `--history-prefixes '${prefix}'`),
    h("p", {}, "Or add this line at the top of their configuration file:"),
    h("pre", {}, `history_prefixes = ["${prefix}"]`),
    h("p", { class: "quiet" }, "Name each prefix to record, or * for all keys. Values that were replaced before then cannot be restored."),
  ];
}

// Opens one of VIEWS. Except in the history of one key, `key` is a prefix. `write` passes on a restoring call.
export function openHistory(key, write, title = "History") {
  const view = VIEWS[title];
  const isListing = title !== "History";
  const period = h("select", { "aria-label": "Period", onchange: () => period.form.requestSubmit() },
    Object.entries(PERIODS).map(([name, seconds]) => h("option", { value: seconds, selected: seconds === (view.period ?? 0) }, name)));
  let sinceTime; // fixed while the pages of a listing are read
  const search = input({ value: key, "aria-label": isListing ? "Prefix" : "Key", placeholder: isListing ? "all keys" : "a key, even a deleted one" });
  const [sources, rows] = [h("div"), h("tbody")];
  const trouble = h("p", { class: "trouble", role: "alert" });
  const more = h("button", { hidden: true }, "Show more");
  const columns = [isListing && "Key", "Written at", "Node", "Client", "Value", "State", ""].filter((name) => name !== false);
  const table = h("table", { hidden: true }, h("thead", {}, h("tr", {}, columns.map((name) => h("th", { scope: "col" }, name)))), rows);
  const report = (work) => work.then(() => { trouble.textContent = ""; }, (error) => { trouble.textContent = error.message; });
  let latest = 0;

  const restore = async (version) => {
    const question = version.isDelete ? `Delete the key “${version.key}” again?` : `Restore this value of “${version.key}”?`;
    const details = [!version.isDelete && h("pre", {}, content(version)), "This applies to all nodes. The current value enters the history."];
    if (version.expireTime) details.push("This version had a TTL. The restored value has none, and never expires.");
    if (version.nodeBound) details.push("This version was bound to a node. The restored value is not.");
    if (!(await confirm(question, "Restore", ...details))) return;
    const written = call("KeyValue", version.isDelete ? "Delete" : "Put", { key: version.key, value: version.value });
    await write(written);
    await load("", (await written).session);
  };

  const row = (version) => {
    const { credential, name, host } = version.author ?? {};
    const isCurrent = version.state === "VERSION_STATE_CURRENT";
    return h("tr", {},
      isListing && h("th", { scope: "row" }, h("button", { class: "link", title: version.key, onclick: () => openHistory(version.key, write) }, version.key)),
      h("td", { class: "whole" }, writeTime(version.clock)),
      h("td", { class: "whole" }, version.dot.origin.nodeId),
      h("td", { class: "whole" }, credential || name || host || "", h("small", {}, [credential && name, (credential || name) && host].filter(Boolean).join(", "))),
      h("td", { class: version.isDelete ? "value quiet" : "value" }, h("span", { class: "clamped", title: content(version).slice(0, LONG) }, content(version).slice(0, LONG))),
      h("td", { class: isCurrent ? null : "quiet" }, ending(version)),
      h("td", {}, !isCurrent && h("button", { onclick: () => report(restore(version)) }, "Restore")));
  };

  async function load(pageToken, session) {
    const turn = ++latest;
    if (!pageToken) sinceTime = Number(period.value) ? new Date(nodeTime() - period.value * 1000).toISOString() : undefined;
    const request = { allNodes: true, pageSize: PAGE, pageToken, session, ...(isListing ? { prefix: key, withValues: true, sinceTime } : { key }) };
    more.hidden = true;
    const page = await call("History", view.method, request).catch((error) => {
      if (error.reason !== "NO_HISTORY") throw error;
    });
    if (turn !== latest) return;
    if (!page) {
      show(sources, explainHistoryOff(key));
      return;
    }
    if (!pageToken) rows.replaceChildren();
    rows.append(...(page.versions ?? []).map(row));
    table.hidden = !rows.children.length;
    show(sources, table.hidden && h("p", {}, view.empty), describeSources(page.sources, sinceTime));
    more.hidden = !page.nextPageToken;
    more.onclick = () => report(load(page.nextPageToken));
  }

  const onsubmit = (event) => {
    event.preventDefault();
    key = search.value;
    table.hidden = true;
    sources.replaceChildren();
    report(load(""));
  };
  const element = open(h("dialog", { class: "history", "aria-label": title },
    h("h2", {}, title),
    isListing && h("p", { class: "quiet" }, view.about.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part))),
    h("form", { class: "bar", onsubmit }, search, isListing && period, h("button", {}, "Show")),
    trouble,
    h("div", { class: "scroll" }, table),
    sources,
    h("p", { class: "actions" }, more, h("button", { onclick: () => element.close() }, "Close"))));
  if (key || isListing) report(load(""));
  else { // without a key there is nothing to load, but the user should not type one in vain
    call("History", "ListDisplaced", { allNodes: true, pageSize: 1 }).catch(({ reason }) => {
      if (reason === "NO_HISTORY" && !latest) show(sources, explainHistoryOff(""));
    });
  }
}
