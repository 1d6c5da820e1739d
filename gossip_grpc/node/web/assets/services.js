// The overview of services, and the instances of one service. Programs register themselves, so an operator only starts and ends maintenance.

import { call } from "./api.js";
import { confirm, dialog, input, open } from "./dialog.js";
import { compareNames, h, labelCells, plural, reconcile } from "./dom.js";
import { track } from "./results.js";
import { linkTo } from "./route.js";
import { contains, PAGE, paced, Table } from "./table.js";
import { liveTime } from "./times.js";

const PAGE_SIZE = 1000;
const MAX_PAGES = 50;
const RELIST_INTERVAL = 3000; // milliseconds
const STATES = ["unhealthy", "critical", "pending", "unreachable", "warning", "maintenance", "draining", "healthy", "passing"]; // in the order of the rows
const TONES = { healthy: "alive", passing: "alive", unhealthy: "dead", critical: "dead", unreachable: "suspect", warning: "suspect", pending: "suspect" };
const COUNTED = { unhealthy: "unhealthy", unreachable: "unreachable", warning: "with a warning", maintenance: "in maintenance", draining: "draining" };

const count = (instances, wanted) => instances.filter(({ state }) => state === wanted).length;
const byState = (a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state) || compareNames(a.key, b.key);
const listPairs = (metadata = {}) => Object.entries(metadata).map((pair) => pair.join("=")).sort();
const stateOf = ({ health, hasWarning }) => (hasWarning ? "warning" : health.replace("INSTANCE_HEALTH_", "").toLowerCase());
const statusOf = ({ status = "pending" }) => status.replace("CHECK_STATUS_", "").toLowerCase();
const badge = (state) => h("span", { class: `badge ${TONES[state] ?? "left"}` }, state);

// A state matches only from its start, or "healthy" would also find the unhealthy instances.
const hasState = (query, ...states) => states.some((state) => state && state.startsWith(query.trim().toLowerCase()));
const matches = (query, { service, endpoint, state, hasWarning, isExternal, nodeId, zone, id, tags = [], metadata }) =>
  hasState(query, state, hasWarning && "healthy", isExternal && "external") || contains(query, service, endpoint, nodeId, zone, id, ...tags, ...listPairs(metadata));

export const describeMaintenance = ({ reason, nodeId, startTime }) => [`${reason} (${nodeId ? `node ${nodeId}, ` : ""}`, liveTime("age", startTime), ")"];
const describeCause = ({ cause, maintenance }) => (maintenance ? describeMaintenance(maintenance) : cause);

const describeCounts = (instances, ...states) => states.filter((state) => count(instances, state)).map((state) => `${count(instances, state).toLocaleString("en")} ${COUNTED[state]}`);
const describeHealth = (instances) => [plural(instances.length, "instance"), ...describeCounts(instances, ...Object.keys(COUNTED))].join(", ");

async function readPages(method, field, request = {}) {
  const found = [];
  let pageToken = "";
  for (let pages = 0; pages < MAX_PAGES; pages += 1) {
    const page = await call("Discovery", method, { pageSize: PAGE_SIZE, pageToken, ...request });
    found.push(...(page[field] ?? []));
    pageToken = page.nextPageToken;
    if (!pageToken) break;
  }
  return { found, hasMore: Boolean(pageToken) };
}

function readInstance(instance) {
  const { service, address, port, nodeId } = instance;
  const endpoint = `${address.includes(":") ? `[${address}]` : address}${port ? `:${port}` : ""}`;
  return { ...instance, name: service.toLowerCase(), endpoint, key: `${endpoint} ${nodeId}`, state: stateOf(instance) };
}

// All instances. The header reports unhealthy ones in every view, so the views share one listing.
export class Catalog {
  constructor(onChange) {
    this.onChange = onChange;
    this.maintainedNodes = new Map();
    this.refresh = paced(async () => document.hidden || this.load());
  }

  get unhealthy() {
    return count(this.instances ?? [], "unhealthy");
  }

