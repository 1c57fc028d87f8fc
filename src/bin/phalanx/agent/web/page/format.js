// Formats and orders times, counts and names.

const PLACES_MAX = 4;

export const compare = new Intl.Collator("en", { numeric: true }).compare; // lb-2 before lb-10
const ORDER = ["dead", "suspect", "alive", "left", "down", "broken", "failing", "partly down", "draining", "drained", "disabled", "unused", "new", "ready"];
export const worstFirst = (a, b) => ORDER.indexOf(a) - ORDER.indexOf(b);
export const STATUS_WORDS = { alive: "alive", suspect: "suspected", dead: "dead", left: "left" };
const LEVELS = ["bad", "warn", "ok"];
export const byLevel = (a, b) => LEVELS.indexOf(a.level) - LEVELS.indexOf(b.level);
export const placeOf = (at) => (at.balancer ? `${at.node_id}/${at.balancer}` : at.node_id);
/** A balancer that obeys, but has no backend for some pool, is not called ok. */
export function conditionOf({ condition, level, departed }) {
  if (departed) return "departed";
  return condition === "ok" && level !== "ok" ? "empty pool" : condition;
}

export function span(ms) {
  if (ms === null || ms === undefined) return "–";
  if (ms < 1) return `${ms.toFixed(2)} ms`;
  if (ms < 10) return `${ms.toFixed(1)} ms`;
  if (ms < 1000) return `${Math.round(ms)} ms`;
  if (ms < 10_000) return `${(ms / 1000).toFixed(1)} s`;
  if (ms < 60_000) return `${Math.round(ms / 1000)} s`;
  const minutes = Math.round(ms / 60_000);
  if (minutes < 60) return `${minutes} min`;
  if (minutes < 48 * 60) return inTwoUnits(minutes, 60, "h", "min");
  return inTwoUnits(Math.round(minutes / 60), 24, "days", "h");
}

/** Formats a count of a small unit, of which `ratio` make the large one: 1 h 35 min. */
function inTwoUnits(count, ratio, large, small) {
  const whole = `${Math.floor(count / ratio)} ${large}`;
  return count % ratio ? `${whole} ${count % ratio} ${small}` : whole;
}

export const plural = (count, what) => `${count} ${what}${count === 1 ? "" : "s"}`;
export const ago = (ms) => (ms < 1000 ? "now" : `${span(ms)} ago`);
export const latency = (ms) => (ms < 1 ? "< 1 ms" : span(ms));
export const clock = (moment) => new Date(moment).toLocaleTimeString([], { hour12: false });
export const day = (moment) => new Date(moment).toLocaleDateString([], { day: "numeric", month: "short" });
export const listed = (all) => all.slice(0, PLACES_MAX).join(", ") + (all.length > PLACES_MAX ? ` and ${all.length - PLACES_MAX} more` : "");
