// The table of replication latency.
import { byId, fill } from "./dom.js";
import { compare, latency } from "./format.js";

export function showLatencies(latencies) {
  byId("no-latency").hidden = latencies.length > 0;
  latencies.sort((a, b) => compare(a.node_id, b.node_id));
  fill(byId("latency-rows"), latencies, (writer) => writer.node_id, (writer) => [
    [writer.node_id, "name"],
    [String(writer.changes), "number"],
    [latency(writer.median), "number"],
    [latency(writer.p99), "number"],
  ]);
}
