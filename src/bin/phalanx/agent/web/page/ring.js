// Draws the nodes on a ring.
import { byId, clean } from "./dom.js";
import { STATUS_WORDS, span } from "./format.js";

const LABELS_MAX = 24;
const LABEL_LEN = 10;
const SVG = "http://www.w3.org/2000/svg";

function drawn(name, attributes, text) {
  const made = document.createElementNS(SVG, name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  if (text !== undefined) made.textContent = clean(text);
  return made;
}

const MARKS = {
  alive: (x, y, r) => drawn("circle", { cx: x, cy: y, r, class: "mark" }),
  left: (x, y, r) => drawn("circle", { cx: x, cy: y, r, class: "mark" }),
  suspect: (x, y, r) => drawn("path", { d: `M${x} ${y - r}L${x + r} ${y + r}H${x - r}Z`, class: "mark" }),
  dead: (x, y, r) => drawn("path", { d: `M${x - r} ${y - r}l${2 * r} ${2 * r}m0 ${-2 * r}l${-2 * r} ${2 * r}`, class: "mark" }),
};

/** Elides the middle, since names tend to differ at either end. */
const shorten = (text, most) =>
  text.length > most ? `${text.slice(0, Math.ceil(most / 2) - 1)}…${text.slice(-Math.floor(most / 2))}` : text;

/** Strips segments of the common prefix until the longest name fits. */
function withoutCommon(names, most) {
  const [first, last] = [[...names].sort()[0] ?? "", [...names].sort().at(-1) ?? ""];
  const same = [...first].findIndex((letter, at) => letter !== last[at]);
  const parts = [...first.slice(0, Math.max(same, 0)).matchAll(/[-._]/g)].map(({ index }) => index + 1);
  const longest = Math.max(...names.map((name) => name.length));
  const cut = [0, ...parts].find((cut) => longest - cut <= most) ?? parts.at(-1) ?? 0;
  return names.map((name) => name.slice(cut));
}

/** Abbreviates names: `lb-1` for `edge.lb-1.example.com`, if all names share the rest. */
export function shortNames(names, most) {
  const reversed = (all) => all.map((name) => [...name].reverse().join(""));
  const short = withoutCommon(reversed(withoutCommon(reversed(names), most)), most).map((name) => shorten(name, most));
  // Names that now collide share more with each other than with the rest.
  const places = new Map(short.map((text) => [text, []]));
  short.forEach((text, at) => places.get(text).push(at));
  for (const alike of places.values()) {
    if (alike.length === 1 || alike.length === names.length) continue;
    shortNames(alike.map((at) => names[at]), most).forEach((text, index) => { short[alike[index]] = text; });
  }
  return short;
}

/** Draws the nodes on a ring, with a gap between zones. */
export function showRing(nodes, lost) {
  const alive = nodes.filter((node) => node.status === "alive").length;
  const all = nodes.filter((node) => node.status !== "left").length;
  const ring = byId("ring");
  const zones = [...new Set(nodes.map((node) => node.zone ?? ""))];
  const places = nodes.length + (zones.length > 1 ? zones.length : 0);
  const turn = (place) => ((place / Math.max(places, 1)) * 2 - 0.5) * Math.PI;
  const at = (angle, radius) => [220 + radius * Math.cos(angle), 220 + radius * Math.sin(angle)].map((x) => +x.toFixed(1));
  const names = shortNames(nodes.map((node) => node.node_id), LABEL_LEN);
  // Leave room for the longest label.
  const letter = parseFloat(getComputedStyle(ring).fontSize) * 0.62;
  const radius = Math.min(150, 204 - letter * Math.max(8, ...names.map((name) => name.length)));
  const height = Math.min(220, radius + 16 + 6 * letter);
  ring.setAttribute("viewBox", `0 ${220 - height} 440 ${2 * height}`);
  const size = Math.max(2.5, Math.min(7, 380 / Math.max(nodes.length, 1)));
  const parts = [
    drawn("text", { x: 220, y: 222, class: "sum" }, `${alive} of ${all}`),
    drawn("text", { x: 220, y: 242, class: "quiet" }, "alive"),
  ];
  // Zone names go between the ring and the total.
  const room = Math.max(3, Math.floor((radius - 80) / letter));
  const zoneNames = shortNames(zones.map((zone) => zone || "no zone"), room);
  const labels = [];
  let place = 0;
  for (const [index, zone] of zones.entries()) {
    const members = nodes.filter((node) => (node.zone ?? "") === zone);
    if (zones.length > 1) {
      const [from, to] = [turn(place - 0.4), turn(place + members.length - 0.6)];
      const [[x1, y1], [x2, y2]] = [at(from, radius - 20), at(to, radius - 20)];
      const large = to - from > Math.PI ? 1 : 0;
      const d = `M${x1} ${y1}A${radius - 20} ${radius - 20} 0 ${large} 1 ${x2} ${y2}`;
      parts.push(drawn("path", { d, class: lost.has(zone) ? "arc lost" : "arc" }));
      if (zones.length <= 12 && (room > 4 || !zoneNames[index].includes("…"))) {
        const [x, y] = at((from + to) / 2, (radius + 42) / 2);
        parts.push(drawn("text", { x, y: y + 4, class: "quiet" }, zoneNames[index]));
      }
    }
    for (const node of members) {
      const [x, y] = at(turn(place), radius);
      const group = drawn("g", { class: node.status, "data-node": node.node_id });
      group.append((MARKS[node.status] ?? MARKS.left)(x, y, size));
      if (node.is_self) group.append(drawn("circle", { cx: x, cy: y, r: size + 5, class: "self" }));
      group.append(drawn("title", {}, `${node.node_id}, ${STATUS_WORDS[node.status]}`));
      parts.push(group);
      labels.push({ node, name: names[labels.length], angle: turn(place) });
      place += 1;
    }
    if (zones.length > 1) place += 1;
  }
  ring.replaceChildren(...parts, ...fitting(labels, radius + 16, letter));
}

/** Places the labels that fit, those of unhealthy nodes first. */
function fitting(labels, radius, letter) {
  const rank = ({ node }) => (node.status !== "alive" ? 0 : node.is_self ? 1 : 2);
  const wanted = labels.filter((label) => labels.length <= LABELS_MAX || rank(label) < 2);
  const [line, taken, texts] = [letter * 2.1, [], []];
  for (const { node, name, angle } of wanted.sort((a, b) => rank(a) - rank(b)).slice(0, LABELS_MAX)) {
    const report = node.is_self ? "this node" : node.status === "alive" ? span(node.rtt_ms) : STATUS_WORDS[node.status];
    const width = letter * Math.max(name.length, report.length);
    // Labels are aligned to the ring at its sides, and centred above and below it.
    const side = Math.abs(Math.cos(angle)) < 0.3 ? 0 : Math.sign(Math.cos(angle));
    const x = 220 + radius * Math.cos(angle);
    const y = 220 + (radius + line * Math.abs(Math.sin(angle))) * Math.sin(angle);
    const left = x - (width * (1 - side)) / 2;
    const isFree = taken.every((other) => left > other.left + other.width || other.left > left + width || Math.abs(y - other.y) > 2 * line);
    if (!isFree) continue;
    taken.push({ left, width, y });
    const anchor = ["end", "middle", "start"][side + 1];
    texts.push(drawn("text", { x, y: y - line * 0.1, "text-anchor": anchor }, name));
    texts.push(drawn("text", { x, y: y + line * 0.9, "text-anchor": anchor, class: "quiet" }, report));
  }
  return texts;
}
