// The cluster view: the ring of members, membership events, the selected member's details, and the charts.

import { ask, call, nodeTime } from "./api.js";
import { confirm } from "./dialog.js";
import { clock, duration, h, plural, reconcile, show, size } from "./dom.js";
import { track } from "./results.js";
import { Ring } from "./ring.js";
import { setOptions } from "./route.js";
import { Trends } from "./trends.js";

const MAX_EVENTS = 100;
const HIDE_LEFT_AFTER = 60000; // milliseconds after which a member that left for good is hidden
const JOIN_PERIOD = 10000; // milliseconds in which a new node learns of the existing members

const word = (value, prefix) => (value ?? "").replace(prefix, "").toLowerCase();
const statusOf = (member) => (member.isStopped ? "stopped" : word(member.status, "MEMBER_STATUS_"));
const seconds = (text) => Number.parseFloat(text ?? "0");

const EVENT_LABELS = {
  alive: "is alive",
  suspect: "is suspected",
  dead: "is dead",
  stopped: "has stopped",
  left: "has left",
  forgotten: "was removed",
  updated: "updated its metadata",
};

export class Cluster {
  constructor() {
    this.members = new Map();
    this.monitors = {};
    this.sequences = null;
    this.happened = [];
    this.selected = null;
    this.ring = new Ring((name) => this.select(name));
    this.trends = new Trends();
    this.counts = h("span", {});
    this.past = h("button", { class: "link", hidden: true, onclick: () => { this.everybody = !this.everybody; this.draw(); } });
    this.list = h("ol", { class: "happened" });
    this.aside = h("aside", { "aria-live": "polite" });
    this.usage = h("p", { class: "usage" });
    this.element = h(
      "div",
      { class: "cluster" },
      h("section", { class: "picture" }, h("p", { class: "counts" }, this.counts, this.past), h("div", { class: "stage" }, this.ring.element, this.ring.canvas)),
      this.aside,
      this.trends.element,
      this.usage,
    );
    this.showHappened();
  }

  // Applies a response of WatchMembers.
  take(event) {
    this.token = event.resumeToken || this.token;
    const kind = word(event.kind, "MEMBER_EVENT_KIND_");
    const { member } = event;
    if (kind === "reset") this.forget();
    if (!member) {
      this.sortHappened();
      this.draw();
      return;
    }
    const name = member.nodeId;
    const status = statusOf(member);
    const before = this.members.get(name)?.status;
    const since = nodeTime() - seconds(member.statusAge) * 1000;
    if (kind === "forgotten") this.members.delete(name);
    else this.members.set(name, { ...member, status, since });
    if (kind === "snapshot") {
      const cause = status === "alive" ? "" : member.cause;
      this.happened.push({ at: since, name, kind: status, cause });
      return; // drawn once the snapshot is complete
    }
    this.note(Date.parse(event.observeTime), name, kind === "left" ? status : kind, event.cause);
    this.draw();
    if (before !== status) this.ring.flash(name, status);
    if (name === this.selected) this.explain();
  }

  // A snapshot follows.
  forget() {
    this.members.clear();
    this.happened = [];
  }

  note(at, name, kind, cause) {
    this.happened.unshift({ at, name, kind, cause }); // of two events with one time, the later stays on top
    this.sortHappened();
  }

  sortHappened() {
    this.happened = this.happened.sort((a, b) => b.at - a.at).slice(0, MAX_EVENTS);
    this.drawHappened();
  }

  // The data types that fill the node, the largest first.
  showUsage(usage) {
    const used = usage.filter(({ records }) => records).sort((a, b) => b.memoryBytes - a.memoryBytes);
    show(this.usage, "Memory by data type: ", used.map(({ dataType, records, memoryBytes = 0 }, index) => [
      index > 0 && ", ", h("strong", {}, dataType), ` ${size(memoryBytes)} (${plural(Number(records), "record")})`,
    ]));
  }

  // Applies a response of /overview.
  overview({ status, monitors, trends }) {
    this.self = status.nodeId;
    this.sites = status.zones ?? [];
    this.onlyAtSite = status.onlyAtSite;
    const started = nodeTime() - seconds(status.uptime) * 1000;
    if (!this.started || Math.abs(started - this.started) > JOIN_PERIOD) {
      this.started = started;
      this.drawHappened();
    }
    if (monitors) this.monitors = monitors;
    this.trends.add(trends);
    this.showUsage(status.usage ?? []);
    this.draw();
    if (this.selected && !this.aside.contains(document.activeElement)) this.explain();
    const sequences = new Map();
    for (const { origin, sequence, above } of status.coverage ?? []) {
      const name = origin.nodeId;
      const last = Number(above?.at(-1)?.last ?? sequence ?? 0);
      sequences.set(`${name}/${origin.generation}`, [name, last]);
    }
    if (this.sequences) {
      for (const [origin, [name, last]] of sequences) {
        if (last > (this.sequences.get(origin)?.[1] ?? 0)) this.ring.wave(name);
      }
    }
    this.sequences = sequences;
  }

