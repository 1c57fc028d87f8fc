// Five agents, two of them with an HAProxy, and the live view of the first in a real browser. Usage: node it.mjs PHALANX
/* global document, MutationObserver -- in functions that run in the page */
import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createServer as createHttpServer } from "node:http";
import { connect, createServer } from "node:net";
import { join, resolve } from "node:path";
import { browser, cluster, ending, haproxy, until } from "./agents.mjs";

const phalanx = resolve(process.argv[2]);
const ZONES = { "lb-1": "fra", "lb-2": "fra", "lb-3": "fra", "lb-4": "ams", "lb-5": "ams" };

const POOLS = { api: ["api-1", "api-2", "both"], web: [...Array.from({ length: 16 }, (_, index) => `web-${index + 1}`), "both"] };

const server = createServer((client) => client.on("error", () => {}).resume()).listen(0, "127.0.0.1");
await once(server, "listening");
const address = `127.0.0.1:${server.address().port}`;
let front;

/** Gives lb-2 an HAProxy that obeys, and lb-4 one that refuses orders. Clients of `front` reach web-1 through the first. */
function settings(name, home) {
  const node = ['bind-address = "127.0.0.1"', "bind-port = 0"];
  const level = { "lb-2": "admin", "lb-4": "operator" }[name];
  if (!level) return node;
  front ??= join(home, "front");
  const pools = Object.entries(POOLS).flatMap(([pool, names]) => [`backend ${pool}`, ...names.map((name) => `server ${name} ${address}`)]);
  return [...node, ...haproxy(home, level, [...pools, "balance first", "frontend front", `bind ${home}/front`, "default_backend web"])];
}

/** Collects console errors and requests to other hosts. */
function watched(page, url) {
  const faults = [];
  page.on("console", (message) => message.type() === "error" && faults.push(message.text()));
  page.on("pageerror", (error) => faults.push(error.message));
  page.on("request", (request) => request.url().startsWith(url) || faults.push(`asked for ${request.url()}`));
  return faults;
}

/** Renders nodes with long names, and returns the labels that are clipped or overlap. */
async function unreadable() {
  const { takeNodes } = await import("/nodes.js");
  const name = (number) => `edge-loadbalancer-${number}.eu-central.${"example".repeat(8)}.com`;
  const nodes = Array.from({ length: 24 }, (_, number) => ({
    node_id: name(number), is_self: number === 0, status: number % 9 === 5 ? "dead" : "alive", zone: `eu-central-${1 + (number % 2)}`,
    address: "10.0.0.1:7946", rtt_ms: 1, heard_ms: 1, probe: "answered", probed_ms: 12_000, why: number % 9 === 5 ? "silent for 2 s" : null,
  }));
  takeNodes({ nodes, lost_zones: [] });
  const faults = [];
  const box = (element) => element.getBoundingClientRect();
  const ring = box(document.getElementById("ring"));
  const labels = [...document.querySelectorAll("#ring text")].map((label) => ({ text: label.textContent, ...box(label).toJSON() }));
  for (const [index, one] of labels.entries()) {
    if (one.left < ring.left || one.right > ring.right) faults.push(`${one.text} is cut off`);
    const over = labels.slice(0, index).find((other) =>
      Math.min(one.right, other.right) - Math.max(one.left, other.left) > 1 && Math.min(one.bottom, other.bottom) - Math.max(one.top, other.top) > 4);
    if (over) faults.push(`${one.text} lies over ${over.text}`);
  }
  for (const dead of ["5", "14", "23"]) if (!labels.some(({ text }) => text === dead)) faults.push(`${dead}, which is dead, has no label`);
  const region = box(document.querySelector(".nodes .scroll"));
  for (const status of document.querySelectorAll("#node-rows .status")) if (box(status).right > region.right) faults.push("a status is out of sight");
  return faults;
}

const show = (page, isHidden) =>
  page.evaluate((isHidden) => {
    Object.defineProperty(document, "hidden", { configurable: true, get: () => isHidden });
    document.dispatchEvent(new Event("visibilitychange"));
  }, isHidden);

