// Draws the members as a ring. Lines are the links between neighbours, which also monitor each other. Writes are animated
// as they propagate along the links, several hundred times slower than in reality.

import { h, s } from "./dom.js";
import { shortenNames } from "./labels.js";

const MIN_WIDTH = 960;
const HEIGHT = 790;
const LETTER_WIDTH = 20; // of a label in its largest font
const RADIUS = 330;
const HOP = 700; // milliseconds that a write takes from a node to the next one
const MAX_LABELS = 12; // suspect or dead members that are labelled in a large ring; more would overlap
const MAX_WAVES = 3; // concurrent animations; more would overlap
const REDUCED_MOTION = matchMedia("(prefers-reduced-motion: reduce)");

const towards = ([x1, y1], [x2, y2]) => [((x1 + x2) / 2) * 0.45, ((y1 + y2) / 2) * 0.45];
const curve = (a, b) => `M${a.map(Math.round)}Q${towards(a, b).map(Math.round)} ${b.map(Math.round)}`;

export class Ring {
  constructor(select) {
    this.select = select;
    this.places = new Map();
    this.dots = new Map();
    this.monitors = {};
    this.members = new Map();
    this.waves = [];
    this.flashes = [];
    this.size = 0; // the radius of a member's dot
    this.canvas = h("canvas", { "aria-hidden": "true" });
    this.links = s("path", { class: "links" });
    this.watchers = s("path", { class: "watchers" });
    this.watched = s("path", { class: "watched" });
    this.nodes = s("g", { onkeydown: (event) => this.move(event) });
    this.element = s(
      "svg",
      { class: "ring", role: "group", "aria-label": "Members of the cluster" },
      this.links, this.watched, this.watchers, this.nodes,
    );
    this.setWidth(MIN_WIDTH);
  }

  setWidth(width) {
    this.width = Math.max(MIN_WIDTH, width);
    this.element.setAttribute("viewBox", [-this.width / 2, -HEIGHT / 2, this.width, HEIGHT].join(" "));
  }

  update(members, self, monitors, selected) {
    this.members = members;
    this.monitors = monitors;
    this.selected = selected;
    const names = [...members.keys()].sort((a, b) =>
      (members.get(a).zone ?? "").localeCompare(members.get(b).zone ?? "") ||
      a.localeCompare(b, "en", { numeric: true }));
    const layout = names.map((name) => `${name}/${members.get(name).zone}`).join();
    if (layout !== this.layout) this.lay(names);
    this.layout = layout;
    const doubtful = names.filter((name) => ["suspect", "dead", "stopped"].includes(members.get(name).status));
    this.element.toggleAttribute("data-crowded", doubtful.length > MAX_LABELS);
    for (const name of names) {
      const dot = this.dots.get(name);
      const { status } = members.get(name);
      const label = `${name}${name === self ? ", this node" : ""}, ${status}`;
      dot.setAttribute("class", `member ${status}${name === self ? " self" : ""}${name === selected ? " selected" : ""}`);
      dot.setAttribute("aria-label", label);
      dot.setAttribute("aria-pressed", name === selected);
      dot.querySelector("title").textContent = label;
    }
    this.draw();
  }

  lay(names) {
    const size = (this.size = Math.max(5, Math.min(24, 900 / names.length)));
    this.element.toggleAttribute("data-many", names.length > 60);
    const labels = shortenNames(names);
    const labelled = names.length <= 48;
    const zones = new Set(names.map((name) => this.members.get(name).zone ?? "")).size > 1;
    const letters = names.length <= 16 ? 26 : names.length <= 30 ? 21 : 16;
    const focused = document.activeElement?.closest?.(".member")?.dataset.name;
    this.places.clear();
    this.dots.clear();
    const radius = names.length > 1 ? RADIUS : 0;
    const far = radius + size + 12;
    // Leave room for the labels, or a narrow screen would cut off their ends.
    const longest = labelled ? Math.max(0, ...[...labels.values()].map((label) => label.length)) : 0;
    this.setWidth(2 * (far + longest * LETTER_WIDTH));
    names.forEach((name, index) => {
      const angle = (index / names.length) * 2 * Math.PI - Math.PI / 2;
      const [x, y] = [Math.cos(angle), Math.sin(angle)];
      this.places.set(name, [x * radius, y * radius]);
      const anchor = Math.abs(x) < 0.15 ? "middle" : x > 0 ? "start" : "end";
      const text = s("text", { x: x * far, y: y * far + letters * (0.35 + y * 0.35), "text-anchor": anchor, "font-size": letters }, labels.get(name),
        zones && s("tspan", { class: "zone" }, ` ${this.members.get(name).zone ?? ""}`));
      this.dots.set(name, s(
        "g",
        { "data-name": name, role: "button", tabindex: -1, onclick: () => this.select(name) },
        s("title"),
        s("circle", { class: "dot", cx: x * radius, cy: y * radius, r: size, "stroke-width": size / 8 }),
        labelled ? text : s("g", { class: "hidden" }, text),
      ));
    });
    this.nodes.replaceChildren(...this.dots.values());
    this.nodes.firstElementChild?.setAttribute("tabindex", 0);
    if (focused) this.dots.get(focused)?.focus();
  }

  lives(name) {
    return ["alive", "suspect"].includes(this.members.get(name)?.status);
  }

