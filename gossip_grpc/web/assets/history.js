// The history of a key, and the writes that other nodes have displaced. Both merge the journals of all members, because
// a load balancer may have chosen this page's node.

import { call } from "./api.js";
import { confirm, input, open } from "./dialog.js";
import { h, plural, show } from "./dom.js";

const PAGE = 100;
const LONG = 2000; // characters of a value in the table

const localTime = (time) => new Date(time).toLocaleString("sv-SE");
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

function describeSources(sources) {
  const read = sources.filter((source) => !source.problem);
  const start = Math.max(...read.map((source) => Date.parse(source.startTime)));
  const names = read.length > 5 ? plural(read.length, "node") : read.map((source) => source.nodeId).join(", ");
  const warnings = sources.flatMap(({ nodeId, problem, gaps = [] }) => [
    ...(problem ? [`${nodeId} ${problem}.`] : []),
    ...gaps.map((gap) => `The journal of ${nodeId} may have a gap from ${localTime(gap.startTime)} to ${localTime(gap.endTime)}, because ${gap.cause}.`),
  ]);
  return [
    read.length > 0 && h("p", { class: "quiet" }, `From ${names}, recorded since ${localTime(start)}.`),
    warnings.map((warning) => h("p", { class: "warning" }, warning)),
  ];
}

// Opens the history of a key or, with `isDisplaced`, the displaced writes of a prefix. `write` passes on a restoring call.
export function openHistory(key, write, isDisplaced = false) {
  const search = input({ value: key, "aria-label": isDisplaced ? "Prefix" : "Key", placeholder: isDisplaced ? "all keys" : "a key, even a deleted one" });
  const [sources, rows] = [h("div"), h("tbody")];
  const trouble = h("p", { class: "trouble", role: "alert" });
  const more = h("button", { hidden: true }, "Show more");
  const columns = [isDisplaced && "Key", "Written at", "Node", "Client", "Value", "State", ""].filter((name) => name !== false);
  const table = h("table", { hidden: true }, h("thead", {}, h("tr", {}, columns.map((name) => h("th", { scope: "col" }, name)))), rows);
  const report = (work) => work.then(() => { trouble.textContent = ""; }, (error) => { trouble.textContent = error.message; });
  let latest = 0;

  const restore = async (version) => {
    const question = version.isDelete ? `Delete the key “${version.key}” again?` : `Restore this value of “${version.key}”?`;
    const details = [!version.isDelete && h("pre", {}, content(version)), "This applies to all nodes. The current value enters the history."];
    if (!(await confirm(question, "Restore", ...details))) return;
    const written = call("KeyValue", version.isDelete ? "Delete" : "Put", { key: version.key, value: version.value });
    await write(written);
    await load("", (await written).session);
  };

  const row = (version) => {
    const { credential, name, host } = version.author ?? {};
    const isCurrent = version.state === "VERSION_STATE_CURRENT";
    return h("tr", {},
      isDisplaced && h("th", { scope: "row" }, h("button", { class: "link", onclick: () => openHistory(version.key, write) }, version.key)),
      h("td", { class: "whole" }, writeTime(version.clock)),
      h("td", { class: "whole" }, version.dot.origin.nodeId),
      h("td", { class: "whole" }, credential || name || host || "", h("small", {}, [credential && name, (credential || name) && host].filter(Boolean).join(", "))),
      h("td", { class: version.isDelete ? "value quiet" : "value" }, h("span", { class: "clamped", title: content(version).slice(0, LONG) }, content(version).slice(0, LONG))),
      h("td", { class: isCurrent ? null : "quiet" }, ending(version)),
      h("td", {}, !isCurrent && h("button", { onclick: () => report(restore(version)) }, "Restore")));
  };

  async function load(pageToken, session) {
    const turn = ++latest;
    const request = { allNodes: true, pageSize: PAGE, pageToken, session, ...(isDisplaced ? { prefix: key, withValues: true } : { key }) };
    more.hidden = true;
    const page = await call("History", isDisplaced ? "ListDisplaced" : "Get", request);
    if (turn !== latest) return;
    if (!pageToken) rows.replaceChildren();
    rows.append(...(page.versions ?? []).map(row));
    table.hidden = !rows.children.length;
    show(sources, table.hidden && h("p", {}, isDisplaced ? "No write was displaced." : "This key has no history."), describeSources(page.sources));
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
  const title = isDisplaced ? "Displaced writes" : "History";
  const element = open(h("dialog", { class: "history", "aria-label": title },
    h("h2", {}, title),
    isDisplaced && h("p", { class: "quiet" }, "Writes that another node has replaced: in a partition, or deliberately."),
    h("form", { class: "bar", onsubmit }, search, h("button", {}, "Show")),
    trouble,
    h("div", { class: "scroll" }, table),
    sources,
    h("p", { class: "actions" }, more, h("button", { onclick: () => element.close() }, "Close"))));
  if (key || isDisplaced) report(load(""));
}
