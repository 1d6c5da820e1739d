// Small charts of the node's main metrics over the last ten minutes.

import { clock, duration, h, plural, s } from "./dom.js";

const MAX_SAMPLES = 300;

const bytes = (value) =>
  value < 1000 ? `${Math.round(value)} B/s` : value < 1e6 ? `${(value / 1e3).toFixed(1)} kB/s` : `${(value / 1e6).toFixed(1)} MB/s`;
const number = (value) => (value >= 10 ? Math.round(value) : Math.round(value * 10) / 10).toLocaleString("en");

const CHARTS = [
  ["writes", "Writes", (value) => `${number(value)}/s`, 1],
  ["bytes", "Peer traffic", bytes, 1000],
  ["alive", "Members alive", number, 1],
  ["records", "Records", number, 1],
  ["processor", "CPU", (value) => `${(value * 100).toFixed(1)} %`, 0.05],
  ["late", "Event loop lag", duration, 0.01],
];

export class Trends {
  constructor() {
    this.samples = [];
    this.cards = CHARTS.map(([name, title, show, least]) => {
      const now = h("strong", {}, "–");
      const line = s("path", { class: "line" });
      const area = s("path", { class: "area" });
      const plot = s("svg", { viewBox: "0 0 300 60", preserveAspectRatio: "none", role: "img" }, area, line);
      const card = h("figure", {}, h("figcaption", {}, title, now), plot);
      plot.addEventListener("pointermove", (event) => this.point(event, name, show, now));
      plot.addEventListener("pointerleave", () => this.draw());
      return { name, title, show, least, now, line, area, plot, card };
    });
    this.element = h("section", { class: "trends", "aria-label": "Recent metrics" }, this.cards.map(({ card }) => card));
  }

  get since() {
    return this.samples.at(-1)?.at ?? 0;
  }

  add(samples) {
    this.samples = [...this.samples, ...samples].slice(-MAX_SAMPLES);
    if (samples.length) this.draw();
  }

  draw() {
    const [first, last] = [this.samples[0], this.samples.at(-1)];
    if (!last) return;
    for (const { name, title, show, least, now, line, area, plot } of this.cards) {
      const values = this.samples.map((sample) => sample[name]);
      const high = Math.max(least, ...values) * 1.1;
      const x = (sample) => 300 - ((last.at - sample.at) / Math.max(last.at - first.at, 60)) * 300;
      const points = this.samples.map((sample) => `${x(sample).toFixed(1)},${(58 - (sample[name] / high) * 56).toFixed(1)}`);
      line.setAttribute("d", `M${points.join("L")}`);
      area.setAttribute("d", `M${x(first).toFixed(1)},60L${points.join("L")}L300,60Z`);
      now.textContent = show(last[name]);
      const minutes = plural(Math.max(1, Math.round((last.at - first.at) / 60)), "minute");
      plot.setAttribute("aria-label", `${title}: ${show(last[name])}, at most ${show(Math.max(...values))} in ${minutes}`);
    }
  }

  point(event, name, show, now) {
    const [first, last] = [this.samples[0], this.samples.at(-1)];
    if (!last) return;
    const box = event.currentTarget.getBoundingClientRect();
    const at = last.at - (1 - (event.clientX - box.left) / box.width) * Math.max(last.at - first.at, 60);
    const nearest = this.samples.reduce((a, b) => (Math.abs(b.at - at) < Math.abs(a.at - at) ? b : a));
    now.textContent = `${show(nearest[name])} at ${clock(nearest.at * 1000)}`;
  }
}