  load() {
    this.loading ??= this.readAll().finally(() => { this.loading = null; });
    return this.loading;
  }

  async readAll() {
    const { found, hasMore } = await readPages("List", "instances", { includeUnreachable: true, includeRegistrations: true });
    const [maintenances, checks] = await Promise.all([readPages("ListMaintenance", "maintenances"), readPages("ListMachineChecks", "checks")]);
    this.instances = found.map(readInstance);
    this.maintainedNodes = new Map(maintenances.found.filter(({ nodeId }) => nodeId).map((one) => [one.nodeId, one]));
    this.machineChecks = checks.found.map(({ nodeId, check }) => ({ ...check, nodeId, key: `${nodeId} ${check.id}`, state: statusOf(check) }));
    this.caveat = hasMore ? ". Further instances are not shown" : "";
    // A permanent registration fails when the grace period of its node ends, which changes no data that the page polls.
    clearTimeout(this.timer);
    if (found.some(({ registrations = [] }) => registrations.some((one) => one.isPermanent && !one.isExternal))) this.timer = setTimeout(this.refresh, RELIST_INTERVAL);
    this.onChange();
  }
}

// The checks of machines, below the services. It shows only while there are any.
class MachineChecks {
  static COLUMNS = ["Node", "Check", "Status", "Output"];
  body = h("tbody");
  summary = h("p", { class: "summary" });
  element = h(
    "section",
    { class: "machines", hidden: true },
    h("h2", {}, "Checks of machines"),
    this.summary,
    h("div", { class: "scroll" }, h("table", {}, h("thead", {}, h("tr", {}, MachineChecks.COLUMNS.map((column) => h("th", { scope: "col" }, column)))), this.body)),
  );

  show(checks) {
    this.element.hidden = checks.length === 0;
    this.summary.textContent = `${checks.length > PAGE ? `${PAGE} of ` : ""}${plural(checks.length, "check")}. Each applies to all permanent registrations of its node.`;
    reconcile(this.body, checks.toSorted(byState).slice(0, PAGE), ({ key }) => key, ({ nodeId, id, name, state, output, notes }) => labelCells(
      h("tr", {}, h("th", { scope: "row" }, nodeId), h("td", { class: "long" }, name || id), h("td", {}, badge(state)), h("td", { class: "long" }, output || notes)),
      MachineChecks.COLUMNS,
    ));
  }
}

export class Services extends Table {
  constructor(catalog) {
    super("service", ["Service", "Health", "Problem", "Tags"], "Search by service, health, address, node, zone or tag");
    this.catalog = catalog;
    this.machines = new MachineChecks();
    this.element.append(this.machines.element);
  }

  clear() {
    super.clear();
    this.machines.show([]);
  }

  async read() {
    if (!this.catalog.instances) await this.catalog.load();
    const services = [...Map.groupBy(this.catalog.instances, ({ name }) => name)]
      .filter(([, instances]) => instances.some((instance) => matches(this.query, instance)));
    const items = services.map(([key, instances]) => {
      const failing = instances.filter(({ state }) => state !== "healthy" && state !== "draining").sort(byState);
      return {
        key,
        service: instances[0].service,
        total: instances.length,
        healthy: count(instances, "healthy") + count(instances, "warning"),
        failed: count(instances, "unhealthy") + count(instances, "unreachable"),
        warnings: count(instances, "warning"),
        others: describeCounts(instances, "unreachable", "warning", "draining", "maintenance"),
        first: failing.slice(0, 1).map(({ endpoint, cause, maintenance }) => ({ endpoint, cause, maintenance })),
        further: failing.length - 1,
        tags: [...new Set(instances.flatMap(({ tags = [] }) => tags))].sort().join(", "),
      };
    });
    const rank = ({ healthy, failed, warnings }) => [!healthy, failed, warnings, true].findIndex(Boolean);
    items.sort((a, b) => rank(a) - rank(b) || b.failed / b.total - a.failed / a.total || compareNames(a.key, b.key));
    this.machines.show(this.catalog.machineChecks.filter(({ state, nodeId, id, name }) => hasState(this.query, state, state === "critical" && "unhealthy") || contains(this.query, nodeId, id, name)));
    const summary = `${plural(items.length, "service")}, ${describeHealth(services.flatMap(([, instances]) => instances))}`;
    return this.firstRows(items, summary + this.catalog.caveat);
  }

