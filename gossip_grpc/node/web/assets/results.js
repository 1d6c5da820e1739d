// The result of each change, in a message that stays in view wherever the page is scrolled, and above any dialog.

import { NO_RESPONSE } from "./api.js";
import { h, show } from "./dom.js";

const SLOW = 2000; // milliseconds after which a pending change is reported
const SHOWN_FOR = 10000; // milliseconds, for a success. A failure stays until it is dismissed
export const UNKNOWN = `${NO_RESPONSE} The outcome is unknown: a change that was sent may still take effect.`;
const API_FIELD = /^(conditions|puts|deletes|elements)\[\d+\](?:\.(key|value|ttl))?(?:\.\w+)*/; // the form has no such names

const element = document.getElementById("result");
let timer;

export function notify(text, { isFailure = false, action = null } = {}) {
  clearTimeout(timer);
  element.hidePopover(); // showing it again lifts it above the dialogs that were opened since
  element.className = isFailure ? "dead" : "alive";
  show(element, h("span", {}, text), action, h("button", { class: "close", "aria-label": "Dismiss", onclick: () => element.hidePopover() }, "×"));
  element.showPopover();
  if (!isFailure) timer = setTimeout(() => element.hidePopover(), SHOWN_FOR);
}

export function describeFailure({ code, message }) {
  if (message === NO_RESPONSE) return UNKNOWN;
  const text = message.replace(API_FIELD, (_, list, field) => `the ${field ?? (list === "elements" ? "element" : "key")}`);
  if (code !== "permission_denied") return text;
  return `Your token is read-only here, or has no access: ${text.split(";")[0]}.`;
}

// Sends one change, and reports its outcome, also if its dialog is closed meanwhile.
export async function track(pending, done, action) {
  const slow = setTimeout(() => notify(UNKNOWN, { isFailure: true }), SLOW);
  try {
    const result = await pending;
    notify(done, { action });
    return result;
  } catch (error) {
    notify(describeFailure(error), { isFailure: true });
    throw error;
  } finally {
    clearTimeout(slow);
  }
}
