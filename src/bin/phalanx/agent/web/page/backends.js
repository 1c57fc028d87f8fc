// The backends, by pool, as a grid with a column for each balancer.
// A folded pool shows only its first troubled backends. An expanded backend gives its reasons.
import { byId, clicked, element, fillRows, setText } from "./dom.js";
import { matches, showFound, words } from "./filter.js";
import { byLevel, compare, listed, placeOf, plural, span, worstFirst } from "./format.js";
import { backendCells, cellAt, describe, poolCells, showCells, showLegend, takeColumns } from "./grid.js";

const UNFOLDED_MAX = 15; // with more backends, the ready ones would push the troubled ones of other pools out of sight
const FOLDED_ROWS = 12; // shared by the troubled pools, so that one cannot push another out of sight
const MORE_ROWS = 100; // a browser takes long to lay out many more rows of cells
const NAMED_MAX = 3; // balancers named for the commonest reason
const STATUS = { failing: "down", "partly down": "warn", unused: "warn", new: "left" };

const openedBackends = new Set(); // the keys of their rows
const unfolded = new Map(); // the reader's choice, by pool
const limits = new Map(); // the rows that the reader has asked for, by pool
let last = {};
let withoutColumn = 0;
let isAnyBalancerOff = false;

/** Whether the agent has left backends out, so that only it can apply a filter. */
export const isCut = () => last.count > last.backends?.length;

export function takeBalancers({ balancers = [], count = 0, ok = 0 }) {
  isAnyBalancerOff = ok < count;
  withoutColumn = takeColumns(balancers) + count - balancers.length;
  showBackends();
}

/** Keeps the backends for `takeBalancers`, whose message follows at once. `find` is the filter that the agent has applied. */
export function takeBackends(report, find) {
  last = { ...report, find };
}

export function showBackends() {
  const { backends = [], pools = [], count = 0, ready = 0, silent = [], routes = [] } = last;
  showRoutes(routes);
  setText(byId("backend-count"), count ? `${ready} of ${count} ready` : "");
  const members = new Map(pools.map((pool) => [pool.name, []]));
  for (const backend of backends) for (const pool of backend.pools.length ? backend.pools : [null]) members.get(pool).push(backend);
  const groups = pools.map((pool) => group(pool, members.get(pool.name)));
  groups.sort((a, b) => byLevel(a, b) || (a.name === null) - (b.name === null) || (a.ready > 0) - (b.ready > 0) || compare(a.name, b.name));
  const troubled = groups.filter((pool) => pool.level !== "ok").length;
  const rows = groups.flatMap((pool) => poolRows(pool, Math.max(2, Math.floor(FOLDED_ROWS / Math.max(troubled, 1)))));
  fillRows(byId("backend-rows"), rows);
  showLegend(new Set(rows.flatMap((row) => row.grid ?? []).map((cell) => cell.kind)));
  showFound("backend", isFoundByAgent() ? last.matching : new Set(groups.flatMap((pool) => pool.shown)).size);
  const isSearching = isCut() && !isFoundByAgent();
  const none = isAnyBalancerOff ? "No backend is known: a balancer lists its own only while it runs and answers." : "No backends yet.";
  setText(byId("no-backends"), !count ? none : isSearching ? "Searching …" : "No backend matches the filter.");
  byId("no-backends").hidden = rows.length > 0;
  const notes = rows.some(({ key }) => key[0] === "backend") ? ["Click a backend for its reasons."] : [];
  if (withoutColumn > 0) notes.push(`The grid leaves out ${plural(withoutColumn, "balancer")}; troubled ones get a column first.`);
  if (silent.length) notes.push(`Connections are not counted at ${silent.length > 3 ? `${silent.length} nodes` : silent.join(", ")}: no answer.`);
  setText(byId("backends-more"), notes.join(" "));
}

/** Updates the lines in place. A line that is made anew flashes, and loses its selection. */
function showRoutes(routes) {
  const list = byId("routes");
  while (list.children.length > routes.length) list.lastChild.remove();
  for (const [index, { text, level }] of routes.entries()) {
    const line = list.children[index] ?? list.appendChild(element("li"));
    const className = `status ${level === "ok" ? "note" : level}`;
    if (line.className !== className) line.className = className;
    setText(line, text[0].toUpperCase() + text.slice(1));
  }
}

