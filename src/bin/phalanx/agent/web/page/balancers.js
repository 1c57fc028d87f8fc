// The table of balancers.
import { byId, fillRows, setText } from "./dom.js";
import { matches, showFound } from "./filter.js";
import { byLevel, compare, conditionOf, placeOf, plural } from "./format.js";

let lastBalancers = {};

export function showBalancers(report = lastBalancers) {
  lastBalancers = report;
  const { balancers = [], count = 0, ok = 0, departed = 0 } = report;
  setText(byId("balancer-count"), count ? `${ok} of ${count - departed} ok` : "");
  const shown = balancers.filter((one) => matches(placeOf(one), one.zone, conditionOf(one)));
  shown.sort((a, b) => byLevel(a, b) || compare(placeOf(a), placeOf(b)));
  const rows = shown.flatMap((one, index) => {
    const cells = [
      [placeOf(one), "name"],
      [conditionOf(one), `status ${one.level}`],
      [one.zone ?? "–", "zone"],
      [String(one.open ?? "–"), "number"],
    ];
    const row = { key: ["balancer", placeOf(one)], cells };
    // Neighbours with the same cause share its line.
    return one.why && one.why !== shown[index + 1]?.why ? [row, { key: ["cause", placeOf(one)], cells: [[one.why, "why cause"]] }] : [row];
  });
  fillRows(byId("balancer-rows"), rows);
  showFound("balancer", shown.length);
  setText(byId("no-balancers"), count ? "No balancer matches the filter." : "No balancers yet.");
  byId("no-balancers").hidden = shown.length > 0;
  const leftOut = `The page and its filter leave out ${plural(count - balancers.length, "balancer")}; “phalanx balancers” lists all.`;
  setText(byId("balancers-more"), count > balancers.length ? leftOut : "");
}
