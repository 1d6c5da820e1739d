// Shows names and values so that different ones look different, and edits a value without changing anything else.

import { plural } from "./dom.js";

// Joiners and the tags of flag emoji are ordinary text. Other invisible characters are not, nor spaces that HTML would hide.
const INVISIBLE = /(?![\u200c\u200d\u{e0020}-\u{e007f}])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]|(?<= ) /gu;

// Returns a name as it is, or as a JSON string if it could be taken for another one.
export function visible(name) {
  if (name && !/^["\s]|\s$/.test(name) && name.search(INVISIBLE) < 0) return name;
  const escape = (found) => found.split("").map((unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`).join("");
  return JSON.stringify(name).replace(INVISIBLE, escape);
}

export const quoted = (name) => `“${visible(name)}”`;

// Returns the text of a value. That includes bytes if they are UTF-8 without control characters, and is null for other bytes.
export function readText(value) {
  if (value?.data === undefined) return value?.text ?? "";
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(Uint8Array.from(atob(value.data), (byte) => byte.charCodeAt(0)));
    return /(?![\t\r\n])\p{Cc}/u.test(text) ? null : text;
  } catch {
    return null;
  }
}

export const toBase64 = (text) => btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

export function describeValue(value, showText = (text) => text) {
  const text = readText(value);
  if (value?.data === undefined) return showText(text);
  return `${plural(atob(value.data).length, "byte")}: ${text === null ? value.data : showText(text)}`;
}

// A text area turns each line ending into LF. This gives every line that was there before its own ending back.
export function restoreLineEndings(edited, original) {
  if (!original.includes("\r")) return edited;
  const endings = original.match(/\r\n?|\n/g);
  const [before, after] = [original.split(/\r\n?|\n/), edited.split("\n")];
  const byLine = Map.groupBy(endings.keys(), (index) => before[index]);
  const findEnding = (line, index) => endings[before.length === after.length ? index : byLine.get(line)?.shift()] ?? endings[0];
  return after.map((line, index) => (index + 1 < after.length ? line + findEnding(line, index) : line)).join("");
}
