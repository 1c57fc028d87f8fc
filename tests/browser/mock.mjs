// Serves the page with a made-up fleet of 30 balancers and 10,000 backends, in the messages of the agent's `web/pools.rs`.
import { once } from "node:events";
import { readFileSync, readdirSync } from "node:fs";
import { createServer } from "node:http";

const PAGE = new URL("../../src/bin/phalanx/agent/web/page/", import.meta.url);
const TYPES = { html: "text/html", js: "text/javascript", css: "text/css", svg: "image/svg+xml" };
const ZONES = ["ams", "fra", "lon"];
const POOLS = { web: 4000, api: 3000, static: 2000, search: 900, auth: 100 };
const SENT = 500;
const numbers = (length) => Array.from({ length }, (_, index) => index + 1);
const NODES = ZONES.flatMap((zone) => numbers(10).map((number) => ({ node_id: `lb-${zone}-${number}`, zone })));

export const WORKS = {};
export const FAILS = { unused: [{ pool: "", cause: "failing", why: "its checks fail" }] };
export const KEPT = { kept: true };

/** Lists the fleet. `at(backend, node)` is one of the three above. */
function fleet(at) {
  return Object.entries(POOLS).flatMap(([pool, size], index) => numbers(size).map((number) => {
    const entry = { address: `10.${index}.${number >> 8}.${number & 255}:8080`, zone: ZONES[number % 3], weight: 1 };
    const backend = { name: `${pool}-${number}`, pools: [pool], entry, state: "ready", why: "", health: { verdict: "healthy" }, open: 0 };
    const balancers = NODES.map(({ node_id }) => ({ node_id, balancer: "haproxy", open: 0, ...at(backend, node_id) }));
    const failing = balancers.filter((one) => one.unused || one.kept).length;
    if (failing === 0) return { ...backend, balancers, condition: "ready" };
    const remark = { why: "at some; its checks fail", used_at: balancers.filter((one) => !one.unused).length };
    return { ...backend, ...remark, balancers, condition: failing === NODES.length ? "failing" : "partly down" };
  }));
}

function counted(name, members) {
  const pool = { name, count: members.length, ready: 0, conditions: {}, at: {} };
  for (const { condition, balancers } of members) {
    if (condition === "ready") pool.ready += 1;
    else pool.conditions[condition] = (pool.conditions[condition] ?? 0) + 1;
    for (const { node_id: node, unused, kept } of balancers) {
      pool.at[node] ??= { haproxy: { count: members.length, failing: 0, out: 0 } };
      if (unused || kept) pool.at[node].haproxy.failing += 1;
    }
  }
  return pool;
}

function messages(all, summary, find) {
  const matching = all.filter(({ name }) => name.includes(find));
  const pools = Object.keys(POOLS).map((name) => {
    const isMember = (backend) => backend.pools[0] === name;
    return { ...counted(name, all.filter(isMember)), matching: matching.filter(isMember).length };
  });
  const turn = ({ name }) => Number(name.split("-")[1]);
  const backends = matching.sort((a, b) => (a.condition === "ready") - (b.condition === "ready") || turn(a) - turn(b)).slice(0, SENT);
  const ready = pools.reduce((sum, pool) => sum + pool.ready, 0);
  const balancers = NODES.map((node) => {
    const isEmpty = pools.some((pool) => pool.at[node.node_id].haproxy.failing === pool.count);
    return { ...node, balancer: "haproxy", condition: "ok", level: isEmpty ? "bad" : "ok", why: "", backends: all.length, open: 0 };
  });
  const nodes = NODES.map((node) => ({ ...node, status: "alive", address: "10.0.0.1:7946", rtt_ms: 1, heard_ms: 1 }));
  const saying = (count) => ({ ...summary, alive: NODES.length, notes: [`All 30 nodes alive, ${count} of ${all.length} backends ready`] });
  return Object.entries({
    // The snapshot's summary comes from the records, which name only the first failing backends.
    view: { cluster: "edge", node_id: "lb-ams-1", status: "running", summary: saying(Math.max(ready, all.length - 100)), nodes, lost_zones: [], latencies: [], types: [] },
    backends: { backends, pools, count: all.length, ready, matching: matching.length, summary: saying(ready) },
    balancers: { balancers, count: balancers.length, ok: balancers.filter((one) => one.level === "ok").length },
  }).map(([name, data]) => `event: ${name}\ndata: ${JSON.stringify(data)}\n\n`);
}

/** Starts the server, and returns its URL. */
export async function mock(summary, at) {
  const all = fleet(at);
  const server = createServer((request, answer) => {
    const { pathname, searchParams } = new URL(request.url, "http://localhost");
    const file = pathname.slice(1) || "index.html";
    if (file === "state") return answer.end("{}");
    if (readdirSync(PAGE).includes(file)) return answer.writeHead(200, { "content-type": TYPES[file.split(".")[1]] }).end(readFileSync(new URL(file, PAGE)));
    if (file !== "live") return answer.writeHead(404).end();
    const [view, ...lists] = messages(all, summary, searchParams.get("find") ?? "");
    answer.write([view, ...lists].join(""));
    const again = setInterval(() => answer.write(view), 1000);
    answer.on("close", () => clearInterval(again));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${server.address().port}/`;
}
