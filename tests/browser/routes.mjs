// What the live view says of each zone's requests, beside the requests that arrive. Usage: node routes.mjs PHALANX
/* global document, MutationObserver -- in functions that run in the page */
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, get } from "node:http";
import { join, resolve } from "node:path";
import { text as bodyOf } from "node:stream/consumers";
import { browser, cluster, ending, haproxy, until } from "./agents.mjs";

const phalanx = resolve(process.argv[2]);
const NAMES = ["fra-1", "fra-2", "lon-1", "ams-1"];
const SAMPLE_SIZE = 12;

const servers = new Map();
const fronts = new Map();
const balancers = [];
const refused = new Set(); // the pairs of a node and a backend whose checks fail

/** Starts a backend that answers with its zone. Each node checks it at a path of its own name. */
async function serve(name, port = 0) {
  const server = createServer(({ url }, answer) => answer.writeHead(refused.has(`${url} ${name}`) ? 503 : 200).end(name.slice(0, 3)));
  await once(server.listen(port, "127.0.0.1"), "listening");
  servers.set(name, { server, port: server.address().port });
}

function kill(...names) {
  for (const name of names) servers.get(name).server.close().closeAllConnections();
}

const revive = (...names) => Promise.all(names.map((name) => serve(name, servers.get(name).port)));
const addressOf = (name) => `127.0.0.1:${servers.get(name).port}`;

/** Gives each node but `ops` an HAProxy whose pool prefers its zone. */
function settings(name, home) {
  const node = ['bind-address = "127.0.0.1"', "bind-port = 0"];
  if (name === "ops") return node;

  fronts.set(name, join(home, "front"));
  const sections = [
    "mode http", "frontend front", `bind ${home}/front`, "default_backend web",
    "backend web", "option allbackups", `option httpchk GET /${name}`, "default-server check inter 1s fall 1 rise 1",
    "server-template slot 1-6 unused.invalid:80 init-addr last,127.0.0.1 disabled",
    "server-template slot 7-12 unused.invalid:80 init-addr last,127.0.0.1 disabled backup",
  ];
  return [...node, "[pool.web]", "prefer-zone = true", ...haproxy(home, "admin", sections, balancers)];
}

/** The zones that answer a node's requests, sorted. */
async function answering(node) {
  const zones = new Set();
  for (let count = 0; count < SAMPLE_SIZE; count += 1) {
    const [answer] = await once(get({ socketPath: fronts.get(node), agent: false }), "response");
    const body = await bodyOf(answer);
    if (answer.statusCode === 200) zones.add(body);
  }
  return [...zones].sort();
}

const text = (page, selector) => page.locator(selector).innerText();

async function shows(page, selector, pattern) {
  const waiting = until(`${selector} shows ${pattern}`, async () => pattern.test(await text(page, selector)));
  await waiting.catch(async () => assert.match(await text(page, selector), pattern));
}

/** Waits for the line of fra's balancer, and compares it with the zones that answer. */
async function routes(page, words, zones) {
  const line = new RegExp(`the requests of fra ${words} \\(lb-fra/haproxy\\)`);
  await shows(page, "#routes", line);
  assert.deepEqual(await answering("lb-fra"), zones);
  await shows(page, "#event-rows", line);
}

/** Notes each change below an element. The returned function gives the texts and the levels that it has had. */
async function observe(page, id) {
  await page.evaluate((id) => {
    const watched = document.getElementById(id);
    watched.seen = [];
    const note = () => watched.seen.push(`${watched.dataset.level}: ${watched.textContent}`);
    new MutationObserver(note).observe(watched, { attributes: true, childList: true, subtree: true });
  }, id);
  return () => page.evaluate((id) => document.getElementById(id).seen, id);
}

async function healthy({ page, ops }) {
  await routes(page, "stay there", ["fra"]);
  await shows(page, "#routes", /the requests of lon stay there/);
  await shows(page, "#headline", /4 of 4 backends ready/);
  assert.deepEqual(await page.locator("#backend-rows tr:has(.member) .number").allInnerTexts(), NAMES.flatMap(() => ["1", "0"]), "weights and open requests");

  const changes = await observe(page, "routes");
  await ops.ask("drain", "ams-1", "--for", "95m");
  await shows(page, "#backend-rows", /ends in 1 h 35 min/);
  await ops.ask("undrain", "ams-1");
  await shows(page, "#headline", /4 of 4 backends ready/);
  assert.deepEqual(await changes(), [], "a line that stays the same is left alone");
}

async function newBackend({ page, ops }) {
  const banners = await observe(page, "verdict");
  await serve("ams-2");
  await ops.ask("backends", "add", "ams-2", addressOf("ams-2"), "--pool", "web", "--zone", "ams");
  await shows(page, "#headline", /5 of 5 backends ready/);
  await ops.ask("drain", "ams-2", "--wait", "60");

  assert.deepEqual((await banners()).filter((banner) => !banner.startsWith("ok")), []);
  assert.equal(await page.locator("#event-rows .severe", { hasText: "ams-2" }).count(), 0);
  await ops.ask("backends", "remove", "ams-2");
  await ops.ask("undrain", "ams-2");
}

async function oneBalancer({ page }) {
  refused.add("/lb-lon ams-1");
  await shows(page, "#event-rows", /backend ams-1 fails at lb-lon: .*(Unavailable|checks fail)/);
  await page.getByRole("button", { name: "ams-1", exact: true }).click();
  await shows(page, "#backend-rows", /At lb-lon.haproxy: its checks fail \(.*Unavailable/);

  refused.clear();
  await shows(page, "#event-rows", /backend ams-1 has ceased to fail at lb-lon/);
}

async function failover({ page }) {
  kill("fra-1", "fra-2");
  await routes(page, "go to ams, lon", ["ams", "lon"]);

  kill("lon-1", "ams-1");
  await routes(page, "find no working backend", []);
  await shows(page, "#headline", /All 4 backends are down/);
  assert.doesNotMatch(await text(page, "body"), /kept by the floor/, "HAProxy uses none of them");

  await revive(...NAMES);
  await routes(page, "go to ams, fra, lon", ["ams", "fra", "lon"]);
  await routes(page, "stay there", ["fra"]);
}

async function silence({ page, others }) {
  for (const node of others) node.child.kill("SIGSTOP");
  await shows(page, "#routes", /it is not known where the requests of fra go/);
  await shows(page, "#counts", /^1 of 3 nodes alive/);
  assert.match(await page.title(), /1 of 3 alive/);

  for (const node of others) node.child.kill("SIGCONT");
  await routes(page, "stay there", ["fra"]);

  balancers[0].kill("SIGKILL");
  await until("a stopped balancer has no route", async () => !(await text(page, "#routes")).includes("lb-fra"));
}

await ending(async () => {
  for (const name of NAMES) await serve(name);
  const [url, [ops, ...others]] = await cluster(phalanx, { ops: "fra", "lb-fra": "fra", "lb-lon": "lon" }, settings);
  for (const name of NAMES) await ops.ask("backends", "add", name, addressOf(name), "--pool", "web", "--zone", name.slice(0, 3));

  const page = await (await browser({ width: 1280, height: 860 })).newPage();
  await page.goto(url);
  for (const check of [healthy, newBackend, oneBalancer, failover, silence]) {
    await check({ page, ops, others });
    console.log(`ok  routes: ${check.name}`);
  }
});