/** Connections that come and go, agents that fall silent, and answers that come late. */
async function interrupted(page, url, nodes, faults) {
  const rows = page.locator("#state-rows");
  const link = page.locator("#link");
  let release;
  const released = new Promise((next) => { release = next; });
  await page.route(/state.type=health/, async (route) => {
    await released;
    await route.continue().catch(() => {}); // the page has given it up
  });
  const late = page.waitForRequest(/state.type=health/);
  const ended = Promise.race(["requestfailed", "requestfinished"].map((how) =>
    page.waitForEvent(how, (request) => /state.type=health/.test(request.url()))));
  await page.selectOption("#type", "health");
  await late;
  assert.equal(await rows.locator("tr").count(), 0, "the last table is not shown under another name");
  await page.selectOption("#type", "circuit-breaker");
  release();
  await ended;
  await until("the table is there", async () => (await rows.innerText()).includes("web-3"));
  await page.fill("#filter", "nowhere");
  await until("an empty table says why", async () => (await page.locator("#no-state").innerText()).includes("nowhere"));
  await page.fill("#filter", "");
  console.log("ok  a table is that of the type that was chosen, whatever comes late");

  const listening = new AbortController();
  for (let count = 0; count < 15; count += 1) {
    await until("a stream is accepted", async () => {
      const answer = await fetch(`${url}live`, { signal: listening.signal });
      answer.body.pipeTo(new WritableStream()).catch(() => {}); // the agent drops streams that are not read
      return answer.ok;
    });
  }
  const late16 = await page.context().newPage();
  await late16.goto(url);
  await until("a 17th page shows why it is refused", async () => (await late16.locator("#link").innerText()).includes("16 pages are already"));
  await show(page, true);
  await until("a hidden page gives its place back", async () => (await late16.locator("#link").innerText()) === "live");
  await until("it is marked stale", async () => (await page.title()).startsWith("out of date"));
  await late16.close();
  listening.abort();
  await show(page, false);
  await until("it listens again once it is shown", async () => (await link.innerText()) === "live");
  console.log("ok  hidden pages free their streams");

  assert.deepEqual(faults.filter((fault) => !fault.includes("503")), []);
  nodes[0].child.kill("SIGSTOP");
  await until("the page says that the agent is silent", async () => (await link.innerText()).includes("does not answer"));
  await until("it says so aloud", async () => (await announced(page)).includes("does not answer"));
  await nodes[1].ask("set", "circuit-breaker", "web-3", "drained");
  nodes[0].child.kill("SIGCONT");
  await until("the table is reloaded", async () => (await rows.innerText()).includes("drained"));
  await until("the agent's return is said aloud", async () => (await announced(page)).includes("answers again"));
  assert((await page.locator("#event-rows").innerText()).includes("Not connected since"));
  console.log("ok  the page says when its agent is silent, and catches up");
}

/** Rules and denials at `node` appear on another node's page, as text. */
async function limited(page, node, bad) {
  assert(await page.locator(".limits").isHidden(), "a cluster without limits has no such section");
  await node.ask("limits", "set", "per-user", `*${bad.slice(0, 8)}*`, "1/h");
  await until("the rule is listed", async () => /per-user.*<img src.*1\/h/.test(await page.locator("#rule-rows").innerText()));
  assert(await page.locator("#no-limited").isVisible());
  const port = await until("the port is logged", () => node.lines.join("\n").match(/limits-http at (\S+)/)?.[1]);
  await until("the denied key is listed with its node", async () => {
    await fetch(`http://${port}/check/edge/header=x-user`, { headers: { "x-user": bad + "x".repeat(300) } });
    return /x-user=<img src.*1\/h.*lb-2/.test(await page.locator("#limited-rows").innerText());
  });
  assert.equal(await page.locator("#limit-count").innerText(), "1 rule, 1 key limited now");
  assert.equal(await page.locator("img").count(), 0);
  console.log("ok  rules and limited keys are shown as text");
}

/** The text of each row of a table. */
const rowsOf = async (page, table) => (await page.locator(`#${table}-rows tr:visible`).allInnerTexts()).map((row) => row.replace(/\s+/g, " ").trim());

