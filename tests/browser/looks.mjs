// Each state has its own look, lists are sorted, and axe-core finds nothing on any page: in light
// and dark, on a desk and on a phone.
import {
  accessible,
  assert,
  cli,
  enqueue,
  json,
  navigate,
  nodes,
  pages,
  press,
  test,
  ui,
  until,
} from "./support.mjs";

await test("looks", async (open) => {
  const ids = {};
  for (const [name, ...words] of [
    ["ok", "--params", '{"SHOP": {"choices": ["eu", "us"], "default": "eu"}}', "--sample", "ok"],
    [
      "failing",
      "--description",
      "See https://example.org/runbook.",
      "--",
      "/bin/sh",
      "-c",
      'seq 30; printf "\\033[31mdisk full\\033[0m\\n"; exit 3',
    ],
    ["running", "--sample", "ok,1800000"],
    ["waiting", "--require", "gpu=yes", "--sample", "ok"],
    ["paused", "--sample", "ok"],
  ]) {
    ids[name] = await enqueue(
      "--name",
      name,
      "--label",
      "team=ops",
      "--cron",
      "0 3 29 2 *",
      ...words,
    );
    await cli(name === "paused" ? "pause" : "run", name);
  }

  await until(
    "the runs",
    async () =>
      (await json("runs"))
        .map((run) => run.state)
        .sort()
        .join() === "FAILED,FINISHED,PENDING,RUNNING",
  );

  const page = await (await open({ bypassCSP: true, ignoreHTTPSErrors: true })).newPage();
  await page.goto(await ui());
  const base = page.url().split("/ui/")[0];
  const names = () => page.locator("tbody .name a").allTextContents();

  await page.goto(`${base}/ui/tasks`);
  const order = ["failing", "waiting", "running", "paused", "ok"];
  for (const direction of ["ascending", "descending"]) {
    await navigate(page, () => page.click("th >> text=State"));
    assert.equal(await page.textContent(`th[aria-sort=${direction}]`), "State");
    assert.deepEqual(await names(), order);
    assert.deepEqual(
      await page.locator("tbody .state").allTextContents(),
      order.map((name) => name.toUpperCase()),
    );
    order.reverse();
  }

  for (const property of ["color", "clipPath"]) {
    const looks = await page.$$eval(
      "tbody .state",
      (all, key) => all.map((state) => getComputedStyle(state, "::after")[key]),
      property,
    );
    assert.equal(new Set(looks).size, order.length, property);
  }

  await page.goto(`${base}/ui/runs?sort=task`);
  assert.deepEqual(await names(), ["failing", "ok", "running", "waiting"]);

  await page.goto(`${base}/ui/workers`);
  assert.deepEqual(await page.locator("#workers li:has(.running) a").allTextContents(), [
    "running",
  ]);
  await press(page, "Drain");
  await page.locator("#workers .state", { hasText: "DRAINED" }).waitFor();

  const check = async () => {
    for (const [colorScheme, width] of [
      ["light", 390],
      ["dark", 1280],
      ["light", 1280],
    ]) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 800 });
      const needed = await page.evaluate(() => document.documentElement.scrollWidth);
      assert(needed <= width, `${page.url()} is ${needed} pixels wide`);
      await accessible(page);
    }
  };

  // Its first times are at the left edge.
  const hour = Date.now() - (Date.now() % 3_600_000);
  const [task, run] = [`tasks/${ids.failing}`, `runs/${ids.failing}:1`];
  const others = [
    "runs?state=failed",
    `timeline?from=${hour}&to=${hour + 3_600_000}`,
    `tasks/${ids.ok}/run`,
    "nowhere",
  ];

  for (const path of [
    ...pages,
    ...others,
    task,
    `${task}/edit?tab=yaml`,
    run,
    `${run}?find=disk`,
  ]) {
    await page.goto(`${base}/ui/${path}`);
    await check();
  }

  for (const [path, buttons, shown] of [
    ["tasks/new", ["Create"], "#problem"],
    [task, ["More", "Catch up on past starts…"], "#backfill-dialog"],
    [`tasks/${ids.ok}`, ["Run now"], "#run-dialog"],
    [task, ["More", "Dequeue…"], ".confirm"],
  ]) {
    await page.goto(`${base}/ui/${path}`);
    for (const button of buttons) await press(page, button);
    await page.waitForSelector(shown);
    await check();
  }

  await page.goto(`https://${nodes[0]}/login`);
  await check();
});
