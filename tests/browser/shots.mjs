// The manual's screenshots: twelve agents in three zones, each with an HAProxy, and 200 backends in five pools. One HAProxy
// refuses orders, one backend is down, and one is draining.
// Usage: node shots.mjs PHALANX DIR
import { once } from "node:events";
import { mkdirSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join, resolve } from "node:path";
import { browser, cluster, ending, haproxy, until } from "./agents.mjs";

const [phalanx, shots] = process.argv.slice(2, 4).map((path) => resolve(path));
const ZONES = ["ams", "fra", "lon"];
const POOLS = { web: 80, api: 60, static: 30, search: 20, auth: 10 };
const numbers = (length) => Array.from({ length }, (_, index) => index + 1);
const names = ZONES.flatMap((zone) => numbers(4).map((number) => [`lb-${zone}-${number}`, zone]));

const backends = await Promise.all(Object.entries(POOLS).flatMap(([pool, size], index) => numbers(size).map(async (number) => {
  const server = createServer((client) => client.on("error", () => {}).resume()).listen(0, `127.9.${index}.${number}`);
  await once(server, "listening");
  const address = `${server.address().address}:${server.address().port}`;
  return { server, pool, name: `${pool}-${number}`, zone: ZONES[number % ZONES.length], address };
})));
const frontends = [];

/** Gives each node its own loopback address and an HAProxy. */
function settings(name, home) {
  const place = names.findIndex(([known]) => known === name);
  const node = [`bind-address = "127.${1 + Math.floor(place / 4)}.0.${10 + (place % 4)}"`, "bind-port = 0"];
  // Checks of all backends by all balancers would overload a small machine.
  const server = ({ name, address }) => `server ${name} ${address}${name === "api-17" ? " check" : ""}`;
  const section = (pool) => [`listen ${pool}`, `bind ${home}/${pool}`, "balance roundrobin", ...backends.filter((one) => one.pool === pool).map(server)];
  frontends.push(join(home, "web"));
  return [...node, ...haproxy(home, name === "lb-fra-3" ? "operator" : "admin", Object.keys(POOLS).flatMap(section))];
}

await ending(async () => {
  const [url, nodes] = await cluster(phalanx, Object.fromEntries(names), settings);
  const ask = (...words) => nodes[1].ask(...words);
  for (const { name, address, pool, zone } of backends) await ask("backends", "add", name, address, "--pool", pool, "--zone", zone);
  await ask("set", "routes", "/api", "api");
  await ask("set", "routes", "/static", "static");
  const page = await (await browser({ width: 1280, height: 1080 })).newPage();
  await page.goto(url);
  const shows = (what, part, pattern) => until(what, async () => pattern.test(await page.locator(part).innerText()));
  // Only the first two balancers have enough clients for their round robin to reach web-8.
  for (const [place, path] of frontends.entries()) numbers([95, 31][place] ?? 3 + (place % 4)).forEach(() => connect(path).on("error", () => {}));
  await shows("the clients are connected", "#balancer-rows", /lb-ams-2\S+\s+ok\s+ams\s+31/);
  backends.find(({ name }) => name === "api-17").server.close();
  await ask("drain", "web-8", "--why", "kernel update");
  await shows("a backend is down", "#verdict", /1 backend down: api-17/);
  await until("it fails at every balancer that answers", async () => (await page.locator("#backend-rows .failing").count()) === 11);
  await page.getByRole("button", { name: "web-8", exact: true }).click();
  await shows("the drain is unknown at one balancer", "#backend-rows", /Unknown at lb-fra-3.*: drained/s);
  await shows("all are alive", "#verdict", /All 12 nodes alive/);
  mkdirSync(shots, { recursive: true });
  const shoot = (name, options) => page.screenshot({ path: join(shots, `${name}.png`), animations: "disabled", ...options });
  await page.emulateMedia({ colorScheme: "light" });
  await shoot("light");
  await page.emulateMedia({ colorScheme: "dark" });
  await shoot("dark");
  await page.emulateMedia({ colorScheme: "light" });
  const drawn = () => page.locator("#ring").getAttribute("viewBox");
  const before = await drawn();
  await page.setViewportSize({ width: 360, height: 740 });
  await until("the ring is redrawn", async () => (await drawn()) !== before);
  await shoot("phone", { fullPage: true });
});
