// The live view's page. Data from peers is untrusted, and is only ever inserted as text.
// Rows are updated in place, which preserves scroll position, selection and focus.
"use strict";

const EVENTS_MAX = 600;
const CHANGES_MAX = 200;
const LABELS_MAX = 24;
const LABEL_LEN = 10;
const UNFOLDED_MAX = 15; // with more backends, the ready ones would push the troubled ones of other pools out of sight
const PLACES_MAX = 4; // balancers named per answer, until the backend is expanded
const STATE_EVERY_MS = 1500;
const STATE_LIMIT_MS = 8000; // a browser without a free connection would wait for ever
const SILENT_MS = 8000; // the agent sends a snapshot every 1 to 5 s
const AGAIN_MS = 2000;
const SVG = "http://www.w3.org/2000/svg";

const byId = (id) => document.getElementById(id);
const compare = new Intl.Collator("en", { numeric: true }).compare; // lb-2 before lb-10

/** Replaces bidirectional controls, with which a name could reverse the text that follows it. */
const clean = (text) => text.replace(/\p{Bidi_Control}/gu, "\ufffd");

function element(name, text, className) {
  const made = document.createElement(name);
  if (text !== undefined) made.textContent = clean(text);
  if (className) made.className = className;
  return made;
}

function setText(of, text) {
  if (of.textContent !== clean(text)) of.textContent = clean(text);
}

/** Updates a table body. `key` identifies an item's row, and `cells` returns [text, class, note, expanded] per cell.
 * The last cell spans the remaining columns. */
function fill(body, items, key, cells) {
  const rows = new Map([...body.children].map((row) => [row.dataset.key, row]));
  const [names, focused] = [new Set(items.map(key)), document.activeElement];
  for (const [name, row] of rows) if (!names.has(name)) row.remove();
  let before = null;
  for (const item of items) {
    const name = key(item);
    let row = rows.get(name);
    const wanted = cells(item);
    if (!row) {
      row = element("tr");
      row.dataset.key = name;
      wanted.forEach((_, index) => {
        const isHead = index === 0 && wanted.length > 1;
        const cell = row.appendChild(element(isHead ? "th" : "td"));
        if (isHead) cell.scope = "row";
        if (index === wanted.length - 1) cell.colSpan = body.parentNode.tHead.rows[0].cells.length - index;
      });
    }
    wanted.forEach(([text, className, more, isOpen], index) => {
      const cell = row.children[index];
      if (cell.className !== (className ?? "")) cell.className = className ?? "";
      if (cell.dataset.text !== text || (cell.dataset.more ?? "") !== (more ?? "")) {
        cell.dataset.text = text;
        cell.dataset.more = more ?? "";
        // A button makes the row expandable by keyboard.
        if (isOpen === undefined) cell.textContent = clean(text);
        else cell.replaceChildren(element("button", text, "opens"));
        if (more) cell.append(element("span", more, "more"));
      }
      if (isOpen !== undefined) cell.firstChild.ariaExpanded = isOpen;
    });
    const next = before ? before.nextSibling : body.firstChild;
    if (next !== row) body.insertBefore(row, next);
    before = row;
  }
  if (focused !== document.activeElement && body.contains(focused)) focused.focus({ preventScroll: true }); // its row has moved
}

// Formatting.

function span(ms) {
  if (ms === null || ms === undefined) return "–";
  if (ms < 1) return `${ms.toFixed(2)} ms`;
  if (ms < 10) return `${ms.toFixed(1)} ms`;
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 10_000) return `${(ms / 1000).toFixed(1)} s`;
  if (ms < 60_000) return `${Math.round(ms / 1000)} s`;
  if (ms < 3_600_000) return `${Math.round(ms / 60_000)} min`;
  return ms < 172_800_000 ? `${Math.round(ms / 3_600_000)} h` : `${Math.round(ms / 86_400_000)} days`;
}

