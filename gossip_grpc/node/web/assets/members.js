// The members as a table, grouped by zone. A zone that is another site has the state of the path to it.

import { compareNames, duration, h, plural, size } from "./dom.js";
import { linkTo } from "./route.js";
import { describeMaintenance } from "./services.js";
import { contains, Table } from "./table.js";

const COLUMNS = ["Member", "Status", "Peer address", "Version", "Tags"];
const STATUSES = ["dead", "suspect", "stopped", "alive", "left"]; // in the order of the rows

const LOCAL_ZONES = "the zones without the profile wan"; // together they are the site without a name

function describeSite({ isReached, via, gateway, roundTrip, bytesSent = 0, bytesReceived = 0, missingWrites = 0 }) {
  const path = via === undefined ? "reached directly" : `reached through ${via || LOCAL_ZONES}`;
  const facts = [
    gateway && `gateway ${gateway}`,
    roundTrip && `${duration(Number.parseFloat(roundTrip))} round trip`,
    `${size(bytesSent)} sent, ${size(bytesReceived)} received`,
    isReached ? `${plural(missingWrites, "write")} missing` : "its latest writes are unknown",
  ];
  const tone = isReached ? (via === undefined ? "alive" : "suspect") : "dead";
  return [h("span", { class: `badge ${tone}` }, isReached ? path : "not reached"), h("small", {}, facts.filter(Boolean).join(" · "))];
}

const describeUnconfirmed = ({ count, age } = {}) =>
  (count ? ` · ${plural(count, "write")} only at this site, the oldest for ${duration(Number.parseFloat(age))}` : "");

export class Members extends Table {
  constructor(cluster, catalog) {
    super("member", COLUMNS, "Search by member, zone, status, address or tag");
    this.cluster = cluster;
    this.catalog = catalog;
    this.poll = () => this.refresh();
  }

  async read() {
    const { members, self, sites = [], onlyAtSite } = this.cluster;
    const ownZone = members.get(self)?.zone ?? "";
    const all = [...members.values()].map(({ nodeId, status, cause, zone = "", peerAddress, version, tags = {} }) => ({
      key: nodeId, status, cause, zone, peerAddress, version, isSelf: nodeId === self, tags: Object.entries(tags).map((tag) => tag.join("=")),
      maintenance: this.catalog.maintainedNodes.get(nodeId),
    }));
    const found = all.filter(({ key, zone, status, peerAddress, tags }) => contains(this.query, key, zone, status, peerAddress, ...tags));
    found.sort((a, b) => (b.zone === ownZone) - (a.zone === ownZone) || compareNames(a.zone, b.zone) ||
      STATUSES.indexOf(a.status) - STATUSES.indexOf(b.status) || compareNames(a.key, b.key));
    const zones = Map.groupBy(all.filter(({ status }) => status !== "left"), ({ zone }) => zone);
    const hasZones = all.some(({ zone }) => zone);
    const stateOf = (name) => sites.find(({ zone }) => zone === name);
    const items = [...Map.groupBy(found, ({ zone }) => zone)].flatMap(([zone, listed]) => {
      const present = zones.get(zone) ?? [];
      const heading = { key: `zone ${zone}`, heading: zone || "No zone", isOwn: zone === ownZone, onlyAtSite, site: stateOf(zone), total: present.length, alive: present.filter(({ status }) => status === "alive").length };
      return [...(hasZones ? [heading] : []), ...listed.slice(0, this.size)];
    });
    const unnamed = sites.find(({ zone }) => !zone);
    if (unnamed && !this.query) items.push({ key: "unnamed site", heading: `All of ${LOCAL_ZONES}`, site: unnamed });
    const shown = items.filter(({ heading }) => !heading).length;
    return { items, hasMore: shown < found.length, summary: `${this.query ? `${found.length} of ` : ""}${plural(all.length, "member")}` };
  }

  row(item) {
    return item.heading ? this.zoneRow(item) : this.memberRow(item);
  }

  zoneRow({ heading, isOwn, onlyAtSite, alive, total, site }) {
    return h("tr", { class: "group" }, h(
      "th",
      { colspan: COLUMNS.length, scope: "rowgroup" },
      h("strong", {}, heading),
      total > 0 && ` ${alive} of ${total} alive`,
      site && describeSite(site),
      isOwn && h("small", {}, ` this node's zone${describeUnconfirmed(onlyAtSite)}`),
    ));
  }

  memberRow({ key, status, cause, peerAddress, version, isSelf, tags, maintenance }) {
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, h("a", { href: linkTo("cluster", { member: key }) }, key), isSelf && h("small", {}, " this node")),
      h("td", { class: "long" }, h("span", { class: `badge ${status}` }, status), status !== "alive" && cause && h("small", {}, ` ${cause}`),
        maintenance && [" ", h("span", { class: "badge left" }, "maintenance"), h("small", {}, " ", describeMaintenance({ ...maintenance, nodeId: "" }))]),
      h("td", { class: "whole" }, peerAddress),
      h("td", { class: "whole" }, version),
      h("td", { class: "long" }, tags.join(", ")),
    );
  }
}