  row({ service, total, healthy, failed, warnings, others, first, further, tags }) {
    const tone = healthy ? (failed || warnings ? "suspect" : "alive") : "dead";
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, h("a", { href: linkTo("services", { service }) }, service)),
      h("td", { class: "whole" }, h("span", { class: `badge ${tone}` }, `${healthy} of ${total} healthy`), others.length > 0 && h("small", {}, ` ${others.join(", ")}`)),
      h("td", { class: "long" }, first.map((one) => [`${one.endpoint}: `, describeCause(one) ?? "unhealthy"]), further > 0 && h("small", {}, ` and ${further} more`)),
      h("td", { class: "long" }, tags !== "" && h("span", { class: "clamped", title: tags }, tags)),
    );
  }
}

export class Instances extends Table {
  constructor(catalog) {
    super("instance", ["Address", "Health", "Problem", "Node", "Zone", "Tags", "Weight", "Metadata", ""], "Search by health, address, node, zone or tag");
    this.catalog = catalog;
    this.empty = "This service has no instances.";
    this.element.prepend(h("h2", {}, h("a", { href: "#services" }, "Services"), ` / ${this.options.service}`));
  }

  get instances() {
    return this.catalog.instances.filter(({ name }) => name === this.options.service.toLowerCase());
  }

  async read() {
    if (!this.catalog.instances) await this.catalog.load();
    this.updateDetails?.();
    const items = this.instances.filter((instance) => matches(this.query, instance));
    return this.firstRows(items.sort(byState), describeHealth(items) + this.catalog.caveat);
  }

