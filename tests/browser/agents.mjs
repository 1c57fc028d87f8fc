// Starts agents and a browser. `ending` stops them all.
import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { chromium } from "playwright-core";

const run = promisify(execFile);
const LIMIT = 120_000;
const running = [];

export async function until(what, condition) {
  for (const begun = Date.now(); ; await new Promise((next) => setTimeout(next, 50))) {
    const result = await condition();
    if (result) return result;
    assert(Date.now() - begun < LIMIT, `not within ${LIMIT / 1000} s: ${what}`);
  }
}

/** Starts a node for each name in `zones`, with `more(name, home)` as further settings. Returns the URL of the first
 * node's live view, and the nodes. The second node answers rate limit checks. */
export async function cluster(phalanx, zones, more = () => ['bind-address = "127.0.0.1"', "bind-port = 0"]) {
  const dir = mkdtempSync(join(tmpdir(), "phalanx-"));
  running.push({ kill: () => rmSync(dir, { recursive: true, force: true, maxRetries: 5 }) });
  await run(phalanx, ["ca", "init", "edge", "--dir", join(dir, "ca")]);

  /** A node with a certificate of its own. */
  async function agent(name, seeds, ...options) {
    const home = join(dir, name);
    await run(phalanx, ["node", "issue", name, "--dir", join(dir, "ca"), "--out", home]);
    const settings = [
      "[cluster]", "enabled = true", `zone = "${zones[name]}"`,
      `seeds = ${JSON.stringify(seeds)}`, 'tls.ca = "ca.pem"', 'tls.cert = "cert.pem"', 'tls.key = "key.pem"',
      ...more(name, home),
    ];
    const [config, socket, ready] = [join(home, "node.toml"), join(home, "socket"), join(home, "ready")];
    writeFileSync(config, settings.join("\n"));
    const started = start(phalanx, "--socket", socket, "agent", "--config", config, "--ready-file", ready, ...options);
    await until(`${name} serves`, () => {
      assert.equal(started.child.exitCode, null, started.lines.join("\n"));
      return existsSync(ready);
    });
    const address = readFileSync(ready, "utf8").match(/\S+:\d+/)[0];
    return { name, socket, address, ...started, ask: (...words) => run(phalanx, ["--socket", socket, ...words]) };
  }

  const [one, ...names] = Object.keys(zones);
  const first = await agent(one, [], "--ui", "127.0.0.1:0");
  const others = [];
  for (const name of names) others.push(await agent(name, [first.address], ...(name === names[0] ? ["--limits-http", "0"] : [])));
  const url = await until("it says where the live view is", () =>
    first.lines.map((line) => line.match(/live view.* at (http:\S+)/)?.[1]).find(Boolean));
  return [url, [first, ...others]];
}

/** Starts an HAProxy with these sections, whose stats socket has `level`. Returns the settings of its agent, and adds its
 * process to `processes`. */
export function haproxy(home, level, sections, processes = []) {
  writeFileSync(join(home, "haproxy.cfg"), [
    "global", `stats socket ${home}/admin level ${level}`, "maxconn 1000", "nbthread 1",
    "defaults", "timeout connect 5s", "timeout client 1h", "timeout server 1h", ...sections, "",
  ].join("\n"));
  processes.push(start("haproxy", "-db", "-f", join(home, "haproxy.cfg")).child);
  return ["[haproxy]", 'socket = "admin"'];
}

function start(program, ...options) {
  const child = spawn(program, options, { stdio: ["ignore", "pipe", "pipe"] });
  running.unshift(child);
  const lines = [];
  for (const from of [child.stdout, child.stderr]) createInterface({ input: from }).on("line", (line) => lines.push(line));
  return { child, lines };
}

export async function browser(viewport) {
  const started = await chromium.launch({
    executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium",
    args: ["--no-sandbox", "--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update", "--disable-sync"],
  });
  running.unshift({ kill: () => started.close() });
  const context = await started.newContext({ viewport, reducedMotion: "reduce" });
  context.setDefaultTimeout(LIMIT);
  return context;
}

/** Runs `what`, then stops everything it started, even after a failure. */
export async function ending(what) {
  try {
    await what();
  } finally {
    for (const child of running) await child.kill("SIGKILL");
  }
  process.exit(0);
}
