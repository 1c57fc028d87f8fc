// The table of shared state. It is reloaded when its type changes, at most every 1.5 s.
import { byId, fill, setText } from "./dom.js";
import { ago, span } from "./format.js";

const STATE_EVERY_MS = 1500;
const STATE_LIMIT_MS = 8000; // a browser without a free connection would wait for ever

/** Whether a type is internal, or has a section of its own. The table does not open on such a type. */
const isBuiltIn = (name) => ["backend", "health", "circuit-breaker", "drain", "conntrack", "haproxy-stick-table"].includes(name) || name.startsWith("lb-");

let reading; // aborts the request in progress
let pause; // the timer that delays the next reload
let isStale = false;
let counted = "";
let wanted = ""; // the selected type, remembered while it has no records
let table; // the last result, with its query
let fault = "";

export function showTypes(types) {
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

export function readState() {
  isStale = true;
  if (!reading && !pause) loadState();
}

/** Loads the table, superseding any request in progress. */
export async function loadState() {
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
  const { records = [], more, at, filter, type, is_private: isPrivate } = table ?? {};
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
  const empty = filter ? `No key of this type contains “${filter}”.` : "This type has no records.";
  const none = isPrivate ? `This page only counts these records. “phalanx get ${type}” shows them.` : empty;
  setText(byId("no-state"), byId("type").value ? none : byId("type").length ? "Only internal state is shared; choose a type to see it." : "No state is shared yet.");
  byId("no-state").hidden = records.length > 0 || (byId("type").value && !table);
  setText(byId("state-more"), fault || (more ? `The first ${records.length} by key; filter to see others.` : ""));
}

byId("type").addEventListener("change", () => { wanted = byId("type").value; showType(); });
byId("filter").addEventListener("input", loadState);
