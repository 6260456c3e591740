// Pages follow the cluster, and do not disturb a user who works with them.
import { appendFileSync } from "node:fs";
import { assert, cli, enqueue, measured, press, test, ui, until } from "./support.mjs";

const CHANGES = 100;

// The wait ends after 30 s, so the refresh that an idle page gets every minute cannot replace a
// lost event.
const waitForPaused = (page, task) =>
  page
    .locator("tbody tr", { hasText: task })
    .filter({ hasText: /PAUSED/ })
    .waitFor();

await test("live", async (open) => {
  for (let number = 0; number < 30; number += 1)
    await enqueue(
      "--name",
      `task-${String(number).padStart(2, "0")}`,
      "--manual",
      "--sample",
      "ok",
    );

  const context = await open({ viewport: { width: 1280, height: 600 } });
  const page = await context.newPage();
  await page.goto(await ui());
  const base = page.url().split("/ui/")[0];

  // The first page learns the viewer's time zone in place. A reload could replace a page that the
  // viewer opens meanwhile.
  await page.waitForFunction(
    () => document.querySelector("#you summary").textContent === "Europe/Zurich",
  );
  await page.waitForFunction(() => new URL(location).searchParams.get("tz") === "Europe/Zurich");
  assert.equal(
    await page.evaluate(() => performance.getEntriesByType("navigation")[0].type),
    "navigate",
  );

  await page.goto(`${base}/ui/tasks`);
  await page.waitForFunction(() => document.querySelector("#live").textContent === "live");

  await cli("pause", "task-03");
  await measured("a change is visible", 2000, () => waitForPaused(page, "task-03"));
  await cli("resume", "task-03");

  // 100 changes arrive while the user works.
  await page.evaluate(() => scrollTo(0, 200));
  await page.locator("tbody tr:nth-child(8) input").check();
  await page.locator("tbody tr:nth-child(9) .name a").focus();
  await page.fill(".filter input[type=search]", "half a wor");
  await page.locator("tbody tr:nth-child(9) .name a").focus();

  const look = () =>
    page.evaluate(() => ({
      scroll: scrollY,
      focus: document.activeElement.textContent,
      typed: document.querySelector(".filter input").value,
      ticked: [...document.querySelectorAll("tbody input")].findIndex((box) => box.checked),
    }));
  const before = await look();

  const names = Array.from(
    { length: CHANGES / 2 },
    (_, index) => `task-${String(index % 20).padStart(2, "0")}`,
  );
  for (const name of names) {
    await cli("run", name);
    await cli("explain", name);
  }
  assert.deepEqual(await look(), before);
  assert.match(await page.textContent("#live"), /paused/);

  // It goes on once nothing is ticked and typed.
  await page.fill(".filter input[type=search]", "");
  await page.locator("tbody tr:nth-child(8) input").uncheck();
  await page.waitForFunction(() => document.querySelector("#live").textContent === "live");

  // A user who has chosen a field, and has typed nothing yet, keeps it through updates. The filter
  // of a job's calls has a field with the name `id`.
  await enqueue("--name", "shop.sync", "--manual", "--queue", "shop", "--job");
  await cli("group-keys", "shop.sync", "acme", "--weight", "2");
  await page.goto(`${base}/ui/tasks/shop.sync`);
  await page.selectOption("#runs [name=state]", "Failed");
  await page.focus("#runs [name=args]");

  const readFilter = () =>
    page.evaluate(() => ({
      focus: document.activeElement.getAttribute("name"),
      state: document.querySelector("#runs [name=state]").selectedOptions[0].text,
    }));

  await cli("run", "shop.sync", "--args", '{"order": 7}');
  await page.locator("#runs tbody tr").waitFor();
  assert.deepEqual(await readFilter(), { focus: "args", state: "Failed" }, "after a new row");

  await cli("group-keys", "shop.sync", "acme", "--unset", "weight");
  await page.locator("#group-keys").waitFor({ state: "detached" });
  assert.deepEqual(await readFilter(), { focus: "args", state: "Failed" }, "after a removal");

  // An update just after an action shows its effect, although the page was cached just before.
  const fetchPage = async () => (await context.request.get(page.url())).text();
  for (const rate of ["5/s", "6/s", "7/s"]) {
    await page.getByLabel("New rate").fill(rate);
    await fetchPage();
    await press(page, "Set the rate");
    await page.getByText(`Overridden: rate ${rate}`).waitFor();
    assert((await fetchPage()).includes(`<b>rate ${rate}</b>`), `an update undoes ${rate}`);
  }

  // No update starts while a form is under way. It could take the action's message, which is shown
  // only once.
  const requestedPaths = await page.evaluate(async () => {
    const { fetch } = window;
    let paths = [];
    window.fetch = (url, options) => {
      paths.push(new URL(url).pathname);
      return fetch(url, options);
    };

    const askForUpdate = () => document.dispatchEvent(new Event("visibilitychange"));
    const waitForEndOfUpdate = () =>
      new Promise((resolve) => {
        new MutationObserver(resolve).observe(document.querySelector("#live"), { childList: true });
      });

    // Wait until no update is loading, because that alone would hold back the next.
    askForUpdate();
    do {
      paths = [];
      await waitForEndOfUpdate();
    } while (paths.length > 0);

    document.querySelector("button[value=pause]").click();
    askForUpdate();
    window.fetch = fetch;
    return paths;
  });
  assert.deepEqual(requestedPaths, ["/ui/act"]);
  await page.getByText("shop.sync: paused.").waitFor();

  // Twelve tabs load over HTTP/1.1, and are live. With a stream for each tab, the seventh would
  // never get a connection.
  const tabs = [];
  for (let number = 0; number < 12; number += 1) {
    const tab = await context.newPage();
    await tab.goto(`${base}/ui/tasks`);
    tabs.push(tab);
  }

  await cli("pause", "task-05");
  for (const tab of tabs) {
    await tab.bringToFront();
    await measured("a tab is live", 5000, () => waitForPaused(tab, "task-05"));
    await tab.close();
  }

  // The output of a run appears as it is written.
  const text = `${process.env.TEST_FOLDER}/text`;
  appendFileSync(text, "first\n");
  const id = await enqueue("--name", "talks", "--manual", "--", "tail", "-f", text);
  await cli("run", "talks");
  await page.bringToFront();
  await until("the page of the run", async () => {
    await page.goto(`${base}/ui/runs/${id}:1`);
    return page.locator("pre.output", { hasText: "first" }).isVisible();
  });

  appendFileSync(text, "second\n");
  await measured("new output is visible", 10_000, () =>
    page.locator("pre.output", { hasText: "second" }).waitFor(),
  );
});
