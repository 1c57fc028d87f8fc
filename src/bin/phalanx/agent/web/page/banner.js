// The banner and the title: the worst fact, the counts, and the other findings below them.
import { byId, clean, element, setText } from "./dom.js";

const FINDINGS_MAX = 3; // more would push the backends off a phone's screen
const BRIEF_LEN = 120;
const SIGNS = { bad: "✖", warn: "▲" };

let view;
let ofList; // the summary that came with the backends, and has their counts
let isOpen = false;
let listed = "";

export function takeView(next) {
  view = next;
  setText(byId("cluster"), view.cluster ?? "phalanx");
  setText(byId("seen-by"), `as ${view.node_id} sees it, ${view.status}`);
  showBanner();
}

export function takeListSummary(summary) {
  ofList = summary;
  if (view && byId("verdict").dataset.level !== "stale") showBanner();
}

/** Replaces the summary, which may no longer be true, until the next view arrives. */
export function showStale(headline, cause) {
  ofList = undefined;
  byId("verdict").dataset.level = "stale";
  setText(byId("headline"), headline);
  setText(byId("counts"), cause);
  showFindings([]);
}

function showBanner() {
  const { level = "waiting", alive = 0, headline = "", faults = [], warnings = [], notes = [] } = ofList ?? view.summary ?? {};
  const [counts = "", ...others] = notes;
  byId("verdict").dataset.level = level;
  setText(byId("headline"), headline);
  setText(byId("counts"), level === "ok" ? "" : counts);
  const findings = Object.entries({ bad: faults, warn: warnings, note: others }).flatMap(([kind, all]) => all.map((text) => ({ kind, text })));
  showFindings(findings.map(({ kind, text }) => ({ kind, text: beyond(headline, text) })).filter(({ text }) => text));
  const all = view.nodes.filter((node) => node.status !== "left").length;
  const trouble = SIGNS[level] ? `${SIGNS[level]} ${clean(headline)} · ` : "";
  document.title = `${trouble}${alive} of ${all} alive · ${view.cluster ?? "phalanx"}`;
}

/** Leaves out the beginning of a finding, if the headline has said it. */
function beyond(headline, text) {
  if (!text.startsWith(headline)) return text;
  return text.slice(headline.length).replace(/^[:;,] |^ \((.*)\)$/, "$1").trim();
}

/** Leaves out the causes in a long list of names. */
const brief = (text) => (text.length > BRIEF_LEN ? text.replace(/ \([^()]*\)(?=, | and \d+ more$|$)/g, "") : text);

/** Lists the first findings, cut to a line each, until the reader asks for all. */
function showFindings(findings) {
  const shown = isOpen ? findings : findings.slice(0, FINDINGS_MAX).map(({ kind, text }) => ({ kind, text: brief(text) }));
  const list = byId("findings");
  // An unchanged list keeps the reader's selection.
  if (listed !== JSON.stringify(shown)) list.replaceChildren(...shown.map(({ kind, text }) => element("li", text, `status ${kind}`)));
  listed = JSON.stringify(shown);
  byId("finding-box").hidden = findings.length === 0;
  const isWhole = listed === JSON.stringify(findings) && [...list.children].every((item) => item.scrollWidth <= item.clientWidth);
  const rest = findings.length - shown.length;
  const button = byId("all-findings");
  button.hidden = isWhole && !isOpen;
  button.ariaExpanded = String(isOpen);
  setText(button, isOpen ? "Less" : rest > 0 ? `${rest} more` : "Details");
}

byId("all-findings").addEventListener("click", () => {
  isOpen = !isOpen;
  showBanner();
});
