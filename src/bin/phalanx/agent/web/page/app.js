// The live view's page: follows the agent's stream of events, and passes each to the part that shows it.
// Browsers allow six connections per host, so a hidden page closes its own.
import { isCut, showBackends, takeBackends, takeBalancers } from "./backends.js";
import { showBalancers } from "./balancers.js";
import { showStale, takeListSummary, takeView } from "./banner.js";
import { byId, setText } from "./dom.js";
import { list, note, noteAll, say } from "./events.js";
import { readFilter, words } from "./filter.js";
import { clock } from "./format.js";
import { showLatencies } from "./latency.js";
import { showLimits } from "./limits.js";
import { showNodes, takeNodes } from "./nodes.js";
import { loadState, readState, showTypes } from "./state.js";

const GRACE_MS = 3000; // beyond the interval between two snapshots
const AGAIN_MS = 2000;
const TYPING_MS = 500;

const HANDLERS = {
  view: (view) => {
    interval = view.interval_ms ?? interval;
    takeView(view);
    takeNodes(view);
    showLatencies(view.latencies);
    showTypes(view.types);
  },
  backends: (report) => {
    takeBackends(report, asked);
    summary = report.summary;
  },
  // The balancers follow the backends at once. Both are drawn together, and with the summary that counts them.
  balancers: (report) => {
    takeBalancers(report);
    showBalancers(report);
    takeListSummary(summary);
    if (!typing) askForMatches();
  },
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
const FILTERED = "filtered";
let connection;
let asked = ""; // the filter with which the stream was opened
let typing; // the timer that waits for a pause in typing
let summary;
let interval = 5000; // between two snapshots; the longest, until the agent has told it
let heard; // time of the last message
let isOld = false; // the page shows stale data
let isLost = false; // the stream failed, rather than being paused

async function follow() {
  for (;;) {
    while (document.hidden) await new Promise((next) => document.addEventListener("visibilitychange", next, { once: true }));
    connection = new AbortController();
    const reason = await listen(connection);
    if (connection.signal.reason === FILTERED) continue;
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
    silence = setTimeout(() => ending.abort(), interval + GRACE_MS);
  };
  expect();
  try {
    asked = words.join(" ");
    const answer = await fetch(asked ? `live?${new URLSearchParams({ find: asked })}` : "live", { signal: ending.signal });
    if (!answer.ok) return (await answer.text()).trim().replace(/\.$/, "");
    const pieces = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = ""; ; ) {
      const { value, done } = await pieces.read();
      if (done) return NO_ANSWER;
      const messages = (rest + value).split("\n\n");
      rest = messages.pop();
      messages.forEach(take);
      expect();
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
  showStale(`Out of date since ${clock(heard)}`, text);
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

function applyFilter() {
  readFilter();
  showBalancers();
  showBackends();
  showNodes();
  clearTimeout(typing);
  typing = setTimeout(() => {
    typing = undefined;
    askForMatches();
    if (words.length) say(byId("found").textContent);
  }, TYPING_MS);
}

/** Opens the stream anew if the filter may match backends that the agent has left out. */
function askForMatches() {
  if (isCut() && asked !== words.join(" ")) connection?.abort(FILTERED);
}

byId("find").addEventListener("input", applyFilter);
document.addEventListener("visibilitychange", () => { if (document.hidden) connection?.abort(HIDDEN); });
const showChanges = () => document.body.classList.toggle("with-changes", byId("with-changes").checked);
byId("with-changes").addEventListener("change", showChanges);
showChanges();
applyFilter(); // a browser may restore the field
follow();
