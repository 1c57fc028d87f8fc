// The live view of 30 balancers and 10,000 backends in an outage, on a desktop and on a phone. Usage: node large.mjs
/* global document -- in functions that run in the page */
import assert from "node:assert/strict";
import { browser, ending, until } from "./agents.mjs";
import { FAILS, KEPT, WORKS, mock } from "./mock.mjs";

const MARKUP = "<img src=x>";
const SUMMARY = {
  level: "bad",
  headline: "No backend is ready in pool api",
  faults: [`100 backends or more down at a balancer: ${MARKUP}${" (its checks fail)".repeat(20)}`, "Second", "Third"],
  warnings: ["Fourth"],
};

/** The pool api is dead, and one floor keeps it. web-7 is a bad row, and lb-lon-3 a bad column in the pool auth. */
function at({ name, pools: [pool] }, node) {
  if (pool === "api") return node === "lb-ams-2" ? KEPT : FAILS;
  return name === "web-7" || (pool === "auth" && node === "lb-lon-3") ? FAILS : WORKS;
}

const row = (page, name) => page.locator("#backend-rows tr").filter({ has: page.getByRole("button", { name, exact: true }) });
const kinds = (page, name) => row(page, name).locator(".cell").evaluateAll((cells) => cells.map((cell) => cell.classList[1]));
const only = (kind, place, others) => Array.from({ length: 30 }, (_, index) => (index === place ? kind : others));

async function counts(page) {
  assert.equal(await page.locator("#headline").innerText(), SUMMARY.headline);
  assert.match(await page.locator("#counts").innerText(), / 6899 of 10000 backends ready$/);
  assert.equal(await page.locator("#backend-count").innerText(), "6899 of 10000 ready");
  assert.equal(await page.locator("#balancer-rows .bad").first().innerText(), "empty pool");
  console.log("ok  the banner leads with the worst fact, and counts as the list does");
}

async function grid(page) {
  assert.deepEqual(await kinds(page, "web-7"), only("failing", 0, "failing"));
  assert.deepEqual(await kinds(page, "api-1"), only("kept", 1, "failing"));
  for (const name of ["Pool auth", "auth-1", "auth-2"]) assert.deepEqual(await kinds(page, name), only("failing", 22, "used"));
  assert.equal(await page.locator("#columns .cell").nth(22).innerText(), "lb-lon-3");
  assert((await page.locator("#backend-rows tr").count()) <= 20, "dead backends do not push other pools out of sight");
  assert.match(await page.locator("#backend-rows").innerText(), /2996 more in trouble/);
  console.log("ok  a bad row and a bad column stand out");

  const said = async () => (await page.locator("#backend-rows").innerText()).split("its checks fail").length - 1;
  assert.equal(await said(), 0);
  await row(page, "auth-1").locator(".cell").nth(22).click();
  assert.equal(await said(), 1);
  assert.match(await page.locator("#backend-rows").innerText(), /At lb-lon-3.haproxy: its checks fail/);
  await row(page, "auth-1").getByRole("button").press("Enter");
  assert.equal(await said(), 0);
  console.log("ok  a reason is given on demand, and once");
}

/** Returns what does not fit the screen, and the cells that are not under their balancer. */
function misplaced() {
  const faults = [];
  const box = (element) => element.getBoundingClientRect();
  const { scrollWidth, clientWidth } = document.documentElement;
  const region = document.querySelector(".backends .scroll");
  if (scrollWidth > clientWidth || region.scrollWidth > region.clientWidth) faults.push("it scrolls sideways");
  if (box(document.getElementById("verdict")).height > 170) faults.push("the banner is too tall");
  const labels = [...document.querySelectorAll("#columns .cell")].map(box);
  for (const cells of document.querySelectorAll("#backend-rows .cells")) {
    for (const [index, cell] of [...cells.children].entries()) {
      if (Math.abs(box(cell).left - labels[index].left) > 1 || box(cell).width < 8) faults.push(cell.title);
    }
  }
  return faults;
}

await ending(async () => {
  const page = await (await browser({ width: 1280, height: 860 })).newPage();
  const faults = [];
  page.on("pageerror", (error) => faults.push(error.message));
  await page.goto(await mock(SUMMARY, at));
  await row(page, "Pool api").waitFor();
  await counts(page);
  await grid(page);
  for (const width of [1280, 900, 360]) {
    await page.setViewportSize({ width, height: 740 });
    assert.deepEqual(await page.evaluate(misplaced), [], `at ${width} px`);
  }
  console.log("ok  30 columns fit a desktop, a tablet and a phone");

  await page.getByRole("button", { name: "1 more", exact: true }).click();
  assert.match(await page.locator("#findings").innerText(), /<img src=x>.*Fourth/s);
  assert.equal(await page.locator("img").count(), 0);
  console.log("ok  the banner gives all findings on demand, as text");

  await page.fill("#find", "static-1999");
  await row(page, "static-1999").waitFor();
  assert.match(await page.locator("#found").innerText(), /, 1 backend,/);
  await page.fill("#find", "");
  await until("the outage is back", async () => (await row(page, "api-1").count()) === 1);
  console.log("ok  the filter finds a backend that the agent had left out");
  assert.deepEqual(faults, []);
});