const plural = (count, what) => `${count} ${what}${count === 1 ? "" : "s"}`;
const ago = (ms) => (ms < 1000 ? "now" : `${span(ms)} ago`);
const latency = (ms) => (ms < 1 ? "< 1 ms" : span(ms));
const clock = (moment) => new Date(moment).toLocaleTimeString([], { hour12: false });
const day = (moment) => new Date(moment).toLocaleDateString([], { day: "numeric", month: "short" });

// The filter. A row matches if each word is part of one of its fields.

let words = [];
const found = { balancer: 0, backend: 0, node: 0 };
let sayingFound;

const matches = (...fields) => words.every((word) => fields.some((field) => field?.toLowerCase().includes(word)));

function showFound(what, count) {
  found[what] = count;
  const counts = Object.entries(found).map(([what, count]) => plural(count, what));
  setText(byId("found"), words.length ? `Matching: ${counts.join(", ")}` : "");
}

function applyFilter() {
  words = byId("find").value.toLowerCase().split(/\s+/).filter(Boolean);
  showBalancers(lastBalancers);
  showBackends(lastBackends);
  showNodes();
  clearTimeout(sayingFound);
  if (words.length) sayingFound = setTimeout(() => say(byId("found").textContent), 500);
}

// Nodes.

const ORDER = ["dead", "suspect", "alive", "left", "down", "broken", "draining", "drained", "disabled", "ready"];
const worstFirst = (a, b) => ORDER.indexOf(a) - ORDER.indexOf(b);
const STATUS_WORDS = { alive: "alive", suspect: "suspected", dead: "dead", left: "left" };
const PROBE_WORDS = { answered: "answered", reached: "indirect", failed: "no answer", void: "unclear" };
let nodes = [];

function showView(view) {
  for (const name of opened.keys()) {
    const [before, now] = [nodes, view.nodes].map((all) => all.find((node) => node.node_id === name)?.status);
    if (before !== now) explain(name);
  }
  nodes = view.nodes.sort((a, b) => compare(a.zone ?? "", b.zone ?? "") || compare(a.node_id, b.node_id));
  setText(byId("cluster"), view.cluster ?? "phalanx");
  setText(byId("seen-by"), `as ${view.node_id} sees it, ${view.status}`);
  const alive = nodes.filter((node) => node.status === "alive").length;
  const all = nodes.filter((node) => node.status !== "left").length;
  const { level = "waiting", text = "" } = view.summary ?? {};
  const trouble = level === "bad" || level === "warn" ? `${level === "bad" ? "✖" : "▲"} ${clean(text.split(/[:;]/)[0])} · ` : "";
  document.title = `${trouble}${alive} of ${all} alive · ${view.cluster ?? "phalanx"}`;
  byId("verdict").dataset.level = level;
  setText(byId("verdict"), text);
  setText(byId("node-count"), summary());
  showNodes();
  showRing(alive, all, new Set(view.lost_zones));
  showLatencies(view.latencies);
  showTypes(view.types);
}

function summary() {
  const count = (status) => nodes.filter((node) => node.status === status).length;
  const counted = Object.keys(STATUS_WORDS).map((status) => [count(status), STATUS_WORDS[status]]);
  return counted.filter(([many]) => many > 0).map(([many, word]) => `${many} ${word}`).join(", ");
}

function showNodes() {
  const sorted = nodes.filter((node) => matches(node.node_id, node.zone, node.address, STATUS_WORDS[node.status]));
  sorted.sort((a, b) => worstFirst(a.status, b.status));
  showFound("node", sorted.length);
  byId("no-nodes").hidden = sorted.length > 0 || words.length === 0;
  // The cause of a death gets its own row, so that long names cannot squeeze it.
  const rows = sorted.flatMap((node) => {
    const reason = opened.get(node.node_id) ?? (node.status === "dead" && node.why);
    return reason ? [node, { node_id: `${node.node_id} why`, reason }] : [node];
  });
  fill(byId("node-rows"), rows, (node) => node.node_id, (node) => node.reason ? [[node.reason, "why"]] : [
    [node.node_id, "name", node.is_self ? "this node" : "", String(opened.has(node.node_id))],
    [STATUS_WORDS[node.status] ?? node.status, `status ${node.status}`, node.since_ms == null ? "" : `for ${span(node.since_ms)}`],
    [node.zone ?? "–", "zone"],
    [node.is_self || node.status !== "alive" ? "–" : span(node.rtt_ms), "number"],
    [node.is_self ? "–" : ago(node.heard_ms), "number wide"],
    [node.probe ? `${PROBE_WORDS[node.probe] ?? node.probe}, ${span(node.probed_ms)}` : "–", "probe"],
    [node.address, "wide"],
  ]);
}

