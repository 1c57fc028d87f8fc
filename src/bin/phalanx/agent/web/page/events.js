// The list of events. Screen readers get only node and backend events, in batches.
import { byId, element } from "./dom.js";
import { clock, day } from "./format.js";

// The rows of each topic. They evict only each other, so that writes or a backend that flaps cannot evict an incident or an order.
const ROWS_MAX = { change: 200, backend: 500, order: 500, route: 200, other: 600 };
const NOTED_MAX = 20_000; // far more than the agent replays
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
// The events of the node itself. The agent's text begins with the kind, which a sentence replaces.
const SENTENCES = {
  "cluster-started": "This node has started",
  "cluster-stopped": "This node has stopped",
  "cluster-handed-over": "Another process has taken this node over",
  synced: "This node has synced",
  "sync-switched": "Replication was switched",
  "isolation-suspected": "This node seems to be cut off",
  "isolation-ended": "This node is no longer cut off",
  "identity-expiring": "This node's certificate ends soon",
  "identity-reload-failed": "This node cannot load its new certificate",
  "revocation-list-stale": "A revocation list is overdue",
  "state-file-fault": "This node cannot use its state file",
  "node-conflict": "Two processes claim one name",
  "record-forged": "A forged record was refused",
  "record-quarantined": "A record was quarantined",
  lagged: "Some events are missing",
};
let toSay = [];
let saying;

const WEIGHTS = { down: "severe", broken: "severe", draining: "warning", bad: "severe", warn: "warning" };

/** An order with its author first. The certificate has a place of its own, which the author's text cannot take. */
function orderEvent({ what, who, why, signer, node_id: node, ...event }) {
  const text = `${who || node || "Order"}: ${what}${why ? ` (${why})` : ""}`;
  const detail = signer ? `signed by ${signer.node_id}, certificate ${signer.serial}` : node && `at ${node}`;
  return { ...event, text, detail };
}

export function note({ kind, timestamp, text, node_id: node, zone, detail, state, level }, isNews = true) {
  const isChange = kind === "state-changed" || kind === "left-out";
  const subject = kind.startsWith("zone-") ? `Zone ${zone ?? "without a name"}` : node;
  const head = VERBS[kind] && subject ? `${subject} ${VERBS[kind]}` : (SENTENCES[kind] ?? text);
  const rest = SENTENCES[kind] && text.slice(kind.length).replace(/^:? /, "");
  const weight = SEVERE.includes(kind) ? "severe" : WARNINGS.includes(kind) ? "warning" : (WEIGHTS[state ?? level] ?? "");
  const group = kind === "backend-at-node" ? "backend" : kind;
  const topic = isChange ? "change" : Object.hasOwn(ROWS_MAX, group) ? group : "other";
  list(timestamp, head, topic, weight, rest || detail);
  if (!isChange && isNews) say(head);
}

/** Lists events from the agent's history, skipping those that a reconnect replays. */
export function noteAll(events) {
  const isNews = noted.size > 0;
  for (const event of events) {
    const name = `${event.timestamp} ${event.text}`;
    if (noted.has(name)) continue;
    noted.add(name);
    if (noted.size > NOTED_MAX) noted.delete(noted.values().next().value);
    note(event.kind === "order" ? orderEvent(event) : event, isNews);
  }
}
const noted = new Set();

/** Inserts a row by its time, since an old event may arrive late. */
export function list(timestamp, text, topic, weight, detail) {
  const row = element("li", undefined, topic);
  const time = element("time", clock(timestamp));
  if (day(timestamp) !== day(Date.now())) time.append(element("span", day(timestamp), "detail"));
  time.dateTime = new Date(timestamp).toISOString();
  const said = element("span", text, weight);
  if (detail) said.append(element("span", detail, "detail"));
  row.append(time, said);
  const rows = byId("event-rows");
  let older = rows.firstElementChild;
  while (older && older.firstChild.dateTime > time.dateTime) older = older.nextElementSibling;
  rows.insertBefore(row, older);
  rows.querySelectorAll(`li.${topic}`)[ROWS_MAX[topic] ?? ROWS_MAX.other]?.remove();
  byId("no-events").hidden = true;
}

export function say(text) {
  toSay.push(text);
  saying ??= setTimeout(() => {
    const rest = toSay.length > 3 ? `, and ${toSay.length - 3} more events` : "";
    byId("said").textContent = toSay.slice(0, 3).join(". ") + rest;
    [toSay, saying] = [[], undefined];
  }, 1500);
}