  // Pairs of a live member and one of its live monitors.
  pairs() {
    return Object.entries(this.monitors).flatMap(([name, monitors]) =>
      this.lives(name) ? monitors.filter((other) => this.lives(other)).map((other) => [name, other]) : []);
  }

  draw() {
    const pairs = this.pairs();
    const lines = (some) => some.map(([a, b]) => curve(this.places.get(a), this.places.get(b))).join("");
    this.links.setAttribute("d", lines(pairs));
    this.watchers.setAttribute("d", lines(pairs.filter(([name]) => name === this.selected)));
    this.watched.setAttribute("d", lines(pairs.filter(([, monitor]) => monitor === this.selected)));
  }

  move(event) {
    const steps = { ArrowRight: 1, ArrowDown: 1, ArrowLeft: -1, ArrowUp: -1 };
    const all = [...this.nodes.children];
    const index = all.indexOf(event.target);
    if (event.key === "Enter" || event.key === " ") this.select(event.target.dataset.name);
    else if (event.key in steps && index >= 0) {
      const next = all.at((index + steps[event.key]) % all.length);
      event.target.setAttribute("tabindex", -1);
      next.setAttribute("tabindex", 0);
      next.focus();
    } else return;
    event.preventDefault();
  }

  // Animates a write: each node forwards it to the neighbours that do not have it yet.
  wave(writer) {
    if (REDUCED_MOTION.matches || this.waves.length >= MAX_WAVES || !this.places.has(writer) || document.hidden) return;
    const neighbours = new Map();
    for (const [a, b] of this.pairs()) {
      neighbours.set(a, [...(neighbours.get(a) ?? []), b]);
      neighbours.set(b, [...(neighbours.get(b) ?? []), a]);
    }
    const hops = [];
    const reached = new Set([writer]);
    for (let hop = 0, front = [writer]; front.length; hop += 1) {
      const next = [];
      for (const from of front) {
        for (const to of neighbours.get(from) ?? []) {
          if (reached.has(to)) continue;
          reached.add(to);
          next.push(to);
          hops.push({ from: this.places.get(from), to: this.places.get(to), name: to, hop });
        }
      }
      front = next;
    }
    this.flash(writer);
    this.waves.push({ begun: performance.now(), hops, last: Math.max(0, ...hops.map(({ hop }) => hop)) + 1 });
    this.animate();
  }

  // A ring that grows from a member and fades.
  flash(name, status = "") {
    const place = this.places.get(name);
    if (!place || REDUCED_MOTION.matches || document.hidden) return;
    this.flashes.push({ place, begun: performance.now(), status, lasts: status ? 1800 : 500 });
    this.animate();
  }

  // Animations use a separate canvas above the SVG, so that the SVG is not repainted for each frame.
  animate() {
    if (this.moving) return;
    this.moving = true;
    const canvas = this.canvas;
    const context = canvas.getContext("2d");
    const colours = getComputedStyle(this.element);
    const colour = (name) => colours.getPropertyValue(`--${name || "accent"}-shown`);
    const size = this.size;
    const step = (now) => {
      const { width, height } = this.element.getBoundingClientRect();
      const ratio = devicePixelRatio;
      if (canvas.width !== Math.round(width * ratio)) canvas.width = Math.round(width * ratio);
      if (canvas.height !== Math.round(height * ratio)) canvas.height = Math.round(height * ratio);
      const scale = Math.min(width / this.width, height / HEIGHT) * ratio;
      context.setTransform(1, 0, 0, 1, 0, 0);
      context.clearRect(0, 0, canvas.width, canvas.height);
      context.setTransform(scale, 0, 0, scale, canvas.width / 2, canvas.height / 2);
      context.fillStyle = colour();
      for (const wave of this.waves) this.drawWave(context, wave, (now - wave.begun) / HOP);
      for (const { place, begun, status, lasts } of this.flashes) {
        const share = Math.max(0, (now - begun) / lasts);
        context.globalAlpha = Math.max(0, 0.8 * (1 - share));
        context.strokeStyle = colour(status);
        context.lineWidth = status ? 7 : 4;
        context.beginPath();
        context.arc(...place, size * (1 + share * (status ? 4 : 1)), 0, 2 * Math.PI);
        context.stroke();
        context.globalAlpha = 1;
      }
      this.waves = this.waves.filter(({ begun, last }) => (now - begun) / HOP < last);
      this.flashes = this.flashes.filter(({ begun, lasts }) => now - begun < lasts);
      this.moving = this.waves.length + this.flashes.length > 0;
      this.element.toggleAttribute("data-moving", this.waves.length > 0);
      if (this.moving) requestAnimationFrame(step);
      else context.clearRect(-this.width, -HEIGHT, 2 * this.width, 2 * HEIGHT);
    };
    requestAnimationFrame(step);
  }

  drawWave(context, wave, time) {
    for (const one of wave.hops) {
      const part = time - one.hop;
      if (part < 0 || one.done) continue;
      if (part >= 1) {
        one.done = true;
        this.flash(one.name);
        continue;
      }
      const share = part * part * (3 - 2 * part); // ease in and out
      const middle = towards(one.from, one.to);
      const [x, y] = [0, 1].map((axis) =>
        (1 - share) ** 2 * one.from[axis] + 2 * share * (1 - share) * middle[axis] + share ** 2 * one.to[axis]);
      context.beginPath();
      context.arc(x, y, Math.max(4, this.size / 3), 0, 2 * Math.PI);
      context.fill();
    }
  }
}