// The output of `phalanx explain` for each expanded node.
const opened = new Map();

async function explain(name) {
  opened.set(name, "…");
  showNodes();
  let text;
  try {
    const answer = await fetch(`explain?${new URLSearchParams({ node: name })}`);
    text = (await answer.json()).text ?? "This node is no longer known.";
  } catch {
    text = "The agent does not answer.";
  }
  if (opened.has(name)) opened.set(name, text);
  showNodes();
}

/** The key of the expandable row that was clicked. Selecting text is not a click. */
function clicked(target) {
  const row = target.closest("tr");
  if (target.matches("button") || (row?.querySelector("button") && getSelection().isCollapsed)) return row.dataset.key;
}

byId("node-rows").addEventListener("click", ({ target }) => {
  const name = clicked(target);
  if (opened.delete(name)) showNodes();
  else if (name) explain(name);
});
byId("ring").addEventListener("click", ({ target }) => {
  const name = target.closest("g")?.dataset.node;
  if (!name) return;
  const row = () => [...byId("node-rows").children].find((row) => row.dataset.key === name);
  if (!row()) {
    byId("find").value = ""; // the filter hides it
    applyFilter();
  }
  if (!opened.has(name)) explain(name);
  row()?.scrollIntoView({ block: "nearest" });
});

// Balancers.

const LEVELS = ["bad", "warn", "ok"];
const byLevel = (a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level);
const placeOf = (at) => (at.balancer ? `${at.node_id}/${at.balancer}` : at.node_id);
let lastBalancers = {};

function showBalancers(report) {
  lastBalancers = report;
  const { balancers = [], count = 0, ok = 0 } = report;
  setText(byId("balancer-count"), count ? `${ok} of ${count} ok` : "");
  const shown = balancers.filter((one) => matches(placeOf(one), one.zone, one.condition));
  shown.sort((a, b) => byLevel(a, b) || compare(placeOf(a), placeOf(b)));
  const rows = shown.flatMap((one) => {
    const cells = [
      [placeOf(one), "name"],
      [one.condition, `status ${one.level}`],
      [one.zone ?? "–", "zone"],
      [String(one.open ?? "–"), "number"],
    ];
    const row = { key: ["balancer", placeOf(one)], cells };
    return one.why ? [row, { key: ["cause", placeOf(one)], cells: [[one.why, "why cause"]] }] : [row];
  });
  fillRows(byId("balancer-rows"), rows);
  showFound("balancer", shown.length);
  setText(byId("no-balancers"), count ? "No balancer matches the filter." : "No balancers yet.");
  byId("no-balancers").hidden = shown.length > 0;
  setText(byId("balancers-more"), leftOut(count - balancers.length, "balancer"));
}

/** Fills a table with rows of several kinds. Keys are lists, since a name can be any text. */
const fillRows = (body, rows) => fill(body, rows, (row) => JSON.stringify(row.key), (row) => row.cells);

const leftOut = (count, what) =>
  count > 0 ? `The page and its filter leave out ${plural(count, what)}; “phalanx ${what}s” lists all.` : "";

// Backends, by pool. A folded pool shows only the backends that are not ready, or have a remark.

const openedBackends = new Set(); // the keys of their rows
const unfolded = new Map(); // the reader's choice, by pool
let lastBackends = {};