/** Waits until the rows of a table match the patterns, one each. */
async function shows(page, table, ...patterns) {
  let rows;
  await until(`the ${table}s are ${patterns.join(" ")}`, async () => {
    rows = await rowsOf(page, table);
    return rows.length === patterns.length && patterns.every((pattern, index) => pattern.test(rows[index]));
  }).catch((error) => assert.fail(`${error.message}, but\n${rows.join("\n")}`));
}

/** Sends a command to an HAProxy. */
const tell = (socket, command) => once(connect(socket).end(`${command}\n`).resume(), "close");

/** Balancers, pools, and the answers on a drain. */
async function steered(page, node) {
  await shows(page, "balancer", /^lb-4.haproxy refusing ams/, /level operator/, /^lb-2.haproxy ok fra 0$/);
  assert.equal(await page.locator("#balancer-count").innerText(), "1 of 2 ok");
  assert.equal(await page.inputValue("#type"), "", "the state does not open on an internal type");
  console.log("ok  a balancer that refuses orders comes first, with its cause");

  await shows(page, "backend", /^Pool api 3 of 3 ready$/, /^Pool web 17 of 17 ready$/);
  const api = page.getByRole("button", { name: "Pool api", exact: true });
  await api.press("Enter");
  await shows(page, "backend", /^Pool api/, /^api-1 ready/, /^api-2 ready/, /^both ready/, /^Pool web/);
  assert.equal(await api.getAttribute("aria-expanded"), "true");
  assert((await rowsOf(page, "backend"))[1].includes(`${address} 1`), "a server of haproxy.cfg has its address and weight");
  await until("the title has the outage", async () => /^✖ 1 balancer refusing: lb-4.haproxy · 5 of 5 alive/.test(await page.title()));
  await tell(front.replace(/front$/, "admin"), "set server api/api-2 state maint");
  await shows(page, "backend", /^Pool api/, /^api-2 ready/, /^api-1/, /^both/, /^Pool web/);
  const aside = page.getByRole("button", { name: "api-2", exact: true });
  await aside.click();
  await shows(page, "backend", /^Pool api/, /^api-2/, /^Unknown at lb-4/, /^At lb-2.haproxy: it is in maintenance by hand$/, /^api-1/, /^both/, /^Pool web/);
  await aside.click();
  await tell(front.replace(/front$/, "admin"), "set server api/api-2 state ready");
  await shows(page, "backend", /^Pool api/, /^api-1 ready/, /^api-2 ready –/, /^both ready/, /^Pool web/);
  await api.press("Enter");

  const client = connect(front).on("error", () => {});
  await shows(page, "balancer", /refusing/, /level operator/, /^lb-2.haproxy ok fra 1$/);
  await node.ask("drain", "web-1", "--why", "kernel update");
  const draining = [/^Pool web 16 of 17 ready 1 draining$/, /^web-1 draining/];
  await shows(page, "backend", ...draining, /^Pool api/);
  assert(await api.evaluate((button) => button === document.activeElement), "a row that moves keeps the focus");
  await page.getByRole("button", { name: "web-1", exact: true }).click();
  draining.push(/^kernel update/, /^Unknown at lb-4.haproxy: .*level operator/);
  await shows(page, "backend", ...draining, /^At lb-2.haproxy: 1 open$/, /^Pool api/);
  client.destroy();
  await shows(page, "backend", ...draining, /^At lb-2.haproxy: drained$/, /^Pool api/);
  const cells = page.locator("#backend-rows tr:has(.member) .cell");
  assert.deepEqual(await cells.evaluateAll((all) => all.map((cell) => cell.classList[1])), ["unknown", "out"]);
  const weight = (kind) => page.locator(`#backend-rows .why.${kind}`).evaluate((cell) => Number(cell.computedStyleMap().get("font-weight")));
  assert((await weight("unknown")) > (await weight("known")), "an unknown answer stands out");
  await until("the order is an event", async () => (await page.locator("#event-rows").innerText()).includes(": drain web-1 (kernel update)"));
  const signed = await page.evaluate(async () => {
    const { noteAll } = await import("/events.js");
    noteAll([{ kind: "order", timestamp: Date.now(), text: "signed", what: "drain a", who: "alice", node_id: "ops", signer: { node_id: "ops", serial: "7f" } }]);
    return document.querySelector("#event-rows li > span").innerText;
  });
  assert.match(signed, /^alice: drain a\s+signed by ops, certificate 7f$/);
  console.log("ok  pools with trouble come first, and a drain shows each balancer's answer");
}

