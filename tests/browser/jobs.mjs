// A deployment makes calls fail with two errors, while more keep coming. The operator repairs this
// in the dashboard alone. If SCREENSHOTS names a folder, pictures of the pages are saved there.
import { accessible, apiOf, assert, json, navigate, press, test, ui, until } from "./support.mjs";

const TIMEOUT = "TimeoutError in charge (shop.py:42)";
const BAD_CARD = "KeyError in <lambda> (shop.py:7)";
const raised = (error_type, error_place, message) => ({
  reason: `${error_type} in ${error_place}: ${message}`,
  error_type,
  error_place,
});
const orders = (first, count) => Array.from({ length: count }, (_, index) => first + index);

await test("jobs", async (open) => {
  const { token } = await json("token", "create", "shop", "--role", "app", "--program");
  const application = await open({
    ignoreHTTPSErrors: true,
    extraHTTPHeaders: { authorization: `Bearer ${token}` },
  });
  const api = apiOf(application);

  const argsOf = (order) => ({ order, note: "<img src=x>" });
  const call = (job, all) =>
    api(
      "POST",
      "calls",
      all.map((order) => ({ job, args: argsOf(order), key: `order-${order}` })),
    );

  const counts = (expected) =>
    until(`waiting, failed and finished are ${expected}`, async () => {
      const { job } = await api("GET", "tasks/shop.charge");
      return `${job.waiting} ${job.failed} ${job.finished}` === expected;
    });

  // Starts a worker of one version of the application. `fail` returns the error for an order, if
  // there is one.
  const deploy = async (version, time_limit, fail) => {
    const labels = { app: "shop", "app-namespace": "default", "app-version": version };
    const identity = {
      worker: `shop-${version}`,
      instance: version.repeat(32),
      queues: ["shop"],
      slots: 100,
      labels,
    };

    const policy = { tries: 1, rate: "1000/s", time_limit };
    const jobs = ["shop.charge", "shop.mail"].map((name) => ({
      name,
      schedule: { manual: true },
      action: { queue: "shop" },
      policy,
    }));
    const publish = () => api("PUT", `apps/shop/tasks?version=${version}`, jobs);

    const started = [];
    let [seq, ended, isStopped] = [0, [], false];
    const poll = async (more) => {
      const { start, recorded } = await api("POST", "poll?wait=200ms", {
        ...identity,
        seq: ++seq,
        ended,
        ...more,
      });
      ended = ended.filter(({ attempt }) => !recorded.includes(attempt));
      started.push(...start);
      for (const { attempt, name, payload } of start) {
        const failure = name === "shop.charge" ? fail(payload.order) : undefined;
        ended.push({ attempt, outcome: failure ? "failed" : "finished", ...failure });
      }
    };

    await poll();
    await publish();
    const work = async () => {
      while (!isStopped || ended.length) await poll();
      await poll({ slots: 0, leave: true });
    };
    const left = work();
    left.catch((error) => console.log(`${identity.worker}: ${error}`));
    const stop = () => {
      isStopped = true;
      return left;
    };

    return { started, publish, stop };
  };

  const broken = await deploy("1", "1m", (order) =>
    order <= 200
      ? raised("TimeoutError", "charge (shop.py:42)", `order ${order}`)
      : raised("KeyError", "<lambda> (shop.py:7)", "<img src=x>"),
  );
  await call("shop.charge", orders(1, 300));
  await counts("0 300 0");

  const page = await (await open({ bypassCSP: true })).newPage();
  await page.goto(await ui());
  const go = (path) => page.goto(new URL(`/ui/${path}`, page.url()).href);
  const follow = (locator) => navigate(page, () => locator.click());
  const see = (text) => page.getByText(text).first().waitFor();
  const row = (section, hasText) => page.locator(`${section} tbody tr`, { hasText });

  const check = async (name) => {
    assert.equal(await page.locator("main img").count(), 0, "arguments and errors are escaped");
    for (const width of [390, 1280]) {
      await page.setViewportSize({ width, height: 800 });
      if (process.env.SCREENSHOTS)
        await page.screenshot({
          path: `${process.env.SCREENSHOTS}/${name}-${width}.png`,
          fullPage: true,
        });
      assert(
        await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth),
        `${name} is wider than ${width} pixels`,
      );
    }
    await accessible(page);
  };

  // Each cause has a problem, which leads to the job.
  await go("now");
  assert.equal(await row("#failing", "shop.charge").count(), 2);
  await follow(row("#failing", TIMEOUT).locator(".name a"));
  assert.deepEqual(await page.locator("#causes :is(.state, a)").allTextContents(), [
    "200",
    TIMEOUT,
    "100",
    BAD_CARD,
  ]);
  await press(page, "Pause");
  await see("shop.charge: paused.");
  await page.getByLabel("New rate").fill("200/s");
  await press(page, "Set the rate");
  const override = /Overridden: rate 200\/1?s\. The code sets 1000\/1?s/;
  await see(override);

  // New calls wait, and the other job does not notice.
  await call("shop.charge", orders(301, 150));
  await page.locator("#overview div", { hasText: /Waiting\s*150/ }).waitFor();
  await call("shop.mail", [1]);
  await until("the other job runs", () => broken.started.at(-1).name === "shop.mail");
  await check("job");
  await go("jobs");
  assert.match(await row("#jobs", "shop.charge").textContent(), /PAUSED\s+150 .*1 worker\s*300/s);
  await check("jobs");
  await go("tasks");
  assert.match(await row("#list", "shop.charge").textContent(), /150\swaiting/);

  await go("tasks/shop.charge");
  await page.getByLabel("State").selectOption("Failed");
  await page.fill("#runs [name=error]", "order 177");
  await follow(page.locator("#runs .filter button"));
  assert.deepEqual(await page.locator("#runs td code").allTextContents(), [
    JSON.stringify(argsOf(177)),
  ]);
  await go("tasks/shop.charge?key=order-250");
  await follow(page.locator("#runs .name a"));
  assert.equal(await page.textContent("#args pre"), JSON.stringify(argsOf(250)));
  await check("call");

  // The mend starts beside the old worker. The operator's rate outlasts it, and the editor keeps
  // the task a job.
  const mended = await deploy("2", "5m", () => undefined);
  await go("tasks/shop.charge");
  await see("2 versions");
  await broken.stop();
  await until("the new options hold", async () => !(await mended.publish()).waiting_for?.length);
  await go("tasks/shop.charge/edit");
  await page.getByLabel("Tries", { exact: true }).fill("2");
  await press(page, "Save");
  await see("Overridden: tries 2.");
  await see(override);

  for (const button of ["More", "Cancel all calls…", "Cancel all calls of shop.charge"])
    await press(page, button);
  await see(/calls cancelled/);
  await counts("0 300 0");

  await go("now");
  await row("#failing", TIMEOUT).getByRole("button", { name: "Retry these calls" }).click();
  await see(/calls retried/);
  await counts("200 100 0");
  await go("tasks/shop.charge");

  // A live update that was already on its way must not replace the confirmation.
  let update;
  await page.route(page.url(), (route) => (update ? route.continue() : void (update = route)));
  await json("token", "create", "any-change", "--role", "viewer");
  await until("the page asks for an update", () => update);
  await row("#causes", BAD_CARD).getByText("Dismiss these").click();
  await see("100 ×");
  await update.continue();
  await (await update.request().response()).finished();
  await accessible(page);
  assert.equal(await page.getByText("100 ×").count(), 1, "the confirmation stays");

  await press(page, "Dismiss failed calls of shop.charge");
  await see(/calls dismissed/);
  await press(page, "Resume");
  await counts("0 0 200");
  await press(page, "Unset");
  await page.locator("#action dd", { hasText: /1000\/1?s/ }).waitFor();
  await go("now");
  await page.locator("#failing").waitFor({ state: "detached" });

  await mended.stop();
  assert.equal(broken.started.length, 301);
  assert.deepEqual(
    mended.started.map(({ payload }) => payload.order).sort((a, b) => a - b),
    orders(1, 200),
  );
  assert(mended.started.every(({ time_limit_ms }) => time_limit_ms === 300_000));
});