byId("backend-rows").addEventListener("click", ({ target }) => {
  const key = clicked(target);
  if (key === undefined) return;
  const [kind, pool] = JSON.parse(key);
  if (kind === "pool") unfolded.set(pool, !isUnfolded(pool));
  else if (!openedBackends.delete(key)) openedBackends.add(key);
  showBackends(lastBackends);
});

const isUnfolded = (pool) => unfolded.get(pool) ?? lastBackends.count <= UNFOLDED_MAX;
const isUnknown = (at) => at.answer?.is === "unknown";
const failsAt = (at) => at.unused?.some(({ cause, is_used_elsewhere: isPartly }) => cause === "failing" && !isPartly);
const isFailing = ({ state, balancers }) => state === "down" || state === "broken" || balancers.some((at) => isUnknown(at) || failsAt(at));
const reasonOf = ({ why, health }) => why || (["healthy", "unknown"].includes(health.verdict) ? "" : health.reason);
const needsLook = (backend) =>
  backend.state !== "ready" || Boolean(reasonOf(backend)) || backend.balancers.some((at) => at.differs || at.unusable);

function showBackends(report) {
  lastBackends = report;
  const { backends = [], pools = [], count = 0, ready = 0, silent = [] } = report;
  setText(byId("backend-count"), count ? `${ready} of ${count} ready` : "");
  backends.sort((a, b) => worstFirst(a.state, b.state) || needsLook(b) - needsLook(a) || compare(a.name, b.name));
  const members = new Map(pools.map((pool) => [pool.name, []]));
  for (const backend of backends) for (const pool of backend.pools.length ? backend.pools : [null]) members.get(pool).push(backend);
  const groups = pools.map((pool) => group(pool, members.get(pool.name)));
  groups.sort((a, b) => (a.name === null) - (b.name === null) || byLevel(a, b) || compare(a.name, b.name));
  const rows = groups.flatMap(poolRows);
  fillRows(byId("backend-rows"), rows);
  showFound("backend", new Set(groups.flatMap((pool) => pool.matching)).size);
  setText(byId("no-backends"), count ? "No backend matches the filter." : "No backends yet.");
  byId("no-backends").hidden = rows.length > 0;
  const notes = [leftOut(count - backends.length, "backend")];
  if (silent.length) notes.push(`Connections are not counted at ${silent.length > 3 ? `${silent.length} nodes` : silent.join(", ")}: no answer.`);
  setText(byId("backends-more"), notes.join(" ").trim());
}

/** Judges a pool, and filters its backends. The agent's counts include the backends that it has not sent. */
function group(pool, members) {
  const isEmpty = pool.ready === 0 && pool.name !== null;
  const level = isEmpty || members.some(isFailing) ? "bad" : pool.ready < pool.count || members.some(needsLook) ? "warn" : "ok";
  const matching = members.filter((backend) => {
    const { name, state, entry, balancers } = backend;
    return matches(name, pool.name, fieldIn(pool.name, backend, "address"), entry.zone, state, balancers.some(isUnknown) ? "unknown" : null);
  });
  return { ...pool, level, matching };
}

function poolRows({ name, level, ready, count, matching }) {
  const title = name === null ? "Without a pool" : `Pool ${name}`;
  const sum = [`${ready} of ${count} ready`, `status ${level}`];
  // Nothing that matches a filter is folded away.
  if (words.length) {
    const heading = { key: ["matches", name], cells: [[title, "pool"], sum] };
    return matching.length || (name !== null && matches(name)) ? [heading, ...matching.flatMap((one) => backendRows(name, one))] : [];
  }
  const heading = { key: ["pool", name], cells: [[title, "pool", "", String(isUnfolded(name))], sum] };
  return [heading, ...(isUnfolded(name) ? matching : matching.filter(needsLook)).flatMap((one) => backendRows(name, one))];
}