const isFoundByAgent = () => isCut() && last.find === words.join(" ");
const isUnfolded = (pool) => unfolded.get(pool) ?? last.count <= UNFOLDED_MAX;
const limitOf = (pool) => limits.get(pool) ?? MORE_ROWS;
const isUnknown = (at) => at.answer?.is === "unknown";
const reasonOf = ({ why, health }) => why || (["healthy", "unknown"].includes(health.verdict) ? "" : health.reason);
const needsLook = (backend) =>
  backend.condition !== "ready" || Boolean(reasonOf(backend)) || backend.balancers.some((at) => at.differs || at.unusable);

/** Judges a pool, and filters and sorts its backends. The agent's counts include the backends that it has not sent. */
function group(pool, members) {
  const isEmpty = pool.ready === 0 && pool.name !== null && pool.conditions.new !== pool.count;
  const fails = ["down", "broken", "failing", "partly down"].some((condition) => pool.conditions[condition]);
  const isBad = isEmpty || fails || members.some(({ balancers }) => balancers.some(isUnknown));
  const level = isBad ? "bad" : pool.ready < pool.count || members.some(needsLook) ? "warn" : "ok";
  const shown = words.length ? members.filter((backend) => isMatch(pool.name, backend)) : members;
  shown.sort((a, b) => worstFirst(a.condition, b.condition) || needsLook(b) - needsLook(a) || compare(a.name, b.name));
  return { ...pool, level, shown };
}

/** The agent has the same rule, for the backends that it leaves out. */
function isMatch(pool, backend) {
  const { name, condition, entry, balancers } = backend;
  return matches(name, pool && `${pool}/${name}`, ...valuesIn(pool, backend, "address"), entry.zone, condition, balancers.some(isUnknown) ? "unknown" : null);
}

/** The rows of a pool. If it is folded, at most `room` backends have one. */
function poolRows(pool, room) {
  const { name, count, ready, shown } = pool;
  const rowsOf = (backends) => backends.flatMap((backend) => backendRows(name, backend));
  const line = (kind, text, isOpen) => [{ key: [kind, name], cells: [[text, "why rest", "", isOpen]] }];
  const upToLimit = (total) => {
    const first = shown.slice(0, limitOf(name));
    const rest = total - first.length;
    if (shown.length > first.length) return [...rowsOf(first), ...line("further", `${rest} more`, "false")];
    return [...rowsOf(first), ...(rest > 0 ? line("left-out", `${rest} more; use the filter to find them`) : [])];
  };
  // Nothing that matches a filter is folded away.
  if (words.length) {
    if (shown.length === 0 && (name === null || !matches(name))) return [];
    return [heading(pool, "matches"), ...upToLimit(isFoundByAgent() ? pool.matching : shown.length)];
  }
  if (isUnfolded(name)) return [heading(pool, "pool"), ...upToLimit(count)];
  const troubled = shown.filter(needsLook);
  const first = inTurns(troubled, room);
  const rest = Math.max(count - ready, troubled.length) - first.length;
  return [heading(pool, "pool"), ...rowsOf(first), ...(rest > 0 ? line("rest", `${rest} more in trouble`, "false") : [])];
}

/** Keeps `room` backends in their order. Conditions take turns, so that dead backends do not hide a drain. */
function inTurns(backends, room) {
  const turns = new Map();
  const ranked = backends.map((backend) => {
    turns.set(backend.condition, (turns.get(backend.condition) ?? 0) + 1);
    return { backend, turn: turns.get(backend.condition) };
  });
  const kept = new Set(ranked.sort((a, b) => a.turn - b.turn).slice(0, room).map(({ backend }) => backend));
  return backends.filter((backend) => kept.has(backend));
}

function heading(pool, kind) {
  const { name, level, ready, count, conditions } = pool;
  const grid = poolCells(pool);
  const others = Object.keys(conditions).sort(worstFirst).map((condition) => `${conditions[condition]} ${condition}`);
  const cells = [
    [name === null ? "Without a pool" : `Pool ${name}`, "pool", "", kind === "pool" ? String(isUnfolded(name)) : undefined],
    [`${ready} of ${count} ready`, `status ${level}`],
    gridCell(grid),
    [others.join(", "), "wide others"],
  ];
  return { key: [kind, name], cells, grid };
}

const gridCell = (grid) => (cell) => {
  if (!cell.firstChild) {
    cell.className = "grid";
    cell.append(Object.assign(document.createElement("div"), { className: "cells", role: "img" }));
  }
  const description = describe(grid);
  if (cell.firstChild.ariaLabel !== description) cell.firstChild.ariaLabel = description;
  showCells(cell.firstChild, grid);
};

