// The entry point of the web UI: switches between views, and polls the node. A hidden tab sends no requests.

import { ask, follow, forgetToken, hasToken, NO_RESPONSE, setToken } from "./api.js";
import { Clients } from "./clients.js";
import { Cluster } from "./cluster.js";
import { Counters, Keys, Sets } from "./data.js";
import { dialog } from "./dialog.js";
import { h, show as fill } from "./dom.js";
import { Events } from "./events.js";
import { Locks } from "./locks.js";
import { Members } from "./members.js";
import { readRoute, savePosition } from "./route.js";
import { Catalog, Instances, Services } from "./services.js";
import { updateLiveTimes } from "./times.js";

const OVERVIEW_INTERVAL = 1000; // milliseconds
const OVERVIEW_TIMEOUT = 4000; // milliseconds after which the node counts as not responding

const find = (id) => document.getElementById(id);

const cluster = new Cluster();
const catalog = new Catalog(showUnhealthy);
const VIEWS = {
  cluster: ({ member }) => { cluster.showMember(member ?? null); return cluster; },
  members: () => new Members(cluster, catalog),
  services: ({ service }) => new (service ? Instances : Services)(catalog),
  clients: () => new Clients(),
  keys: () => new Keys(),
  counters: () => new Counters(),
  sets: () => new Sets(),
  locks: () => new Locks(),
  events: () => new Events(),
};

let view = cluster;
let monitors = "";
let seen = ""; // the node's data version when the view was last loaded
let watching = new AbortController();
let asked = false; // the token dialog opens automatically only once

function show() {
  const route = readRoute();
  const name = Object.hasOwn(VIEWS, route.view) ? route.view : "cluster";
  for (const link of document.querySelectorAll("header nav a")) {
    if (link.hash === `#${name}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  if (name !== "cluster") cluster.showMember(null);
  view = VIEWS[name](route.options);
  find("view").replaceChildren(view.element);
  const [shown, top] = [view, history.state?.top ?? 0];
  Promise.resolve(view.refresh?.()).then(() => view === shown && scrollTo(0, top));
  restart();
}

// Streams stay open only while the tab is visible, because browsers limit the connections to one host across all tabs.
function restart() {
  find("sign-out").hidden = !hasToken();
  watching.abort();
  watching = new AbortController();
  if (document.hidden) return;
  catalog.load().catch(() => {}); // the view or the poll reports the error
  const { signal } = watching;
  follow("Cluster", "WatchMembers", { resumeToken: cluster.token }, signal, (event) => {
    cluster.take(event);
    if (!event.member && view.cluster) view.refresh(); // the snapshot is complete
  });
  view.start?.(signal);
  pollOverview(signal);
}

async function pollOverview(signal) {
  while (!signal.aborted) {
    try {
      const found = await ask("overview", { since: cluster.trends.since, monitors }, signal, OVERVIEW_TIMEOUT);
      monitors = found.version;
      cluster.overview(found);
      showStatus(found.status);
      showProblems(found.problems);
      // Keys with a TTL are not in the fingerprint, and expire without a write.
      const { coverageHash, records, membersAlive } = found.status;
      const now = `${coverageHash} ${records} ${membersAlive} ${found.visibleKeys}`;
      if (now !== seen) catalog.refresh();
      if (view.poll) view.poll();
      else if (now !== seen) (view.onChange ?? view.refresh)?.call(view);
      seen = now;
      find("trouble").hidden = true;
      find("view").hidden = false;
      document.body.classList.remove("stale");
    } catch (error) {
      if (signal.aborted) return;
      showError(error);
    }
    await new Promise((resolve) => setTimeout(resolve, OVERVIEW_INTERVAL));
  }
}

function showStatus({ nodeId, cluster: name, ready, membersAlive = 0, members = 0, sync, downVoters = [], siteVoters }) {
  document.title = `${nodeId} – ${name}`;
  find("cluster-name").textContent = name;
  const state = `${ready ? "" : "not ready, "}sees ${membersAlive} of ${members} members alive`;
  const synced = sync.status.replace("SYNC_STATUS_", "").replace("_", " ").toLowerCase();
  const voters = downVoters.length > 0 && `${downVoters.length} of ${siteVoters.length} voters down`;
  const status = [(sync.problem || !voters) && synced, voters].filter(Boolean).join(", ");
  const isWell = !sync.problem && !voters && 2 * membersAlive > members;
  if (find("node").dataset.state === nodeId + state + status) return;
  find("node").dataset.state = nodeId + state + status;
  const badge = h("span", { id: "sync", class: `badge ${isWell ? "alive" : "suspect"}` }, status);
  find("node").replaceChildren(h("strong", {}, nodeId), ` ${state} `, badge);
}

function showUnhealthy() {
  const { unhealthy } = catalog;
  find("unhealthy").hidden = !unhealthy;
  find("unhealthy").textContent = `${unhealthy.toLocaleString("en")} unhealthy`;
  if (view.catalog) view.refresh();
}

// Updates the list only when it changes, so that screen readers do not repeat it.
function showProblems(problems) {
  const list = find("problems");
  if (problems.join() === list.dataset.state) return;
  list.dataset.state = problems.join();
  list.hidden = !problems.length;
  fill(list, problems.map((text) => h("li", {}, text)));
}

function showError(error) {
  const trouble = find("trouble");
  const state = { unauthenticated: "not signed in", [undefined]: "not responding" }[error.code] ?? "not available";
  if (find("node").dataset.state !== state) fill(find("node"), h("span", { id: "sync", class: "badge dead" }, state));
  find("node").dataset.state = state;
  document.body.classList.add("stale");
  seen = ""; // so that the view is loaded again afterwards
  if (error.code === "unauthenticated") {
    find("view").hidden = true;
    view.clear?.();
    if (!asked) askToken();
    asked = true;
    if (!trouble.querySelector("button")) fill(trouble, "This node requires authentication. ", h("button", { onclick: askToken }, "Enter a token"));
  } else {
    trouble.textContent = error.code ? error.message : `${NO_RESPONSE} This page shows what it last knew, and keeps retrying.`;
  }
  trouble.classList.toggle("calm", error.code === "unauthenticated");
  trouble.hidden = false;
}

function askToken() {
  const input = h("input", { type: "password", required: true, autocomplete: "current-password" });
  const enter = async ({ token }) => {
    setToken(token);
    await ask("overview", { since: 0, monitors: "" }); // reports an invalid token in the dialog
    restart();
  };
  const text = "Enter your access token, or the output of “gossip-grpc key token”.";
  dialog("Sign in", [{ name: "token", label: "Token", input }], [{ name: "Continue", work: enter }], text);
}

// The reload discards all that the token has read, and asks for another token.
find("sign-out").addEventListener("click", () => { forgetToken(); location.reload(); });
addEventListener("hashchange", () => { show(); find("view").focus({ preventScroll: true }); });
history.scrollRestoration = "manual"; // the browser would scroll before the rows are loaded
for (const type of ["scrollend", "click"]) addEventListener(type, () => savePosition({ top: scrollY }), true);
document.addEventListener("visibilitychange", restart);
addEventListener("keydown", (event) => {
  const typing = event.target.closest?.("input, textarea, dialog");
  if (event.key === "/" && !typing && view.search) {
    event.preventDefault();
    view.search.focus();
  } else if (event.key === "Escape" && !typing && cluster.selected) cluster.select(cluster.selected);
});
setInterval(updateLiveTimes, 1000);
show();
