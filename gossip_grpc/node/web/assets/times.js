// Times that count up or down without any write, by the node's clock.

import { nodeTime } from "./api.js";
import { duration, h } from "./dom.js";

const MIN_TTL = 0.001; // seconds

export const secondsLeft = ({ expireTime }) => Math.max((Date.parse(expireTime) - nodeTime()) / 1000, MIN_TTL);

const FORMATS = {
  left: (expireTime) => `in ${duration(secondsLeft({ expireTime }))}`,
  age: (time) => `for ${duration(Math.max(Math.round((nodeTime() - Date.parse(time)) / 1000), 0))}`,
};

export const liveTime = (format, time) => h("time", { datetime: time, "data-format": format }, FORMATS[format](time));

export function updateLiveTimes() {
  for (const time of document.querySelectorAll("time[data-format]")) time.textContent = FORMATS[time.dataset.format](time.dateTime);
}

export function describeLifetime({ expireTime, nodeBound, dot }) {
  const binding = nodeBound ? `, and is bound to the node ${dot.origin.nodeId}` : "";
  return h("p", {}, expireTime ? ["It expires ", liveTime("left", expireTime)] : "It has no TTL", `${binding}.`);
}
