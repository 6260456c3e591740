// What all scripts need: a browser, the command line, and the cluster of the test
// (../tests/browser.rs).
import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { promisify } from "node:util";

const require = createRequire(`${process.env.TEST_TOOLS}/`);
const { chromium } = require("playwright-core");
const axe = readFileSync(require.resolve("axe-core/axe.min.js"), "utf8");
const RULES = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"];

export const nodes = JSON.parse(process.env.TEST_NODES);
export const pages = ["now", "tasks", "runs", "jobs", "timeline", "workers", "channels", "cluster"];

/**
 * Runs schedcli and returns what it prints. A busy machine can starve a node for longer than the
 * default deadline.
 */
export async function cli(...words) {
  const { stdout } = await promisify(execFile)(process.env.TEST_CLI, ["--deadline=60s", ...words], {
    maxBuffer: 64 << 20,
  });
  return stdout;
}

export const json = async (...words) => JSON.parse(await cli("-o", "json", ...words));

/** Enqueues a task and returns its id. */
export const enqueue = async (...words) => (await json("enqueue", ...words)).id;

const answers = createInterface({ input: process.stdin })[Symbol.asyncIterator]();

/** Asks the test program to change the cluster. */
export async function ask(wish) {
  console.log(`@${wish}`);
  return (await answers.next()).value;
}

/** Waits until something holds. */
export async function until(what, look, seconds = 20) {
  const end = Date.now() + seconds * 1000;
  for (let problem; ; await new Promise((next) => setTimeout(next, 100))) {
    try {
      const found = await look();
      if (found) return found;
    } catch (error) {
      problem = error;
    }
    assert(Date.now() < end, `${what}: not within ${seconds} s. ${problem ?? ""}`);
  }
}

/**
 * Runs a step and returns its result. `make prove` has the machine to itself, and so also checks
 * how long the step takes.
 */
export async function measured(what, limitMs, step) {
  const begun = Date.now();
  const result = await step();
  const tookMs = Date.now() - begun;
  if (process.env.PROVE) {
    console.log(`${what}: ${tookMs} ms`);
    assert(tookMs < limitMs, `${what}: expected less than ${limitMs} ms`);
  }
  return result;
}

const proxies = [];

/** Starts `schedcli ui` for a node and returns its link, which works once. */
export async function ui(node = nodes[0]) {
  const proxy = spawn(process.env.TEST_CLI, ["ui", "--no-open", "--endpoint", node], {
    stdio: ["ignore", "pipe", "inherit"],
  });
  proxies.push(proxy);
  for await (const line of createInterface({ input: proxy.stdout })) return line.trim();
  throw new Error("schedcli ui has printed no link");
}

const flags = [
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
  "--disable-quic",
  "--no-first-run",
];

/** Prints the address of each open page, its notes, and whether its updates are live. */
async function describePages(browser) {
  for (const page of browser.contexts().flatMap((context) => context.pages())) {
    const texts = await page.locator("#live, body > .note").allTextContents().catch(String);
    console.log(page.url(), texts);
  }
}

/** Runs a test with a browser, and fails on any error that a page reports. */
export async function test(name, steps) {
  const names = ["chromium", "chromium-browser", "google-chrome"];
  const executablePath = process.env.PATH.split(":")
    .flatMap((folder) => names.map((name) => `${folder}/${name}`))
    .find(existsSync);
  assert(executablePath, "chromium is missing: run scripts/setup.sh test");

  const browser = await chromium.launch({ executablePath, args: flags });
  const problems = [];
  const open = async (options) => {
    const context = await browser.newContext({ timezoneId: "Europe/Zurich", ...options });
    context.on("page", (page) => {
      page.on("pageerror", (error) => problems.push(`${page.url()}: ${error}`));
      page.on(
        "console",
        (message) =>
          /Content Security|violat/i.test(message.text()) && problems.push(message.text()),
      );
      page.on("request", (request) => {
        const { hostname } = new URL(request.url());
        if (!["127.0.0.1", "localhost"].includes(hostname)) problems.push(`request to ${hostname}`);
      });
    });
    return context;
  };

  try {
    await steps(open);
    assert.deepEqual(problems, []);
    console.log(`${name}: ok`);
  } catch (error) {
    console.log(`${name}: ${error.stack}`);
    console.log(problems.join("\n"));
    await describePages(browser);
    process.exitCode = 1;
  } finally {
    await browser.close();
    proxies.forEach((proxy) => proxy.kill());
    process.stdin.destroy();
  }
}

/**
 * Returns a function that sends a request to the HTTP API, and returns the reply. `context` is a
 * browser context that has a token.
 */
export const apiOf = (context) => async (method, path, data) => {
  const response = await context.request.fetch(`https://${nodes[0]}/v1/${path}`, { method, data });
  assert(response.ok(), `${path}: ${await response.text()}`);
  return response.json();
};

/** Checks a page for people who cannot see or use a mouse. */
export async function accessible(page) {
  await page.evaluate(axe);
  const { violations } = await page.evaluate(
    (rules) => axe.run(document, { runOnly: rules }),
    RULES,
  );
  const found = violations.map(
    (each) =>
      `${each.id}: ${each.nodes
        .map((node) => node.html)
        .slice(0, 3)
        .join(" ")}`,
  );
  assert.deepEqual(found, [], page.url());
}

/**
 * Opens a tab with the cookies of a page. A page whose login has ended goes to the login form by
 * itself, which interrupts a `goto`.
 */
export const newTab = (page) => page.context().newPage();

/** Presses a button, or opens a part of the page, by its whole name. */
export const press = (page, name) =>
  page
    .locator("button, summary")
    .filter({ hasText: new RegExp(`^\\s*${name}\\s*$`) })
    .first()
    .click();

/**
 * Runs an action that leads to another page, and waits for the whole page. A click alone returns as
 * soon as the page begins to arrive.
 */
export const navigate = (page, action) => Promise.all([page.waitForEvent("load"), action()]);

/** Presses a button that leads to another page, and waits for that page. */
export const submit = (page, name) => navigate(page, () => press(page, name));

export { assert };
