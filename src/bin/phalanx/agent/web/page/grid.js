// The cells of the grid: what each balancer does with a backend, or with a whole pool.
import { byId, clean, element } from "./dom.js";
import { byLevel, compare, conditionOf, placeOf } from "./format.js";
import { shortNames } from "./ring.js";

const COLUMNS_MAX = 48;
const COLUMNS_FEW = 8; // more do not fit beside a name on a phone
const SHARE_FEW = 0.25;
const LABEL_LEN = 12;
/** The meaning of each kind of cell. Its colour and its sign are in style.css. */
const KINDS = {
  used: "in use",
  few: "a few fail or are out",
  some: "many fail or are out",
  failing: "fails",
  kept: "fails, but kept by the floor",
  open: "draining",
  out: "out of use",
  standby: "a standby in another zone",
  differs: "differs from the orders",
  unknown: "not known",
  absent: "not at this balancer",
};

/** The balancers that have a column, by zone and name. */
export let columns = [];

/** Chooses the columns. If there are too many, the troubled balancers stay. */
export function takeColumns(balancers) {
  const byZone = (a, b) => compare(a.zone ?? "", b.zone ?? "") || compare(placeOf(a), placeOf(b));
  const running = balancers.filter((one) => one.condition !== "stopped");
  columns = running.sort((a, b) => byLevel(a, b) || byZone(a, b)).slice(0, COLUMNS_MAX).sort(byZone);
  const table = byId("backend-rows").parentNode;
  table.classList.toggle("many", columns.length > COLUMNS_FEW);
  table.style.setProperty("--columns", columns.length);
  const isAlone = (one) => columns.every((other) => other === one || other.node_id !== one.node_id);
  const names = shortNames(columns.map((one) => (isAlone(one) ? one.node_id : placeOf(one))), LABEL_LEN);
  // A pool that is empty at most balancers is the fault of none.
  const isCommon = columns.filter((one) => one.level !== "ok").length > columns.length / 2;
  const levelOf = (one) => (isCommon && one.condition === "ok" ? "ok" : one.level);
  showCells(byId("columns"), columns.map((one, index) => ({ kind: `label ${levelOf(one)}-label`, why: conditionOf(one), text: names[index] })));
  return running.length - columns.length;
}

/** The cells of a backend in a pool. Each has a kind and a reason. */
export function backendCells(pool, backend) {
  const byPlace = new Map(backend.balancers.map((at) => [placeOf(at), at]));
  // A node that has not answered names no balancer.
  return columns.map((column) => {
    const at = byPlace.get(placeOf(column)) ?? byPlace.get(column.node_id);
    return at ? cellAt(pool, backend, at) : emptyCell(column);
  });
}

/** What one balancer does with a backend. */
export function cellAt(pool, backend, at) {
  const { answer, servers = [] } = at;
  const reasons = (at.unused ?? []).filter((one) => !one.is_used_elsewhere || pool === null || one.pool === pool);
  const unused = reasons.find((one) => one.cause === "failing") ?? reasons[0];
  if (answer?.is === "unknown") return { kind: "unknown", why: answer.because };
  if (at.silent) return { kind: "unknown", why: unused ? `no answer; last report: ${unused.why}` : "no answer" };
  if (pool !== null && servers.length > 0 && servers.every((server) => server.pool !== pool)) return { kind: "absent" };
  if (answer?.is === "open") return { kind: "open", why: [`${answer.count} open`, answer.why, at.differs].filter(Boolean).join("; ") };
  if (answer) return { kind: "out", why: answer.is };
  if (at.kept) return { kind: "kept", why: KINDS.kept };
  if (unused?.is_used_elsewhere) return { kind: "out", why: `in pool ${unused.pool}, ${unused.why}` };
  if (unused?.cause === "failing") return { kind: "failing", why: at.failed_check ? `${unused.why} (${at.failed_check})` : unused.why };
  if (unused) return { kind: "out", why: unused.why };
  if (at.unusable) return { kind: "failing", why: at.unusable };
  if (at.differs) return { kind: "differs", why: at.differs };
  if (at.obeys) return { kind: "out", why: backend.state };
  if (at.standby_in?.includes(pool)) return { kind: "standby", why: KINDS.standby };
  return { kind: "used", why: KINDS.used };
}

/** The cells of a pool. The agent's counts include the backends that it has not sent. */
export function poolCells(pool) {
  return columns.map((column) => {
    // A node may have any name, such as `constructor`.
    const own = (object, key) => (object && Object.hasOwn(object, key) ? object[key] : undefined);
    const counts = own(own(pool.at, column.node_id), column.balancer);
    if (!counts) return emptyCell(column);
    const { count, failing, out } = counts;
    return { kind: kindOfPool(counts), why: `${count - failing - out} of ${count} work` };
  });
}

function kindOfPool({ count, failing, out }) {
  const share = (failing + out) / count;
  if (share === 0) return "used";
  if (share === 1) return failing > 0 ? "failing" : "out";
  return share <= SHARE_FEW ? "few" : "some";
}

/** A balancer that does not answer may have any backend. */
const emptyCell = (column) => (column.backends == null ? { kind: "unknown", why: "no answer" } : { kind: "absent" });

/** Writes a row of cells into `box`, unless it has them. */
export function showCells(box, cells) {
  const titles = cells.map(({ kind, why }, index) => clean(`${placeOf(columns[index])}: ${why ?? KINDS[kind]}`));
  const classes = cells.map(({ kind }, index) => `cell ${kind}${index > 0 && columns[index].zone !== columns[index - 1].zone ? " zone-start" : ""}`);
  if (box.children.length !== cells.length) box.replaceChildren(...cells.map(() => element("span")));
  for (const [index, cell] of [...box.children].entries()) {
    if (cell.className !== classes[index]) cell.className = classes[index];
    if (cell.title !== titles[index]) cell.title = titles[index];
    if (cells[index].text !== undefined && cell.textContent !== cells[index].text) cell.textContent = cells[index].text;
  }
}

/** Says a row of cells in words, for screen readers. */
export function describe(cells) {
  const counted = Object.entries(KINDS).map(([kind, meaning]) => [meaning, cells.filter((cell) => cell.kind === kind).length]);
  return counted.filter(([, count]) => count > 0).map(([meaning, count]) => `${meaning}: ${count}`).join(", ");
}

/** Explains the kinds of cell that are shown. */
export function showLegend(kinds) {
  const shown = Object.keys(KINDS).filter((kind) => kinds.has(kind));
  if (byId("legend").dataset.kinds === shown.join()) return;
  byId("legend").dataset.kinds = shown.join();
  byId("legend").replaceChildren(...shown.map((kind) => {
    const item = element("span", KINDS[kind]);
    item.prepend(element("span", undefined, `cell ${kind}`));
    return item;
  }));
}