function backendRows(pool, backend) {
  const { name, condition, entry, since_ago: since, drain_ends_in: endsIn } = backend;
  const key = ["backend", pool, name];
  const isOpened = openedBackends.has(JSON.stringify(key));
  const grid = backendCells(pool, backend);
  // `since` dates the state, and not a failure that has left it unchanged.
  const age = since == null || condition !== backend.state ? "" : `for ${span(since)}`;
  const end = endsIn == null ? "" : `ends in ${span(endsIn)}`;
  const cells = [
    [name, "name member", "", String(isOpened)],
    [condition, `status ${STATUS[condition] ?? condition}`, [age, end].filter(Boolean).join(", ")],
    gridCell(grid),
    [entry.zone ?? "–", "wide zone"],
    [fieldIn(pool, backend, "address"), "wide address"],
    [fieldIn(pool, backend, "weight"), "wide number"],
    [String(backend.open ?? "–"), "wide number"],
  ];
  const details = isOpened ? Object.entries(reasons(pool, backend)).filter(([, lines]) => lines.length > 0) : [];
  return [{ key, cells, grid }, ...details.map(([kind, lines]) => ({ key: [kind, pool, name], cells: [[lines.join("\n"), `why ${kind}`]] }))];
}

/** A field of the shared list, or else the values that the balancers' own configurations give it in a pool. */
function valuesIn(pool, { entry, balancers }, field) {
  if (entry[field] != null) return [entry[field]];
  const servers = balancers.flatMap((at) => at.servers ?? []).filter((server) => pool === null || server.pool === pool);
  return [...new Set(servers.map((server) => server[field]).filter((value) => value != null))];
}

const fieldIn = (pool, backend, field) => listed(valuesIn(pool, backend, field)) || "–";

/** The lines under an expanded backend. Each reason stands once, with the balancers that give it. */
function reasons(pool, backend) {
  const answers = new Map();
  for (const at of [...backend.balancers].sort((a, b) => compare(placeOf(a), placeOf(b)))) {
    const { kind, why } = cellAt(pool, backend, at);
    if (kind === "absent") continue;
    if (!answers.has(kind + why)) answers.set(kind + why, { kind, why, places: [] });
    answers.get(kind + why).places.push(placeOf(at));
  }
  const all = [...answers.values()].sort((a, b) => (a.kind === "used") - (b.kind === "used") || a.places.length - b.places.length);
  const where = (one) => {
    if (one !== all.at(-1) || one.places.length <= NAMED_MAX) return one.places.join(", ");
    return `${all.length === 1 ? "all" : "the other"} ${one.places.length} balancers`;
  };
  const unknown = all.filter(({ kind }) => kind === "unknown").map((one) => `Unknown at ${where(one)}: ${one.why}`);
  const known = all.filter(({ kind }) => kind !== "unknown").map((one) => `At ${where(one)}: ${one.why}`);
  const busy = backend.balancers.filter((at) => !at.answer && at.open > 0).sort((a, b) => b.open - a.open);
  if (busy.length > 0) known.push(`Open: ${busy.map((at) => `${at.open} at ${placeOf(at)}`).join(", ")}`);
  if (all.length === 0) known.push("No balancer reports this backend.");
  // The agent's reason for a backend that is still ready then only repeats those of the balancers.
  const isRepeated = backend.state === "ready" && (backend.used_at != null || backend.balancers.some((at) => at.kept));
  const otherHold = backend.held?.cause === "health" ? "" : backend.held?.why;
  const own = isRepeated ? otherHold : reasonOf(backend);
  const checks = backend.health.verdict === "unhealthy" && !own?.includes(backend.health.reason) ? backend.health.reason : "";
  const cause = [own, checks].filter((line) => line && !all.some(({ why }) => why === line));
  // A phone has no room for these columns.
  const narrow = [`${fieldIn(pool, backend, "address")}, zone ${backend.entry.zone ?? "–"}, weight ${fieldIn(pool, backend, "weight")}, ${backend.open ?? "–"} open`];
  return { cause, unknown, known, narrow };
}

byId("backend-rows").addEventListener("click", ({ target }) => {
  const key = clicked(target);
  if (key === undefined) return;
  const [kind, pool] = JSON.parse(key);
  if (kind === "pool" || kind === "rest") unfolded.set(pool, !isUnfolded(pool));
  else if (kind === "further") limits.set(pool, limitOf(pool) + MORE_ROWS);
  else if (!openedBackends.delete(key)) openedBackends.add(key);
  showBackends();
});
