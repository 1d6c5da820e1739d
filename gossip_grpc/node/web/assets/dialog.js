// Modal forms, and the question that precedes each action that destroys data.

import { findFallback, h } from "./dom.js";
import { describeFailure, notify, UNKNOWN } from "./results.js";

const SLOW = 2000; // milliseconds after which a form says that it is still waiting

export const input = (properties = {}) => h("input", { autocomplete: "off", spellcheck: "false", ...properties });

// `leave` runs when the browser goes to another view, as with Back.
export function open(element, leave = () => element.close()) {
  addEventListener("hashchange", leave);
  const row = document.activeElement?.closest("[data-key]");
  const list = row?.parentElement;
  element.addEventListener("close", () => {
    removeEventListener("hashchange", leave);
    element.remove();
    if (!list || document.activeElement !== document.body) return;
    // The row that has opened the dialog was replaced or deleted meanwhile.
    const successor = [...list.children].find(({ dataset }) => dataset.key === row.dataset.key);
    (successor?.querySelector("button, a") ?? findFallback(list))?.focus();
  });
  document.body.append(element);
  element.showModal();
  return element;
}

// Resolves to whether the user agrees. Cancel has the focus, so that a repeated Enter destroys nothing.
export function confirm(question, verb, ...details) {
  return new Promise((resolve) => {
    const element = open(h(
      "dialog",
      { role: "alertdialog", "aria-label": question, onclose: () => resolve(element.returnValue === verb) },
      h("h2", {}, question),
      details.map((detail) => (typeof detail === "string" ? h("p", {}, detail) : detail)),
      h(
        "p",
        { class: "actions" },
        h("button", { autofocus: true, onclick: () => element.close() }, "Cancel"),
        // The second click of a double click must not count as the answer.
        h("button", { class: "danger", onclick: ({ detail }) => detail < 2 && element.close(verb) }, verb),
      ),
    ));
  });
}

// Opens a form. An action's `work` receives the field values, and a signal that aborts when the form is closed. Its errors
// are shown in the form, which also stays open if `work` returns false. The first action is the default, and the further
// ones destroy data.
export function dialog(title, fields, actions, text = "") {
  const trouble = h("p", { class: "trouble", role: "alert" });
  const values = () => Object.fromEntries(fields.map(({ name, input }) => [name, input.type === "checkbox" ? input.checked : input.value]));
  const initial = JSON.stringify(values());
  const isEdited = () => JSON.stringify(values()) !== initial;
  const closed = new AbortController();
  let isRunning = false; // a double click must not increment a counter twice
  const run = async (work) => {
    if (isRunning) return;
    isRunning = true;
    trouble.textContent = "";
    // While a question is open, it is the user whom the form waits for.
    let waited = 0;
    const slow = setInterval(() => {
      waited = document.querySelector("[role=alertdialog]") ? 0 : waited + 1;
      trouble.textContent = waited > 1 ? UNKNOWN : "";
    }, SLOW / 2);
    try {
      const result = await work(values(), closed.signal);
      trouble.textContent = "";
      if (result !== false) element.close();
    } catch (error) {
      if (error === closed.signal.reason) notify("Cancelled. Nothing was changed.");
      else trouble.textContent = describeFailure(error);
    } finally {
      clearInterval(slow);
      isRunning = false;
    }
  };
  const leave = async () => {
    if (!isEdited() || (await confirm("Discard your changes?", "Discard"))) element.close();
  };
  const onkeydown = (event) => {
    if (event.key !== "Escape" || !isEdited()) return;
    event.preventDefault();
    leave();
  };
  // Cancel, a reload and closing the tab ask first only if a text may be lost, and not for a token or a number.
  const hasEditedText = () => isEdited() && fields.some(({ input }) => input.tagName === "TEXTAREA");
  addEventListener("beforeunload", (event) => hasEditedText() && event.preventDefault(), { signal: closed.signal });
  const onclose = () => {
    if (isRunning && trouble.textContent === UNKNOWN) notify(UNKNOWN, { isFailure: true }); // until `work` knows better
    closed.abort();
  };
  const [first, ...others] = actions;
  const element = open(h("dialog", { onkeydown, onclose }, h(
    "form",
    { onsubmit: (event) => { event.preventDefault(); run(first.work); } },
    h("h2", {}, title),
    text && h("p", {}, text),
    fields.map(({ label, input }) => h("label", {}, h("span", {}, label), input)),
    trouble,
    h(
      "p",
      { class: "actions" },
      h("button", { class: "primary" }, first.name),
      h("button", { type: "button", class: "quiet", onclick: () => (hasEditedText() && !isRunning ? leave() : element.close()) }, "Cancel"),
      others.map(({ name, work }) => h("button", { type: "button", class: "danger", onclick: () => run(work) }, name)),
    ),
  )), leave);
  return { run, isEdited, close: () => element.close(), insert: (child) => trouble.before(child) };
}
