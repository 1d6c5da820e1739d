// DOM helpers. Text is never inserted as HTML, because keys and values are untrusted.

const SVG = "http://www.w3.org/2000/svg";
const CONTROLS = "button, a, input";

function fill(element, properties, children) {
  for (const [name, value] of Object.entries(properties ?? {})) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  show(element, children);
  return element;
}

// Replaces an element's children. Children may be lists, and null or false for none.
export function show(element, ...children) {
  element.replaceChildren(...children.flat(Infinity).filter((child) => child != null && child !== false));
}

export const h = (tag, properties, ...children) => fill(document.createElement(tag), properties, children);
export const s = (tag, properties, ...children) => fill(document.createElementNS(SVG, tag), properties, children);

// Renders items as the children of a parent. Unchanged items keep their element, and so their focus and selection.
export function reconcile(parent, items, key, make) {
  const known = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  const first = known.size === 0;
  let place = parent.firstElementChild;
  for (const item of items) {
    const name = key(item);
    const state = JSON.stringify(item);
    let element = known.get(name);
    known.delete(name);
    if (element?.dataset.state !== state) {
      const next = make(item);
      next.dataset.key = name;
      next.dataset.state = state;
      if (!first) next.classList.add("changed");
      if (element) {
        if (place === element) place = next;
        keepFocus(element, () => element.replaceWith(next), next);
      }
      element = next;
    }
    if (element === place) place = place.nextElementSibling;
    else keepFocus(element, () => parent.insertBefore(element, place));
  }
  for (const element of known.values()) {
    const [hadFocus, neighbour] = [element.contains(document.activeElement), element.previousElementSibling ?? element.nextElementSibling];
    element.remove();
    if (hadFocus) (neighbour?.querySelector(CONTROLS) ?? findFallback(parent))?.focus();
  }
}

// Where the focus goes if its control is gone.
export const findFallback = (element) => (element.closest("dialog") ?? document.getElementById("view")).querySelector(CONTROLS);

// Makes a change that removes or moves controls, and then focuses the one in the same place.
export function keepFocus(element, change, successor = element) {
  const index = [...element.querySelectorAll(CONTROLS)].indexOf(document.activeElement);
  change();
  const controls = successor.querySelectorAll(CONTROLS);
  if (index >= 0) (controls[index] ?? controls[0])?.focus({ preventScroll: true });
}

// Gives each cell the name of its column, for a narrow screen that shows no header.
export function labelCells(row, columns) {
  let column = 0;
  for (const cell of row.cells) {
    if (cell.tagName === "TD" && cell.colSpan === 1 && columns[column]) cell.dataset.label = columns[column];
    column += cell.colSpan;
  }
  return row;
}

export const compareNames = new Intl.Collator("en", { numeric: true }).compare;

export function plural(count, noun) {
  return `${Number(count).toLocaleString("en")} ${noun}${Number(count) === 1 ? "" : "s"}`;
}

export function size(bytes) {
  if (bytes < 1e6) return `${Math.ceil(bytes / 1e3)} kB`;
  return bytes < 1e9 ? `${(bytes / 1e6).toFixed(1)} MB` : `${(bytes / 1e9).toFixed(1)} GB`;
}

// Formats seconds: 12 s, 5 min, 3 h, 2 days.
export function duration(seconds) {
  if (seconds === 0) return "0 s";
  if (seconds < 0.001) return `${Math.round(seconds * 1e6)} µs`;
  if (seconds < 1) return `${Math.round(seconds * 1e3)} ms`;
  if (seconds < 100) return `${Math.round(seconds)} s`;
  if (seconds < 6000) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

export const clock = (time) => new Date(time).toLocaleTimeString("en-GB");
