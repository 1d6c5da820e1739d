// The overview of services, and the instances of one service. Programs register themselves, so there is nothing to edit.

import { call } from "./api.js";
import { compareNames, h, plural } from "./dom.js";
import { linkTo } from "./route.js";
import { contains, paced, Table } from "./table.js";
import { liveTime } from "./times.js";

const PAGE_SIZE = 1000;
const MAX_PAGES = 50;
const STATES = ["unhealthy", "unreachable", "maintenance", "draining", "healthy"]; // in the order of the rows
const TONES = { healthy: "alive", unhealthy: "dead", unreachable: "suspect" };

const count = (instances, wanted) => instances.filter(({ state }) => state === wanted).length;
const byState = (a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state) || compareNames(a.key, b.key);
const listPairs = (metadata = {}) => Object.entries(metadata).map((pair) => pair.join("=")).sort();
const matches = (query, { service, endpoint, nodeId, zone, id, tags = [], metadata }) => contains(query, service, endpoint, nodeId, zone, id, ...tags, ...listPairs(metadata));

export const describeMaintenance = ({ reason, nodeId, startTime }) => [`${reason} (${nodeId ? `node ${nodeId}, ` : ""}`, liveTime("age", startTime), ")"];
const describeCause = ({ cause, maintenance }) => (maintenance ? describeMaintenance(maintenance) : cause);

function describeHealth(instances) {
  const others = ["unhealthy", "unreachable", "maintenance", "draining"].filter((state) => count(instances, state)).map((state) => `${count(instances, state).toLocaleString("en")} ${state === "maintenance" ? "in maintenance" : state}`);
  return [plural(instances.length, "instance"), ...others].join(", ");
}

async function readMaintainedNodes() {
  const found = new Map();
  let pageToken = "";
  do {
    const page = await call("Discovery", "ListMaintenance", { pageSize: PAGE_SIZE, pageToken });
    for (const one of page.maintenances ?? []) if (one.nodeId) found.set(one.nodeId, one);
    pageToken = page.nextPageToken;
  } while (pageToken);
  return found;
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
    const found = [];
    let pageToken = "";
    for (let pages = 0; pages < MAX_PAGES; pages += 1) {
      const { instances = [], nextPageToken } = await call("Discovery", "List", { pageSize: PAGE_SIZE, pageToken, includeUnreachable: true });
      for (const instance of instances) {
        const { address, port = 0, health, nodeId } = instance;
        const endpoint = `${address.includes(":") ? `[${address}]` : address}:${port}`;
        found.push({ ...instance, endpoint, key: `${endpoint} ${nodeId}`, state: health.replace("INSTANCE_HEALTH_", "").toLowerCase() });
      }
      pageToken = nextPageToken;
      if (!pageToken) break;
    }
    this.instances = found;
    this.maintainedNodes = await readMaintainedNodes();
    this.caveat = pageToken ? ". Further instances are not shown" : "";
    this.onChange();
  }
}

export class Services extends Table {
  constructor(catalog) {
    super("service", ["Service", "Health", "Problem", "Tags"], "Search by service, address, node, zone or tag");
    this.catalog = catalog;
  }

  async read() {
    if (!this.catalog.instances) await this.catalog.load();
    const services = [...Map.groupBy(this.catalog.instances, ({ service }) => service)]
      .filter(([, instances]) => instances.some((instance) => matches(this.query, instance)));
    const items = services.map(([key, instances]) => ({
      key,
      total: instances.length,
      healthy: count(instances, "healthy"),
      unhealthy: count(instances, "unhealthy"),
      unreachable: count(instances, "unreachable"),
      draining: count(instances, "draining"),
      maintenance: count(instances, "maintenance"),
      failing: instances.filter(({ state }) => state !== "healthy" && state !== "draining").sort(byState).slice(0, 1).map(({ endpoint, cause, maintenance }) => ({ endpoint, cause, maintenance })),
      tags: [...new Set(instances.flatMap(({ tags = [] }) => tags))].sort().join(", "),
    }));
    const failingShare = ({ unhealthy, unreachable, total }) => (unhealthy + unreachable) / total;
    const rank = (item) => (item.healthy ? (failingShare(item) ? 1 : 2) : 0);
    items.sort((a, b) => rank(a) - rank(b) || failingShare(b) - failingShare(a) || compareNames(a.key, b.key));
    const summary = `${plural(items.length, "service")}, ${describeHealth(services.flatMap(([, instances]) => instances))}`;
    return this.firstRows(items, summary + this.catalog.caveat);
  }

  row({ key, total, healthy, unhealthy, unreachable, draining, maintenance, failing, tags }) {
    const tone = healthy ? (unhealthy || unreachable ? "suspect" : "alive") : "dead";
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, h("a", { href: linkTo("services", { service: key }) }, key)),
      h("td", { class: "whole" }, h("span", { class: `badge ${tone}` }, `${healthy} of ${total} healthy`), unreachable > 0 && h("small", {}, ` ${unreachable} unreachable`), draining > 0 && h("small", {}, ` ${draining} draining`), maintenance > 0 && h("small", {}, ` ${maintenance} in maintenance`)),
      h("td", { class: "long" }, failing.map((one) => [`${one.endpoint}: `, describeCause(one) ?? "unhealthy"]), unhealthy + unreachable + maintenance > 1 && h("small", {}, ` and ${unhealthy + unreachable + maintenance - 1} more`)),
      h("td", { class: "long" }, h("span", { class: "clamped", title: tags }, tags)),
    );
  }
}

export class Instances extends Table {
  constructor(catalog) {
    super("instance", ["Address", "Health", "Problem", "Node", "Zone", "Tags", "Weight", "Metadata"], "Search by address, node, zone or tag");
    this.catalog = catalog;
    this.empty = "This service has no instances.";
    this.element.prepend(h("h2", {}, h("a", { href: "#services" }, "Services"), ` / ${this.options.service}`));
  }

  async read() {
    if (!this.catalog.instances) await this.catalog.load();
    const items = this.catalog.instances.filter((instance) => instance.service === this.options.service && matches(this.query, instance));
    return this.firstRows(items.sort(byState), describeHealth(items) + this.catalog.caveat);
  }

  row({ endpoint, state, cause, maintenance, nodeId, zone, tags = [], id, weight = 100, metadata, isPermanent, isForeign }) {
    const notes = [id, isPermanent && "permanent", isForeign && "private to its site"].filter(Boolean).join(", ");
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, endpoint, notes && h("small", {}, ` ${notes}`)),
      h("td", {}, h("span", { class: `badge ${TONES[state] ?? "left"}` }, state)),
      h("td", { class: "long" }, describeCause({ cause, maintenance })),
      h("td", {}, nodeId),
      h("td", {}, zone),
      h("td", { class: "long" }, tags.join(", ")),
      h("td", {}, String(weight)),
      h("td", { class: "long" }, listPairs(metadata).join(", ")),
    );
  }
}