async function filtered(page, node) {
  await node.ask("backends", "add", "spare", address, "--zone", "lon");
  await page.fill("#find", "BOTH");
  await shows(page, "backend", /^Pool web 16 of 17/, /^both/, /^Pool api 3 of 3/, /^both/);
  assert.equal(await page.locator("#found").innerText(), "Matching: 0 balancers, 1 backend, 0 nodes");
  for (const empty of ["#no-balancers", "#no-nodes"]) assert(await page.locator(empty).isVisible());
  await until("the result is said aloud", async () => (await announced(page)).includes("Matching: 0 balancers, 1 backend"));
  for (const [text, table, ...rows] of [
    ["api", "backend", /^Pool api/, /^api-1/, /^api-2/, /^both/],
    ["web draining", "backend", /^Pool web/, /^web-1/, /^kernel/, /^Unknown/, /drained/],
    ["lon", "backend", /^Without a pool 1 of 1/, /^spare/],
    [`${address} sp`, "backend", /^Without a pool/, /^spare/],
    [`${address} api-1`, "backend", /^Pool api/, /^api-1/],
    ["refusing", "balancer", /^lb-4/, /level operator/],
    ["fra", "balancer", /^lb-2/],
    ["ams", "node", /^lb-4/, /^lb-5/],
  ]) {
    await page.fill("#find", text);
    await shows(page, table, ...rows);
  }
  await page.press("#find", "Escape");
  await shows(page, "backend", /^Pool web/, /^web-1/, /^kernel/, /^Unknown/, /drained/, /^Pool api/, /^Without a pool/);
  console.log("ok  the filter narrows backends, balancers and nodes");

  const type = await page.evaluate(async () => {
    const { showTypes } = await import("/state.js");
    showTypes(["backend", "lb-order", "lb-source"].map((name) => ({ name, records: 1 })));
    return document.getElementById("type").value;
  });
  assert.equal(type, "");
}

/** Asserts that the backends are above the ring. */
async function ahead(page) {
  const [backends, ring] = await Promise.all([".backends", ".ring"].map((section) => page.locator(section).boundingBox()));
  assert(backends.y + backends.height <= ring.y, "the backends are ahead of the ring");
}

/** Everything announced to screen readers so far. Each announcement replaces the last. */
const announced = (page) => page.locator("#said").evaluate((said) => said.dataset.all ?? "");

const statusOf = (page, name) =>
  page.locator(`#node-rows tr[data-key="${name}"] .status`).evaluate((cell) => cell.dataset.text);

/** Backends that are all dead, and that the floor keeps in use. */
async function dead(context) {
  const [url, [node]] = await cluster(phalanx, { lb: "fra" }, (_, home) => {
    writeFileSync(join(home, "list.tmpl"), "{% for backend in backends %}{{ backend.name }}{% endfor %}");
    const template = ["[[template]]", 'source = "list.tmpl"', 'target = "list.conf"', 'command = "true"'];
    return ['bind-address = "127.0.0.1"', "bind-port = 0", "[[check]]", 'http = "/"', "interval = 0.2", ...template];
  });
  let status = 200;
  const backend = createHttpServer((_, response) => response.writeHead(status).end()).listen(0, "127.0.0.1");
  await once(backend, "listening");
  for (const name of ["web-1", "web-2"]) await node.ask("backends", "add", name, `127.0.0.1:${backend.address().port}`, "--pool", "web");
  const page = await context.newPage();
  await page.goto(url);

  // The floor avoids a backend that has never passed a check.
  await shows(page, "backend", /^Pool web 2 of 2 ready$/, /^web-1 ready/, /^web-2 ready/);
  status = 503;
  await shows(page, "backend", /^Pool web 0 of 2 ready 2 failing$/, /^web-1 failing/, /^web-2 failing/);
  await until("the outage leads", async () => /^All 2 backends are down.*0 of 2 backends ready/s.test(await page.locator("#verdict").innerText()));
  await until("the grid shows the floor", async () => (await page.locator("#backend-rows .kept").count()) === 2);
  await page.close();
  node.child.kill("SIGKILL");
  console.log("ok  dead backends that the floor keeps are counted as ready nowhere");
}

