// Rate limits. The section is hidden in a cluster that uses none.
import { byId, fill, setText } from "./dom.js";
import { plural } from "./format.js";

export function showLimits({ rules, limited, count }) {
  byId("limit-section").hidden = count + limited.length === 0;
  const shown = count > rules.length ? `${rules.length} of ` : "";
  setText(byId("limit-count"), `${shown}${plural(count, "rule")}, ${plural(limited.filter((one) => !one.dry_run).length, "key")} limited now`);
  fill(byId("rule-rows"), rules, (rule) => rule.name, (rule) => [
    [rule.name, "name"],
    [rule.keys, "key"],
    [rule.dry_run ? `${rule.rate} (dry run)` : rule.rate, "name", rule.shared ? "for the sum of keys" : ""],
  ]);
  fill(byId("limited-rows"), limited, (one) => JSON.stringify([one.key, one.limit]), (one) => [
    [one.key, "key"],
    [one.dry_run ? `${one.limit} (dry run)` : one.limit, "wide name"],
    [one.nodes.length > 4 ? plural(one.nodes.length, "node") : one.nodes.join(", "), "name"],
    [String(one.denied), "number"],
  ]);
  byId("no-limited").hidden = limited.length > 0;
}
