// The list of events. Screen readers get only node and backend events, in batches.
import { byId, element } from "./dom.js";
import { clock, day } from "./format.js";

const EVENTS_MAX = 600;
const CHANGES_MAX = 200;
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

export function note({ kind, timestamp, text, node_id: node, zone, detail, state }, isNews = true) {
  const isChange = kind === "state-changed" || kind === "left-out";
  const subject = zone ? `Zone ${zone}` : node;
  const head = VERBS[kind] && subject ? `${subject} ${VERBS[kind]}` : text;
  const weight = SEVERE.includes(kind) ? "severe" : WARNINGS.includes(kind) ? "warning" : (WEIGHTS[state] ?? "");
  list(timestamp, head, isChange ? "change" : "", weight, detail);
  if (!isChange && isNews) say(head);
}

/** Lists events from the agent's history, skipping those that a reconnect replays. */
export function noteAll(events) {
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

export function list(timestamp, text, className, weight, detail) {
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

export function say(text) {
  toSay.push(text);
  saying ??= setTimeout(() => {
    const rest = toSay.length > 3 ? `, and ${toSay.length - 3} more events` : "";
    byId("said").textContent = toSay.slice(0, 3).join(". ") + rest;
    [toSay, saying] = [[], undefined];
  }, 1500);
}
