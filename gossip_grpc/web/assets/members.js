// The members as a table, grouped by zone.

import { compareNames, h, plural } from "./dom.js";
import { linkTo } from "./route.js";
import { contains, Table } from "./table.js";

const COLUMNS = ["Member", "Status", "Peer address", "Version", "Tags"];
const STATUSES = ["dead", "suspect", "alive", "left"]; // in the order of the rows

export class Members extends Table {
  constructor(cluster) {
    super("member", COLUMNS, "Search by member, zone, status, address or tag");
    this.cluster = cluster;
    this.poll = () => this.refresh();
  }

  async read() {
    const { members, self } = this.cluster;
    const ownZone = members.get(self)?.zone ?? "";
    const all = [...members.values()].map(({ nodeId, status, cause, zone = "", peerAddress, version, tags = {} }) => ({
      key: nodeId, status, cause, zone, peerAddress, version, isSelf: nodeId === self, tags: Object.entries(tags).map((tag) => tag.join("=")),
    }));
    const found = all.filter(({ key, zone, status, peerAddress, tags }) => contains(this.query, key, zone, status, peerAddress, ...tags));
    found.sort((a, b) => (b.zone === ownZone) - (a.zone === ownZone) || compareNames(a.zone, b.zone) ||
      STATUSES.indexOf(a.status) - STATUSES.indexOf(b.status) || compareNames(a.key, b.key));
    const zones = Map.groupBy(all.filter(({ status }) => status !== "left"), ({ zone }) => zone);
    const hasZones = all.some(({ zone }) => zone);
    const items = [...Map.groupBy(found, ({ zone }) => zone)].flatMap(([zone, listed]) => {
      const present = zones.get(zone) ?? [];
      const heading = { key: `zone ${zone}`, heading: zone || "No zone", isOwn: zone === ownZone, total: present.length, alive: present.filter(({ status }) => status === "alive").length };
      return [...(hasZones ? [heading] : []), ...listed.slice(0, this.size)];
    });
    const shown = items.filter(({ heading }) => !heading).length;
    return { items, hasMore: shown < found.length, summary: `${this.query ? `${found.length} of ` : ""}${plural(all.length, "member")}` };
  }

  row(item) {
    return item.heading ? this.zoneRow(item) : this.memberRow(item);
  }

  zoneRow({ heading, isOwn, alive, total }) {
    return h("tr", { class: "group" }, h(
      "th",
      { colspan: COLUMNS.length, scope: "rowgroup" },
      h("strong", {}, heading),
      ` ${alive} of ${total} alive`,
      isOwn && h("small", {}, " this node's zone"),
    ));
  }

  memberRow({ key, status, cause, peerAddress, version, isSelf, tags }) {
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, h("a", { href: linkTo("cluster", { member: key }) }, key), isSelf && h("small", {}, " this node")),
      h("td", { class: "long" }, h("span", { class: `badge ${status}` }, status), status !== "alive" && cause && h("small", {}, ` ${cause}`)),
      h("td", { class: "whole" }, peerAddress),
      h("td", { class: "whole" }, version),
      h("td", { class: "long" }, tags.join(", ")),
    );
  }
}
