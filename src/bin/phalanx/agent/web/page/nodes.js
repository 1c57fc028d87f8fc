// The table of nodes, with an explanation of each on demand.
import { byId, clicked, fill, setText } from "./dom.js";
import { matches, showFound, words } from "./filter.js";
import { STATUS_WORDS, ago, compare, span, worstFirst } from "./format.js";
import { showRing } from "./ring.js";

const PROBE_WORDS = { answered: "answered", reached: "indirect", failed: "no answer", void: "unclear" };
let nodes = [];

export function takeNodes(view) {
  for (const name of opened.keys()) explain(name);
  nodes = view.nodes.sort((a, b) => compare(a.zone ?? "", b.zone ?? "") || compare(a.node_id, b.node_id));
  setText(byId("node-count"), summary());
  showNodes();
  showRing(nodes, new Set(view.lost_zones));
}

function summary() {
  const count = (status) => nodes.filter((node) => node.status === status).length;
  const counted = Object.keys(STATUS_WORDS).map((status) => [count(status), STATUS_WORDS[status]]);
  return counted.filter(([many]) => many > 0).map(([many, word]) => `${many} ${word}`).join(", ");
}

export function showNodes() {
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
const pending = new Set(); // the nodes whose explanation is being fetched

async function explain(name) {
  if (!opened.has(name)) opened.set(name, "…");
  showNodes();
  if (pending.has(name)) return;
  pending.add(name);
  let text;
  try {
    const answer = await fetch(`explain?${new URLSearchParams({ node: name })}`);
    text = (await answer.json()).text ?? "This node is no longer known.";
  } catch {
    text = "The agent does not answer.";
  }
  pending.delete(name);
  if (opened.has(name)) opened.set(name, text);
  showNodes();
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
    byId("find").dispatchEvent(new Event("input"));
  }
  if (!opened.has(name)) explain(name);
  row()?.scrollIntoView({ block: "nearest" });
});