  draw() {
    const all = [...this.members];
    const present = all.filter(([, { status, since }]) => status !== "left" || nodeTime() - since < HIDE_LEFT_AFTER);
    const departed = all.length - present.length;
    this.past.hidden = !departed;
    this.past.textContent = this.everybody ? "Hide departed members" : `Show ${departed} departed`;
    this.ring.update(this.everybody ? this.members : new Map(present), this.self, this.monitors, this.selected);
    const counted = { alive: 0, suspect: 0, dead: 0, stopped: 0, left: 0 };
    for (const [, { status }] of present) counted[status] += 1;
    const shown = Object.entries(counted).filter(([status, count]) => count || status === "alive");
    show(this.counts, shown.map(([status, count]) => h("span", { class: `badge ${status}` }, `${count} ${status}`)));
  }

  select(name) {
    this.showMember(name === this.selected ? null : name);
    setOptions({ member: this.selected });
  }

  showMember(name) {
    this.selected = name;
    this.draw();
    if (this.selected) this.explain();
    else this.showHappened();
  }

  showHappened() {
    show(this.aside, h("h2", {}, "Membership events"), this.list);
    this.drawHappened();
  }

  // Excludes the state that this node learned when it joined.
  isNews({ at, kind }) {
    return at > (this.started ?? Infinity) + (kind === "alive" ? JOIN_PERIOD : 0);
  }

  drawHappened() {
    const news = this.happened.filter((one) => this.isNews(one));
    if (!news.length) {
      show(this.list, h("li", { class: "quiet" }, "No events yet. Select a member to see its details."));
      return;
    }
    this.list.querySelector(".quiet")?.remove();
    reconcile(this.list, news, ({ at, name, kind }) => `${at} ${name} ${kind}`, ({ at, name, kind, cause }) =>
      h(
        "li",
        { class: kind },
        h("time", {}, clock(at)),
        h("div", {}, h("button", { class: "link", onclick: () => this.select(name) }, name), ` ${EVENT_LABELS[kind] ?? kind}`, cause && h("small", {}, cause)),
      ));
  }

  async explain() {
    const name = this.selected;
    let found;
    try {
      found = await call("Cluster", "ExplainMember", { nodeId: name });
    } catch (error) {
      if (name === this.selected) show(this.aside, this.title(name), h("p", {}, error.message));
      return;
    }
    if (name !== this.selected) return;
    const { member, monitors = [], accusations = [], verdict } = found;
    const status = statusOf(member);
    const other = (node) => h("button", { class: "link", onclick: () => this.select(node) }, node);
    const watches = Object.entries(this.monitors).filter(([who, by]) => by.includes(name) && this.ring.lives(who)).map(([who]) => who);
    const facts = [
      ["zone", member.zone],
      ["tags", Object.entries(member.tags ?? {}).map(([tag, value]) => `${tag}=${value}`).join(", ")],
      ["clients", member.clientAddress],
      ["peers", member.peerAddress],
      ["version", member.version],
    ];
    const outcome = h("output", {});
    const act = (text, work) => h("button", {
      onclick: async () => {
        outcome.textContent = "…";
        outcome.textContent = await work().catch((error) => error.message);
      },
    }, text);
    const gone = ["dead", "stopped", "left"].includes(status);
    show(
      this.aside,
      this.title(name, status),
      h("p", { class: "cause" }, `For ${duration(seconds(member.statusAge))}: ${member.cause || "no reason known"}`),
      accusations.length > 0 && h("ul", { class: "accusations" }, accusations.map(({ accuser, age, phi }) =>
        h("li", {}, other(accuser), ` cannot reach it, for ${duration(Math.max(0, seconds(age)))}`, phi >= 1 ? `, phi ${phi.toFixed(1)}` : ""))),
      h("p", {}, h("small", {}, gone ? verdict : `To be declared dead: ${verdict}`)),
      monitors.length > 0 && h("p", {}, "Monitored by ", monitors.flatMap(({ nodeId, view }, index) =>
        [index ? ", " : "", other(nodeId), view ? ` (phi ${(view.phi ?? 0).toFixed(1)})` : ""])),
      !gone && watches.length > 0 && h("p", {}, "It monitors ", watches.flatMap((node, index) => [index ? ", " : "", other(node)])),
      h("dl", {}, facts.filter(([, value]) => value).flatMap(([term, value]) => [h("dt", {}, term), h("dd", {}, value)])),
      h(
        "p",
        { class: "actions" },
        name !== this.self && !gone && act("Ping", async () =>
          `${duration(seconds((await call("Cluster", "Ping", { nodeId: name })).roundTrip))} round trip`),
        name !== this.self && !gone && act("Compare data", async () => {
          const { agrees, lacks, has, partial } = await ask("comparison", { nodeId: name });
          if (agrees) return `${name} and ${this.self} have the same data`;
          return `${name} has ${plural(has, "write")} that ${this.self} lacks, and lacks ${lacks} that ${this.self} has${partial ? ", counting only recent writers" : ""}`;
        }),
        gone && act("Remove member", async () => {
          const risk = "Do this only if it has stopped for good. Otherwise both sides of a partition can have a majority.";
          if (!(await confirm(`Remove the member “${name}” from all nodes?`, "Remove", risk))) return "";
          await track(call("Cluster", "ForgetMember", { nodeId: name }), `Removed the member “${name}”.`);
          return "removed from all nodes";
        }),
        outcome,
      ),
    );
  }

  title(name, status) {
    return h(
      "h2",
      {},
      h("span", {}, name, status && h("span", { class: `badge ${status}` }, status)),
      h("button", { class: "close", "aria-label": "Close", onclick: () => this.select(name) }, "×"),
    );
  }
}

