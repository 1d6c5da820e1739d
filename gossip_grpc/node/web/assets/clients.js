// The clients of this node, the busiest first. Names and libraries are untrusted text.

import { call } from "./api.js";
import { duration, h, plural } from "./dom.js";
import { contains, paced, Table } from "./table.js";

const COLUMNS = ["Client", "Address", "Library", "Credential", "Time share", "Calls a second", "Rejections", "Streams", "Idle"];
const MAX_IDLE = 2000; // milliseconds; the list matters most while the node is slow

const round = (number, digits) => number.toLocaleString("en", { maximumFractionDigits: digits });

function describeCredential({ credential, keyId, keyPosition }) {
  const key = keyId && `key ${keyId}${keyPosition ? "" : " (removed)"}`;
  return [credential, key].filter(Boolean).join(", ");
}

export class Clients extends Table {
  constructor() {
    super("client", COLUMNS, "Search by name, address, library or credential");
    // Rates change without a write. A search needs no call, because it filters the last listing.
    this.poll = paced(async () => {
      if (!this.listing || this.isDenied || !this.element.isConnected || document.hidden) return;
      this.listing = call("Cluster", "ListClients");
      await this.refresh();
    }, MAX_IDLE);
  }

  // Runs again after the user has entered a token.
  start() {
    if (!this.isDenied) return;
    this.isDenied = false;
    this.listing = null;
    this.refresh();
  }

  async read() {
    this.listing ??= call("Cluster", "ListClients");
    const { clients = [], omitted } = await this.listing.catch((error) => {
      this.isDenied = ["permission_denied", "unauthenticated"].includes(error.code);
      throw error.code === "permission_denied" ? new Error("The list of clients needs a token with the admin role.") : error;
    });
    const items = clients.map((client) => ({ ...client, key: JSON.stringify([client.name, client.address, client.library, client.credential, client.keyId]) }))
      .filter((client) => contains(this.query, client.name, client.address, client.library, describeCredential(client)));
    const total = `${this.query ? `${items.length} of ` : ""}${plural(clients.length, "client")} of this node`;
    return this.firstRows(items, omitted ? `${total}, and ${round(omitted, 0)} less busy ones` : total);
  }

  row(client) {
    const { name, address, library, timeShare = 0, callsPerSecond = 0, rejections = "0", streams = 0, idle = "0s" } = client;
    // Right-to-left characters in a name must not reorder its neighbours.
    const untrusted = (text) => h("bdi", { class: "clamped", title: text }, text);
    const number = (text) => h("td", { class: "number whole" }, text);
    return h(
      "tr",
      {},
      h("th", { scope: "row" }, name ? untrusted(name) : h("small", {}, "no name")),
      h("td", { class: "whole" }, untrusted(address)),
      h("td", {}, untrusted(library)),
      h("td", { class: "long" }, describeCredential(client)),
      number(`${round(100 * timeShare, 1)} %`),
      number(round(callsPerSecond, 1)),
      number(round(Number(rejections), 0)),
      number(streams),
      number(duration(Math.round(Number.parseFloat(idle)))),
    );
  }
}