/** Holds a roll in its command, at a node of its own. */
async function rolled(context) {
  const [url, [node]] = await cluster(phalanx, { ops: "fra" });
  for (const number of [1, 2]) await node.ask("backends", "add", `web-${number}`, `10.0.0.${number}:80`, "--pool", "web");
  const page = await context.newPage();
  await page.goto(url);
  const rolling = node.ask("roll", "--pool", "web", "--run", "sleep 600", "--ready", "true", "--why", "<b>v2");
  const verdict = () => page.locator("#verdict").innerText();
  await until("the first line has the roll", async () => /Roll .*at ops is at web-1 in pool web \(1 of 2\): <b>v2/.test(await verdict()));
  await page.getByRole("button", { name: "web-1", exact: true }).click();
  await until("its backend names it", async () => (await rowsOf(page, "backend")).some((row) => row.includes("v2 (roll ")));
  rolling.child.kill("SIGTERM");
  await assert.rejects(rolling);
  await until("the roll has gone", async () => !(await verdict()).includes("is at web-1"));
  console.log("ok  a roll is shown while it is under way");
}

async function main() {
  const [url, nodes] = await cluster(phalanx, ZONES, settings);
  const context = await browser({ width: 1280, height: 860 });
  const page = await context.newPage();
  const faults = watched(page, url);
  await page.goto(url);
  await until("all five are alive", async () => (await page.locator("#node-rows .alive").count()) === 5);
  await until("the ring has them", async () => (await page.locator("#ring .alive").count()) === 5);
  // Latency is measured only after the initial sync.
  await until("the first node has synced", async () => JSON.parse((await nodes[0].ask("info", "--json")).stdout).info.synced);
  await page.evaluate(() => {
    const said = document.getElementById("said");
    new MutationObserver(() => { said.dataset.all += said.textContent; }).observe(said, { childList: true });
  });
  await steered(page, nodes[1]);
  await filtered(page, nodes[1]);

  const bad = '<img src=x onerror="document.title=1">';
  await nodes[1].ask("set", "circuit-breaker", "web-1", "up");
  await nodes[2].ask("set", "circuit-breaker", "web-2", "down: connection refused");
  await nodes[3].ask("set", "circuit-breaker", "web-3", bad);
  await nodes[1].ask("set", "logins", "id-4711", "alice");
  await nodes[4].ask("set", "health", `${bad}\u2028`, "5"); // no end of a line in JSON, and one to a regular expression
  await page.selectOption("#type", "logins");
  await until("a program's records are only counted", async () => (await page.locator("#no-state").innerText()).includes("only counts"));
  assert(!(await page.content()).includes("id-4711"));
  await page.selectOption("#type", "circuit-breaker");
  await until("the table says who said what", async () => (await page.locator("#state-rows tr").count()) === 3);
  const said = await page.locator("#state-rows").innerText();
  for (const part of ["lb-2", "lb-3", "down: connection refused", bad]) assert(said.includes(part), said);
  assert.equal(await page.locator("img").count(), 0);
  await until("each writer's latency is shown", async () => (await page.locator("#latency-rows tr").count()) === 4);
  await until("each node was probed, and has answered", async () =>
    (await page.locator("#node-rows .probe").allInnerTexts()).filter((text) => text.startsWith("answered, ")).length === 4);
  console.log("ok  records are shown as text, with writer and latency");

  await page.click('#node-rows tr[data-key="lb-5"] .zone');
  const explained = () => page.locator('#node-rows tr[data-key="lb-5 why"]').innerText();
  await until("a click on a row explains the node", async () => (await explained()).includes("incarnation"));
  const killed = Date.now();
  nodes[4].child.kill("SIGKILL");
  await until("the page says that lb-5 is dead", async () => (await statusOf(page, "lb-5")) === "dead");
  const took = Date.now() - killed;
  console.log(`ok  the page says that a node is dead ${took} ms after it was killed`);
  const verdict = page.locator("#verdict");
  await until("the first line says what is wrong", async () =>
    (await verdict.innerText()).includes("1 node dead: lb-5") && (await verdict.getAttribute("data-level")) === "bad");
  assert.equal(await page.locator("#node-rows tr").first().getAttribute("data-key"), "lb-5", "the sick come first");
  await until("the explanation follows the status", async () => /is dead.*incarnation/.test(await explained()));
  console.log("ok  it says what is wrong, with the sick first, and why");

  await nodes[1].ask("backends", "add", `${bad}`, address);
  await nodes[1].ask("drain", `${bad}`, "--why", bad, "--below-floor");
  await page.getByRole("button", { name: bad, exact: true }).click();
  await until("a backend says why it gets nothing", async () =>
    (await page.locator("#backend-rows .cause").allInnerTexts()).some((cause) => cause.includes(bad)));
  await nodes[1].ask("backends", "add", `r\u202e${"x".repeat(200)}`, address, "--pool", "p".repeat(60));
  await nodes[1].ask("backends", "add", "odd", address, "--pool", bad);
  await until("a pool's name is text", async () => (await rowsOf(page, "backend")).some((row) => row.startsWith(`Pool ${bad}`)));
  await until("a name cannot reverse text", async () => (await page.locator("#backend-rows").innerText()).includes("r\ufffdx"));
  const late = await page.context().newPage();
  await late.goto(url);
  await until("a page that is opened afterwards has it", async () => {
    const events = await late.locator("#event-rows").innerText();
    return events.includes("lb-5 is dead") && events.includes("is drained");
  });
  await late.evaluate(async () => {
    const { note } = await import("/events.js");
    for (let count = 0; count < 1000; count += 1) note({ kind: "state-changed", timestamp: Date.now(), text: "a write" });
  });
  assert((await late.locator("#event-rows").innerText()).includes("lb-5 is dead"), "writes do not evict an incident");
  assert.equal(await late.locator("img").count(), 0);
  await late.close();
  console.log("ok  backends are a table, and a page opened later has what happened before");
  await until("screen readers get the death", async () => (await announced(page)).includes("lb-5"));

  await limited(page, nodes[1], bad);

  const drawn = () => page.locator("#ring").getAttribute("viewBox");
  const before = await drawn();
  await page.setViewportSize({ width: 360, height: 740 });
  await until("the ring is drawn for a phone", async () => (await drawn()) !== before);
  const width = await page.evaluate(() => document.documentElement.scrollWidth);
  for (const table of await page.locator(".balancers .scroll, .backends .scroll, .limits .scroll").all()) {
    assert(await table.evaluate((box) => box.scrollWidth <= box.clientWidth), "long names wrap");
  }
  assert(width <= 360, `the page is ${width} px wide on a phone`);
  assert.deepEqual(await page.evaluate(unreadable), []);
  await ahead(page);
  assert((await rowsOf(page, "backend")).some((row) => row.startsWith("kernel update")), "a reason has its own row");
  console.log("ok  it fits a phone");

  await page.setViewportSize({ width: 900, height: 860 });
  await ahead(page);
  await page.setViewportSize({ width: 1280, height: 860 });
  assert.deepEqual(await page.evaluate(unreadable), []);
  await ahead(page);
  await until("the real nodes are back", async () => (await page.locator("#node-rows button").count()) === 5);
  await page.evaluate(() => document.activeElement.blur());
  const reached = new Set();
  for (let step = 0; step < 80; step += 1) {
    await page.keyboard.press("Tab");
    reached.add(await page.evaluate(() => document.activeElement.id || document.activeElement.getAttribute("aria-labelledby")));
  }
  for (const part of ["find", "balancers", "backends", "nodes", "events", "type", "filter", "state"]) assert(reached.has(part), `${part} is not reached by Tab`);
  console.log("ok  everything is reached by the keyboard");

  assert.deepEqual(faults, []);
  await interrupted(page, url, nodes, faults);
  await dead(context);
  await rolled(context);
  nodes[0].child.kill("SIGTERM");
  await until("the page says that its agent is gone", async () => (await page.locator("#link").innerText()).includes("does not answer"));
  console.log("ok  the page says when its agent is gone");
}

await ending(main);
