// Times that count up or down without any write, by the node's clock.

import { nodeTime } from "./api.js";
import { duration, h } from "./dom.js";

const MIN_TTL = 0.001; // seconds

export const secondsLeft = ({ expireTime }) => Math.max((Date.parse(expireTime) - nodeTime()) / 1000, MIN_TTL);

const UNITS = { ms: 0.001, s: 1, m: 60, min: 60, h: 3600, d: 86400 };
const PART = /(\d+(?:\.\d*)?|\.\d+) *(ms|s|min|m|h|d) */g;

// The seconds of a text such as 90, 5m or 1h30m. NaN if it is no duration.
export function parseDuration(text) {
  const trimmed = text.trim();
  if (/^(\d+\.?\d*|\.\d+)$/.test(trimmed)) return Number(trimmed);
  if (!trimmed || trimmed.replace(PART, "")) return Number.NaN;
  return [...trimmed.matchAll(PART)].reduce((sum, [, number, unit]) => sum + number * UNITS[unit], 0);
}

const FORMATS = {
  left: (expireTime) => `in ${duration(secondsLeft({ expireTime }))}`,
  age: (time) => `for ${duration(Math.max(Math.round((nodeTime() - Date.parse(time)) / 1000), 0))}`,
};

export const liveTime = (format, time) => h("time", { datetime: time, "data-format": format }, FORMATS[format](time));

export function updateLiveTimes() {
  for (const time of document.querySelectorAll("time[data-format]")) time.textContent = FORMATS[time.dataset.format](time.dateTime);
}

export function describeLifetime({ expireTime, nodeBound, dot }, subject = "It") {
  const binding = nodeBound ? `, and is bound to the node ${dot.origin.nodeId}` : "";
  return h("p", {}, expireTime ? [`${subject} expires `, liveTime("left", expireTime)] : `${subject} has no TTL`, `${binding}.`);
}