/** A field of the shared list, or else the values that the balancers' own configurations give it in a pool. */
function fieldIn(pool, { entry, balancers }, field) {
  const servers = balancers.flatMap((at) => at.servers ?? []).filter((server) => pool === null || server.pool === pool);
  const values = new Set(servers.map((server) => server[field]).filter((value) => value != null));
  return String(entry[field] ?? (listed([...values]) || "–"));
}

function backendRows(pool, backend) {
  const { name, state, entry, since_ago: since } = backend;
  const key = ["backend", pool, name];
  const isOpened = openedBackends.has(JSON.stringify(key));
  const partly = backend.used_at == null ? "" : `at ${backend.used_at} of ${backend.balancers.length}`;
  const cells = [
    [name, "name member", "", String(isOpened)],
    [state, `status ${state}`, since == null ? partly : `for ${span(since)}`],
    [reasonOf(backend) || "–", "wide name"],
    [entry.zone ?? "–", "wide zone"],
    [fieldIn(pool, backend, "address"), "wide address"],
    [fieldIn(pool, backend, "weight"), "wide number"],
    [String(backend.open ?? "–"), "number"],
  ];
  const narrow = [reasonOf(backend)].filter(Boolean); // a phone has no room for that column
  const details = Object.entries({ narrow, ...atBalancers(backend, isOpened) }).filter(([, lines]) => lines.length > 0);
  const detail = ([kind, lines]) => ({ key: [kind, pool, name], cells: [[lines.join("\n"), `why ${kind}`]] });
  return [{ key, cells }, ...details.map(detail)];
}

/** The lines under a backend: unknown answers, manual overrides and, if it is draining or expanded, all other answers. */
function atBalancers({ state, balancers }, isOpened) {
  const sorted = [...balancers].sort((a, b) => b.open - a.open || compare(placeOf(a), placeOf(b)));
  // Balancers that say the same share a line.
  const lines = (say, line) => {
    const places = new Map();
    for (const at of sorted) for (const text of say(at).filter(Boolean)) places.set(text, [...(places.get(text) ?? []), placeOf(at)]);
    return [...places].map(([text, all]) => line(text, isOpened ? all.join(", ") : listed(all)));
  };
  const unknown = lines((at) => [at.answer?.because], (cause, places) => `Unknown at ${places}: ${cause}`);
  // The reason beside the state has the balancers that use the backend in no pool.
  const inPools = (at) => (at.unused ?? []).filter((one) => one.is_used_elsewhere).map((one) => `in pool ${one.pool}, ${one.why}`);
  const remarks = (at) => [at.differs, at.unusable, ...inPools(at)].filter((text) => text !== at.answer?.because);
  const known = lines(remarks, (text, places) => `At ${places}: ${text}`);
  if (state === "draining" || isOpened) {
    const answers = lines((at) => [answerOf(at)], (text, places) => `${places}: ${text}`);
    const shown = isOpened ? answers : answers.slice(0, PLACES_MAX);
    known.push(...shown);
    if (shown.length < answers.length) known.push("Expand the backend for the other balancers.");
    if (balancers.length === 0) known.push("No balancer reports a connection.");
  }
  return { unknown, known };
}

/** A balancer's answer on a drain unless that is unknown, or else its connections. */
function answerOf({ answer, silent, open }) {
  if (!answer) return silent ? "no answer" : `${open} open`;
  if (answer.is === "open") return answer.why ? `${answer.count} open; ${answer.why}` : `${answer.count} open`;
  return answer.is === "unknown" ? "" : answer.is;
}