  row(instance) {
    const { endpoint, state, nodeId, zone, tags = [], id, weight, metadata, isPermanent, isExternal, isForeign, maintenance, registrations = [] } = instance;
    const notes = [id, isExternal ? "external" : isPermanent && "permanent", isForeign && "private to its site"].filter(Boolean).join(", ");
    const checks = registrations.flatMap((one) => one.checks ?? []).length;
    const serving = registrations.filter(({ health }) => health === "INSTANCE_HEALTH_HEALTHY").length;
    const details = [registrations.length > 1 && `${serving} of ${registrations.length} registrations serve`, checks > 0 && plural(checks, "check")].filter(Boolean).join(", ");
    const action = maintenance ? "End maintenance" : "Start maintenance";
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, h("button", { class: "link", title: "Show its registrations and checks", onclick: () => this.showDetails(instance) }, endpoint), notes && h("small", {}, ` ${notes}`)),
      h("td", {}, badge(state), details && h("small", {}, ` ${details}`)),
      h("td", { class: "long" }, describeCause(instance)),
      h("td", {}, nodeId),
      h("td", {}, zone),
      h("td", { class: "long" }, tags.join(", ") || null),
      h("td", {}, String(weight)),
      h("td", { class: "long" }, listPairs(metadata).join(", ") || null),
      // At this node, the address of a foreign instance means another one.
      h("td", { class: "steps" }, !isForeign && state !== "unreachable" && h("button", { onclick: () => (maintenance ? this.endMaintenance(instance) : this.startMaintenance(instance)) }, action)),
    );
  }

  // Opens the registrations of an instance, which stay up to date.
  showDetails({ service, endpoint, key, isForeign }) {
    const [list, note] = [h("div"), h("p", { class: "notice" })];
    const title = `${service} at ${endpoint}`;
    const element = open(h(
      "dialog",
      { class: "registrations", "aria-label": title, onclose: () => { this.updateDetails = null; } },
      h("h2", {}, title),
      list,
      note,
      h("p", { class: "actions" }, h("button", { onclick: () => element.close() }, "Close")),
    ));
    this.updateDetails = () => {
      // The node of an instance changes with the registration that describes it.
      const found = this.instances.find((one) => one.key === key) ?? this.instances.find((one) => one.endpoint === endpoint && !one.isForeign && !isForeign);
      const withMachine = (one) => ({ ...one, ofMachine: one.isPermanent ? this.catalog.machineChecks.filter(({ nodeId }) => nodeId === one.nodeId) : [] });
      reconcile(list, (found?.registrations ?? []).map(withMachine), ({ nodeId, id, isPermanent }) => `${nodeId} ${isPermanent} ${id}`, showRegistration);
      note.textContent = found ? "" : "The instance is no longer registered.";
    };
    this.updateDetails();
  }

  startMaintenance({ service, address, port, endpoint, nodeId, isExternal }) {
    const fields = [{ name: "reason", label: "Reason", input: input({ required: true, maxlength: 200 }) }];
    if (!isExternal) fields.push({ name: "isOfNode", label: "Applies to", input: h("select", {}, h("option", { value: "" }, "This instance"), h("option", {}, `All instances on the machine of node ${nodeId}`)) });
    const work = ({ reason, isOfNode }) => {
      const request = { ...(isOfNode ? { nodeId } : { service, address, port }), reason };
      return this.write(track(call("Discovery", "StartMaintenance", request), `${isOfNode ? `Node ${nodeId}` : `${service} at ${endpoint}`} is in maintenance.`));
    };
    dialog(`Maintenance of ${service} at ${endpoint}`, fields, [{ name: "Start", work }], "No lookup returns the instance until its maintenance is ended, even if it restarts.");
  }

  async endMaintenance({ endpoint, maintenance: { service, address, port, nodeId, reason } }) {
    const subject = nodeId ? `node ${nodeId}` : `${service} at ${endpoint}`;
    const effect = nodeId ? "The healthy instances on its machine get requests again." : "The instance gets requests again once it is healthy.";
    if (!(await confirm(`End the maintenance of ${subject}?`, "End", `Its reason: ${reason}`, effect))) return;
    await this.write(track(call("Discovery", "EndMaintenance", { service, address, port, nodeId }), `The maintenance of ${subject} has ended.`)).catch(() => {}); // `track` has reported it
  }

  // A listing that is under way may predate the write.
  async write(pending) {
    await pending;
    Promise.resolve(this.catalog.loading).then(() => this.catalog.load()).catch(() => {}); // the poll reports the error
  }
}

function showRegistration(registration) {
  const { id, nodeId, cause, tags = [], isPermanent, isExternal, checks = [], ofMachine } = registration;
  const place = isExternal ? `external, under the name ${nodeId}` : `${isPermanent ? "permanent, " : ""}at node ${nodeId}`;
  const all = [...checks, ...ofMachine];
  const oneLine = (text = "") => text.replace(/\s+/g, " ").trim();
  const isExplained = all.flatMap(({ output, notes }) => [output, notes].map(oneLine)).some((text) => text && oneLine(cause).endsWith(text));
  return h(
    "section",
    {},
    h("h3", {}, id, " ", badge(stateOf(registration))),
    h("p", { class: "quiet" }, place, tags.length > 0 && `, with the tags ${tags.join(", ")}`),
    cause && !isExplained && h("p", {}, cause),
    all.length === 0 ? h("p", { class: "quiet" }, "It has no check.") : h("ul", {}, all.map(showCheck)),
  );
}

function showCheck(check) {
  const { id, name, kind, output, notes, nodeId } = check;
  const about = [name && id, kind, nodeId && "of the machine"].filter(Boolean).join(", ");
  return h("li", {}, badge(statusOf(check)), ` ${name || id} `, h("small", {}, about), notes && h("p", { class: "quiet" }, notes), output && h("pre", {}, output));
}
