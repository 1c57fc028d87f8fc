// The filter. A row matches if each word is part of one of its fields.
import { byId, setText } from "./dom.js";
import { plural } from "./format.js";

export let words = [];
const found = { balancer: 0, backend: 0, node: 0 };

export const matches = (...fields) => words.every((word) => fields.some((field) => field?.toLowerCase().includes(word)));

export function showFound(what, count) {
  found[what] = count;
  const counts = Object.entries(found).map(([what, count]) => plural(count, what));
  setText(byId("found"), words.length ? `Matching: ${counts.join(", ")}` : "");
}

export function readFilter() {
  words = byId("find").value.toLowerCase().split(/\s+/).filter(Boolean);
}