const listed = (all) => all.slice(0, PLACES_MAX).join(", ") + (all.length > PLACES_MAX ? ` and ${all.length - PLACES_MAX} more` : "");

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
function shortNames(names, most) {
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
function showRing(alive, all, lost) {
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

// Events. Screen readers get only node and backend events, in batches.

const SEVERE = ["node-dead", "node-conflict", "isolation-suspected", "zone-unreachable", "record-forged", "identity-reload-failed"];
const WARNINGS = ["node-suspect", "identity-expiring", "revocation-list-stale", "record-quarantined", "state-file-fault", "lagged"];
const VERBS = {
  "node-join": "has joined",
  "node-leave": "has left",
  "node-suspect": "is suspected",
  "node-alive": "is alive again",
  "node-dead": "is dead",
  "node-update": "has changed",
  "zone-unreachable": "does not answer",
  "zone-reachable": "answers again",
};
let toSay = [];
let saying;

const WEIGHTS = { down: "severe", broken: "severe", draining: "warning" };

/** An order with its author first. The certificate has a place of its own, which the author's text cannot take. */
function orderEvent({ what, who, why, signer, node_id: node, ...event }) {
  const text = `${who || node || "Order"}: ${what}${why ? ` (${why})` : ""}`;
  const detail = signer ? `signed by ${signer.node_id}, certificate ${signer.serial}` : node && `at ${node}`;
  return { ...event, text, detail };
}

function note({ kind, timestamp, text, node_id: node, zone, detail, state }, isNews = true) {
  const isChange = kind === "state-changed" || kind === "left-out";
  const subject = zone ? `Zone ${zone}` : node;
  const head = VERBS[kind] && subject ? `${subject} ${VERBS[kind]}` : text;
  const weight = SEVERE.includes(kind) ? "severe" : WARNINGS.includes(kind) ? "warning" : (WEIGHTS[state] ?? "");
  list(timestamp, head, isChange ? "change" : "", weight, detail);
  if (!isChange && isNews) say(head);
}

/** Lists events from the agent's history, skipping those that a reconnect replays. */
function noteAll(events) {
  const isNews = noted.size > 0;
  for (const event of events) {
    const name = `${event.timestamp} ${event.text}`;
    if (noted.has(name)) continue;
    noted.add(name);
    if (noted.size > EVENTS_MAX) noted.delete(noted.values().next().value);
    note(event.kind === "order" ? orderEvent(event) : event, isNews);
  }
}
const noted = new Set();

function list(timestamp, text, className, weight, detail) {
  const row = element("li", undefined, className);
  const time = element("time", clock(timestamp));
  if (day(timestamp) !== day(Date.now())) time.append(element("span", day(timestamp), "detail"));
  time.dateTime = new Date(timestamp).toISOString();
  const said = element("span", text, weight);
  if (detail) said.append(element("span", detail, "detail"));
  row.append(time, said);
  const rows = byId("event-rows");
  rows.prepend(row);
  // Separate limits, so that a stream of writes cannot evict an incident.
  rows.querySelectorAll("li.change")[CHANGES_MAX]?.remove();
  rows.querySelectorAll("li:not(.change)")[EVENTS_MAX]?.remove();
  byId("no-events").hidden = true;
}

function say(text) {
  toSay.push(text);
  saying ??= setTimeout(() => {
    const rest = toSay.length > 3 ? `, and ${toSay.length - 3} more events` : "";
    byId("said").textContent = toSay.slice(0, 3).join(". ") + rest;
    [toSay, saying] = [[], undefined];
  }, 1500);
}

// Rate limits. The section is hidden in a cluster that uses none.

function showLimits({ rules, limited, count }) {
  byId("limit-section").hidden = count + limited.length === 0;
  const shown = count > rules.length ? `${rules.length} of ` : "";
  setText(byId("limit-count"), `${shown}${plural(count, "rule")}, ${plural(limited.filter((one) => !one.dry_run).length, "key")} limited now`);
  fill(byId("rule-rows"), rules, (rule) => rule.name, (rule) => [
    [rule.name, "name"],
    [rule.keys, "key"],
    [rule.dry_run ? `${rule.rate} (dry run)` : rule.rate, "name", rule.shared ? "for the sum of keys" : ""],
  ]);
  fill(byId("limited-rows"), limited, (one) => JSON.stringify([one.key, one.limit]), (one) => [
    [one.key, "key"],
    [one.dry_run ? `${one.limit} (dry run)` : one.limit, "wide name"],
    [one.nodes.length > 4 ? plural(one.nodes.length, "node") : one.nodes.join(", "), "name"],
    [String(one.denied), "number"],
  ]);
  byId("no-limited").hidden = limited.length > 0;
}

// Replication latency.

function showLatencies(latencies) {
  byId("no-latency").hidden = latencies.length > 0;
  latencies.sort((a, b) => compare(a.node_id, b.node_id));
  fill(byId("latency-rows"), latencies, (writer) => writer.node_id, (writer) => [
    [writer.node_id, "name"],
    [String(writer.changes), "number"],
    [latency(writer.median), "number"],
    [latency(writer.p99), "number"],
  ]);
}

/** Whether a type is internal, or has a section of its own. The table does not open on such a type. */
const isBuiltIn = (name) => ["backend", "health", "circuit-breaker", "drain", "conntrack", "haproxy-stick-table"].includes(name) || name.startsWith("lb-");

// State. The table is reloaded when its type changes, at most every 1.5 s.

let reading; // aborts the request in progress
let pause; // the timer that delays the next reload
let isStale = false;
let counted = "";
let wanted = ""; // the selected type, remembered while it has no records
let table; // the last result, with its query
let fault = "";

function showTypes(types) {
  const choice = byId("type");
  const names = types.map((type) => type.name);
  const before = choice.value;
  if (names.join("\n") !== [...choice.options].map((option) => option.value).join("\n")) {
    choice.replaceChildren(...names.map((name) => new Option(name, name)));
    const kept = [wanted, isBuiltIn(before) ? "" : before, names.find((name) => !isBuiltIn(name))];
    choice.value = kept.find((name) => names.includes(name)) ?? "";
  }
  for (const [index, type] of types.entries()) setText(choice.options[index], `${type.name} (${type.records})`);
  const now = JSON.stringify(types);
  if (choice.value !== before) showType();
  else if (now !== counted) readState();
  else showState(); // updates the ages
  counted = now;
}

/** Switches type. Clears the table first, so that old rows never appear under the new name. */
function showType() {
  table = undefined;
  showState();
  loadState();
}

function readState() {
  isStale = true;
  if (!reading && !pause) loadState();
}

/** Loads the table, superseding any request in progress. */
async function loadState() {
  reading?.abort();
  clearTimeout(pause);
  pause = setTimeout(() => { pause = undefined; if (isStale) readState(); }, STATE_EVERY_MS);
  isStale = false;
  const mine = new AbortController();
  reading = mine;
  const limit = setTimeout(() => {
    isStale = true; // retry
    mine.abort(new Error(`no answer for ${span(STATE_LIMIT_MS)}; are too many pages open?`));
  }, STATE_LIMIT_MS);
  const asked = { type: byId("type").value, filter: byId("filter").value };
  let [read, failed] = [undefined, ""];
  try {
    const answer = await fetch(`state?${new URLSearchParams(asked)}`, { signal: mine.signal });
    if (!answer.ok) throw new Error(await answer.text());
    read = { ...asked, ...(await answer.json()), at: performance.now() };
  } catch (error) {
    failed = `The table could not be read: ${error.message}`;
  } finally {
    clearTimeout(limit);
  }
  if (reading !== mine) return;
  [reading, fault] = [undefined, failed];
  if (read || table?.filter !== asked.filter) table = read;
  showState();
  if (isStale) readState();
}

function showState() {
  const { records = [], more, at, filter } = table ?? {};
  const since = performance.now() - at;
  let last;
  fill(byId("state-rows"), records, (record) => JSON.stringify([record.key, record.source]), (record) => {
    const isAgain = record.key === last;
    last = record.key;
    return [
      [record.key, isAgain ? "key quiet-key" : "key"],
      [record.source, "name"],
      [record.value, "value"],
      [ago(record.age_ms + since), "number"],
    ];
  });
  const none = filter ? `No key of this type contains “${filter}”.` : "This type has no records.";
  setText(byId("no-state"), byId("type").value ? none : byId("type").length ? "Only internal state is shared; choose a type to see it." : "No state is shared yet.");
  byId("no-state").hidden = records.length > 0 || (byId("type").value && !table);
  setText(byId("state-more"), fault || (more ? `The first ${records.length} by key; filter to see others.` : ""));
}

// The event stream. Browsers allow six connections per host, so a hidden page closes its own.

const HANDLERS = {
  view: showView,
  backends: showBackends,
  balancers: showBalancers,
  limits: showLimits,
  events: noteAll,
  "left-out": ({ changes }) => {
    note({ kind: "left-out", timestamp: Date.now(), text: `${changes} more record changes` });
    readState();
  },
  event: (event) => {
    note(event);
    if (event.state_type && event.state_type === byId("type").value) readState();
  },
};
const NO_ANSWER = "the agent does not answer";
const HIDDEN = "hidden";
let connection;
let heard; // time of the last message
let isOld = false; // the page shows stale data
let isLost = false; // the stream failed, rather than being paused

async function follow() {
  for (;;) {
    while (document.hidden) await new Promise((next) => document.addEventListener("visibilitychange", next, { once: true }));
    connection = new AbortController();
    const reason = await listen(connection);
    if (connection.signal.reason === HIDDEN) {
      age("waiting", "paused while hidden");
      continue;
    }
    age("lost", `${reason}; trying again`);
    if (!isLost) say(heard ? `${reason}. Showing data from ${clock(heard)}` : reason);
    isLost = true;
    await new Promise((next) => setTimeout(next, AGAIN_MS));
  }
}

/** Reads the stream until it ends or times out, and returns the reason. */
async function listen(ending) {
  let silence;
  const expect = () => {
    clearTimeout(silence);
    silence = setTimeout(() => ending.abort(), SILENT_MS);
  };
  expect();
  try {
    const answer = await fetch("live", { signal: ending.signal });
    if (!answer.ok) return (await answer.text()).trim().replace(/\.$/, "");
    const pieces = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = ""; ; ) {
      const { value, done } = await pieces.read();
      if (done) return NO_ANSWER;
      expect();
      const messages = (rest + value).split("\n\n");
      rest = messages.pop();
      messages.forEach(take);
    }
  } catch {
    return NO_ANSWER;
  } finally {
    clearTimeout(silence);
    ending.abort();
  }
}

/** Handles one server-sent event. */
function take(message) {
  try {
    // A value may hold U+2028, which `.` takes for the end of a line.
    const [, name, data] = message.match(/^event: (.*)\ndata: ([^\n]*)$/);
    if (isOld || isLost) renew();
    heard = Date.now();
    link("live", "live");
    HANDLERS[name]?.(JSON.parse(data));
  } catch (error) {
    reportError(error); // keep reading
  }
}

/** Marks the page as stale. */
function age(state, text) {
  link(state, text);
  if (!heard || isOld) return;
  isOld = true;
  document.body.classList.add("old");
  setText(byId("seen-by"), `as it was at ${clock(heard)}`);
  document.title = `out of date · ${byId("cluster").textContent}`;
}

function renew() {
  document.body.classList.remove("old");
  if (isOld) list(Date.now(), `Not connected since ${clock(heard)}: record changes in between are not listed.`, "gap", "");
  if (isLost) say("The agent answers again");
  [isOld, isLost] = [false, false];
  loadState();
}

function link(state, text) {
  byId("link").dataset.link = state;
  setText(byId("link"), text);
}

byId("type").addEventListener("change", () => { wanted = byId("type").value; showType(); });
byId("find").addEventListener("input", applyFilter);
byId("filter").addEventListener("input", loadState);
document.addEventListener("visibilitychange", () => { if (document.hidden) connection?.abort(HIDDEN); });
const showChanges = () => document.body.classList.toggle("with-changes", byId("with-changes").checked);
byId("with-changes").addEventListener("change", showChanges);
showChanges();
applyFilter(); // a browser may restore the field
follow();
