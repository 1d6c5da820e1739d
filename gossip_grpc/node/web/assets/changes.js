// Changes a key only while it is as the operator saw it: its value, its expiry and its node.

import { call, readEntry } from "./api.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { describeValue, quoted } from "./text.js";
import { describeLifetime } from "./times.js";

const UNCHECKED = "Without the check, a change that somebody else has just made can be overwritten.";
const NO_MAJORITY = "This node reaches no majority of the voters, who check each change.";
const RENEWAL_SLACK = 2000; // milliseconds by which a regular renewal may exceed the time that has passed

// By the signal of each dialog, the last change that it sent without learning the outcome.
const unconfirmed = new WeakMap();

const ownerOf = (entry) => (entry?.nodeBound ? entry.dot.origin.nodeId : "");
const hasSameValue = (a, b) => JSON.stringify(a?.value) === JSON.stringify(b?.value);
const extensionOf = (current, seen) => Date.parse(current?.expireTime) - Date.parse(seen?.expireTime);
const isResultOf = (current, put) => hasSameValue(current, put) && !current?.expireTime === !put?.ttl;

// `change` receives the key's current entry, and returns a put, or null to delete the key. Returns false if the user cancels.
// No change is sent once `signal` has aborted.
export async function changeKey(key, seen, verb, change, signal) {
  let [askedAt, mayBind, isWaived] = [null, false, false];
  // After each question the key is read again, because it may have changed meanwhile.
  for (;;) {
    const current = await readEntry(key, signal);
    const put = change(current);
    if (unconfirmed.has(signal) && isResultOf(current, unconfirmed.get(signal))) seen = current;
    // A key that is renewed every second could otherwise never be saved. A renewal adds the time that has passed, and a new TTL more.
    const keepsEnd = put?.expireTime && put.expireTime === current?.expireTime;
    const harmless = keepsEnd ? Infinity : askedAt === null ? 0 : performance.now() - askedAt + RENEWAL_SLACK;
    const extension = extensionOf(current, seen);
    const hasSameEnd = current?.expireTime === seen?.expireTime || (extension > 0 && extension <= harmless);
    if (!hasSameValue(current, seen) || !hasSameEnd || ownerOf(current) !== ownerOf(seen)) {
      const question = `${quoted(key)} ${seen ? "has changed since you opened it" : "already exists"}`;
      const details = current && hasSameValue(current, seen) ? ["Its value is the same, but its TTL or its node has changed.", describeLifetime(seen, "Before: it"), describeLifetime(current, "Now: it")] : describeCurrent(current);
      askedAt = performance.now();
      if (!(await confirm(question, verb, ...details))) return false;
      seen = current;
      continue;
    }
    if (put?.nodeBound && current?.nodeBound && !mayBind) {
      mayBind = await mayRebind(current, signal);
      if (!mayBind) return false;
      continue;
    }
    try {
      return await (isWaived ? writeUnchecked(key, put) : writeChecked(key, put, current));
    } catch (error) {
      if (error.reason === "CONDITION_FAILED") continue;
      if (!error.code || ["unavailable", "deadline_exceeded", "unknown"].includes(error.code)) unconfirmed.set(signal, put);
      const cause = !isWaived && { NO_VOTERS: error.message, NO_MAJORITY }[error.reason];
      isWaived = cause && (await confirm(`${quoted(key)} cannot be checked`, "Write without the check", cause, UNCHECKED));
      if (!isWaived) throw error;
    }
  }
}

export function describeCurrent(entry) {
  if (!entry) return ["It was deleted, or it has expired."];
  return [`Its value, written by ${entry.writtenBy ?? entry.dot.origin.nodeId}, is now:`, h("pre", {}, describeValue(entry.value)), describeLifetime(entry)];
}

const writeUnchecked = (key, put, session) => call("KeyValue", put ? "Put" : "Delete", { key, ...put, session, expireTime: undefined });

async function writeChecked(key, put, current) {
  const conditions = [current ? { key, dot: current.dot } : { key, absent: true }];
  const result = await call("KeyValue", "Apply", { conditions, ...(put ? { puts: [{ key, ...put, nodeBound: undefined }] } : { deletes: [key] }) });
  if (!put?.nodeBound) return result;
  // Only a plain write can bind a value to this node. The conditional one has already turned away any other editor.
  return writeUnchecked(key, put, result.session).catch((error) => {
    throw new Error(`The value was saved, but may not be bound to this node, so save it again. ${error.message}`);
  });
}

// A write binds a value to this page's node, so that it would outlive the node that it belongs to.
async function mayRebind({ key, dot }, signal) {
  const [owner, { nodeId }] = [dot.origin.nodeId, await call("Cluster", "GetStatus", {}, signal)];
  const effect = `Saving binds it to ${nodeId} instead, so it stays when ${owner} stops. To avoid that, edit it in the web UI of ${owner}.`;
  return owner === nodeId || confirm(`${quoted(key)} is bound to the node ${owner}`, `Bind to ${nodeId}`, effect);
}
