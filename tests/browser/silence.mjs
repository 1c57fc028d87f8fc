// What the live view shows when nodes, balancers or its own agent fall silent. Usage: node silence.mjs PHALANX
/* global document -- in functions that run in the page */
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:net";
import { resolve } from "node:path";
import { browser, cluster, ending, haproxy, until } from "./agents.mjs";

const phalanx = resolve(process.argv[2]);
const NOTICE_MS = 5000;
const VIEWPORTS = [{ width: 1280, height: 860 }, { width: 360, height: 740 }];
const API_COUNT = 150;
const LIVE_COUNT = 4;

async function listening() {
  const server = createServer((client) => client.on("error", () => {}).resume()).listen(0, "127.0.0.1");
  await once(server, "listening");
  return server;
}

/** Three agents with an HAProxy each. Closing `most` kills all but a few backends of the pool `api`. */
async function site(context) {
  const [few, most] = [await listening(), await listening()];
  const address = (server) => `127.0.0.1:${server.address().port}`;
  const api = Array.from({ length: API_COUNT }, (_, index) =>
    `server api-${index + 1} ${address(index < LIVE_COUNT ? few : most)} check inter 1s fall 1 rise 1`);
  const web = ["backend web", `server web-1 ${address(few)}`, `server web-2 ${address(few)}`, `server web-3 ${address(few)} disabled`];
  const balancers = [];
  const [url, nodes] = await cluster(phalanx, { "lb-1": "fra", "lb-2": "fra", "lb-3": "fra" }, (_, home) =>
    ['bind-address = "127.0.0.1"', "bind-port = 0", ...haproxy(home, "admin", ["backend api", ...api, ...web], balancers)]);

  const page = await context.newPage();
  await page.goto(url);
  await until("all is well", async () => (await level(page)) === "ok" && (await text(page, "#balancer-count")) === "3 of 3 ok");
  return { page, nodes, balancers, most };
}

const text = (page, selector) => page.locator(selector).innerText();
const level = (page) => page.locator("#verdict").getAttribute("data-level");

async function shows(page, selector, pattern) {
  const waiting = until(`${selector} shows ${pattern}`, async () => pattern.test(await text(page, selector)));
  await waiting.catch(async () => assert.match(await text(page, selector), pattern));
}

async function noticed(page, what) {
  const begun = Date.now();
  await until(`the summary notices ${what}`, async () => (await level(page)) !== "ok");
  assert(Date.now() - begun < NOTICE_MS, `the summary was green for ${Date.now() - begun} ms after ${what}`);
}

async function orders({ page, nodes }) {
  await shows(page, "#headline", new RegExp(`^All 3 nodes alive, ${API_COUNT + 2} of ${API_COUNT + 3} backends ready$`));
  await nodes[1].ask("backends", "add", "stray", "127.0.0.1:9");
  await shows(page, "#backend-rows", /stray\s+unused/);
  await shows(page, "#backend-rows", /web-3\s+unused/);

  await nodes[1].ask("drain", "web-1", "--for", "10m", "--below-floor");
  await shows(page, "#backend-rows", /web-1\s+drained\s*for .*, ends in 10 min/);
  await nodes[1].ask("undrain", "web-1");

  await page.fill("#find", "api/api-37");
  await shows(page, "#found", /1 backend,/);
  await page.fill("#find", "");

  await page.click('#node-rows tr[data-key="lb-2"] button');
  await shows(page, '#node-rows tr[data-key="lb-2 why"]', /incarnation/);
  const explained = await text(page, '#node-rows tr[data-key="lb-2 why"]');
  await until("an opened explanation is renewed", async () => (await text(page, '#node-rows tr[data-key="lb-2 why"]')) !== explained);
  assert.doesNotMatch(await text(page, "#event-rows"), /cluster-started|1 peers/);
}

async function outage({ page, most }) {
  const { port } = most.address();
  const dead = API_COUNT - LIVE_COUNT;
  most.close();
  await shows(page, "#headline", new RegExp(`^${dead} of \\d+ backends are down$`));
  await shows(page, "#findings", new RegExp(`^${dead} backends down`));
  assert.equal((await text(page, "#findings")).match(/\d+ backends/g).length, 1, "one outage has one count");
  assert.doesNotMatch(await text(page, "#event-rows"), /api-\d+ is ready: /);

  await page.fill("#find", "api-37");
  await page.getByRole("button", { name: "api-37", exact: true }).click();
  await shows(page, "#backend-rows", /refused|connection/i);
  await page.fill("#find", "");

  most.listen(port, "127.0.0.1");
  await until("the outage ends", async () => (await level(page)) === "ok");
}

async function silentBalancers({ page, balancers }) {
  balancers[1].kill("SIGSTOP");
  await noticed(page, "a hung HAProxy");
  await shows(page, "#event-rows", /balancer lb-2\/haproxy is unreachable/);
  balancers[1].kill("SIGCONT");
  await shows(page, "#event-rows", /balancer lb-2\/haproxy is ok/);
  await until("it has recovered", async () => (await level(page)) === "ok");
}

async function silentAgents({ page, nodes: [own, ...others] }) {
  own.child.kill("SIGSTOP");
  await noticed(page, "its own agent's silence");
  assert.match(await text(page, "#headline"), /^Out of date since /);
  own.child.kill("SIGCONT");
  await until("the page is live again", async () => (await level(page)) === "ok");

  for (const node of others) node.child.kill("SIGSTOP");
  await noticed(page, "the silence of two of three hosts");
  for (const node of others) node.child.kill("SIGCONT");
  await until("they have returned", async () => (await level(page)) === "ok");
}

async function totalOutage({ page, nodes, balancers }) {
  await nodes[1].ask("backends", "remove", "stray");
  for (const balancer of balancers) balancer.kill("SIGKILL");
  await noticed(page, "the stop of all HAProxies");
  for (const { name } of nodes) await shows(page, "#event-rows", new RegExp(`balancer ${name}/haproxy is stopped`));
  await shows(page, ".backends", /No backend is known|0 of \d+ ready/);
  assert.match(await text(page, "#event-rows"), /drain web-1/);
}

await ending(async () => {
  for (const viewport of VIEWPORTS) {
    const built = await site(await browser(viewport));
    for (const check of [orders, outage, silentBalancers, silentAgents, totalOutage]) {
      await check(built);
      assert((await built.page.evaluate(() => document.documentElement.scrollWidth)) <= viewport.width, "the page fits");
      console.log(`ok  ${check.name} at ${viewport.width} px`);
    }
    await built.page.close();
    for (const node of built.nodes) node.child.kill("SIGKILL");
  }
});
