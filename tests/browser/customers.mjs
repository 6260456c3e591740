// A product has 200 jobs and 500 customers, of which one floods a vendor's API. The operator
// repairs this in the dashboard alone. If SCREENSHOTS names a folder, pictures of the pages are
// saved there.
import {
  accessible,
  apiOf,
  assert,
  json,
  navigate,
  nodes,
  press,
  test,
  ui,
  until,
} from "./support.mjs";

const JOB = "shop.sync";
const FLOODER = "customer-317";
const BOUNCING_ADDRESS = "ann@customer-42.example";
const times = (count, make) => Array.from({ length: count }, (_, index) => make(index));

await test("customers", async (open) => {
  const as = async (role) => {
    const { token } = await json("token", "create", `the-${role}`, "--role", role, "--program");
    return open({
      ignoreHTTPSErrors: true,
      extraHTTPHeaders: { authorization: `Bearer ${token}` },
    });
  };

  const api = apiOf(await as("app"));

  // The test plays the worker. It takes only as many calls as `serve` says.
  const labels = { app: "shop", "app-namespace": "default", "app-version": "a" };
  const identity = { worker: "shop", instance: "a".repeat(32), queues: ["shop"], labels };
  let seq = 0;
  const poll = (fields) => api("POST", "poll?wait=200ms", { ...identity, seq: ++seq, ...fields });
  const outcomeOf = ({ attempt, payload }) =>
    payload.to === BOUNCING_ADDRESS
      ? { attempt, outcome: "failed", reason: "the mailbox is full" }
      : { attempt, outcome: "finished" };

  /** Runs at least `count` calls, and returns their arguments in the order of their starts. */
  const serve = async (count) => {
    const started = new Map();
    let ended = [];
    await until(
      `${count} calls have run`,
      async () => {
        const slots = Math.min(100, Math.max(0, count - started.size));
        const { start, recorded } = await poll({ slots, ended });
        const fresh = start.filter(({ attempt }) => !started.has(attempt));
        fresh.forEach(({ attempt, payload }) => started.set(attempt, payload));
        ended = [
          ...ended.filter(({ attempt }) => !recorded.includes(attempt)),
          ...fresh.map(outcomeOf),
        ];
        return started.size >= count && ended.length === 0;
      },
      60,
    );
    return [...started.values()];
  };

  await poll({ slots: 0 });
  const jobs = [...times(199, (n) => `shop.job${n}`), JOB].map((name) => ({
    name,
    schedule: { manual: true },
    action: { queue: "shop" },
    policy: { tries: 1 },
  }));
  await api("PUT", "apps/shop/tasks?version=a", jobs);

  const callOf = (customer, user) => ({
    job: JOB,
    args: { customer, to: `${user}@${customer}.example` },
    group_key: customer,
  });
  const others = times(500, (n) => `customer-${n}`).filter((customer) => customer !== FLOODER);
  const callOthers = (user) =>
    api(
      "POST",
      "calls",
      others.map((customer) => callOf(customer, user)),
    );
  const countFlood = (calls) => calls.filter(({ customer }) => customer === FLOODER).length;

  for (const batch of ["a", "b", "c", "d", "e"]) {
    const flood = times(1000, (n) => callOf(FLOODER, `${batch}${n}`));
    await api("POST", "calls", flood);
  }
  await callOthers("ann");
  assert(countFlood(await serve(505)) < 110, "the others do not wait behind the flood");

  const page = await (await open({ bypassCSP: true })).newPage();
  await page.goto(await ui());
  const go = (path) => page.goto(new URL(`/ui/${path}`, page.url()).href);
  const follow = (locator) => navigate(page, () => locator.click());
  const see = (text) => page.getByText(text).first().waitFor();
  const firstRow = (section) => page.locator(`${section} tbody tr`).first();

  const check = async (name) => {
    for (const width of [390, 1280]) {
      await page.setViewportSize({ width, height: 800 });
      if (process.env.SCREENSHOTS) {
        const path = `${process.env.SCREENSHOTS}/${name}-${width}.png`;
        await page.screenshot({ path, fullPage: true });
      }
      const fits = await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth);
      assert(fits, `${name} is wider than ${width} pixels`);
    }
    await accessible(page);
  };

  // Now names the error once, and has a button in place of a command.
  await go("now");
  const problem = await firstRow("#failing").textContent();
  assert.equal(problem.split("the mailbox is full").length, 2, problem);
  assert.doesNotMatch(problem, /schedcli/);

  // The failing job is the last by name, and the first in the list.
  await go("jobs?q=job19");
  assert.equal(await page.locator("#jobs tbody tr").count(), 10);
  await go("jobs");
  await check("jobs");
  await follow(firstRow("#jobs").getByRole("link", { name: JOB }));

  // Who floods?
  await see("Median");
  await check("job");
  await follow(firstRow("#group-keys").getByRole("link", { name: FLOODER }));

  // Only that customer is slowed down.
  await page.locator("#group-keys [name=rate]").fill("fast");
  await press(page, "Save the limits");
  await see(/expected starts per time/);
  const { y } = await page.locator("body > .note.bad").boundingBox();
  assert(y >= 0, "the error is on the screen, although its form is far down the page");
  assert.equal(await page.locator("#causes, #action [name=rate]").count(), 0, "only of this key");

  await page.locator("#group-keys [name=rate]").fill("1/h");
  await press(page, "Save the limits");
  await see(`${FLOODER}: limits saved`);
  await check("key");

  await callOthers("bob");
  assert.equal(countFlood(await serve(500)), 1);

  // A mistyped key can be paused, but not in silence.
  await go(`tasks/${JOB}?group_key=Customer-317`);
  await press(page, "Pause this key");
  await see("This key has no calls at present.");
  await press(page, "Resume this key");
  await see("Customer-317: resumed.");

  // The failed call is found by its mail address.
  const search = async (text) => {
    await go(`tasks/${JOB}`);
    await page.locator("#runs [name=args]").fill(text);
    await follow(page.locator("#runs .filter button"));
  };
  const found = () => page.locator("#runs tbody tr").allTextContents();

  await search(BOUNCING_ADDRESS);
  assert.match((await found()).join(), /^[^@]*ann@customer-42[^@]*the mailbox is full[^@]*$/);
  await check("search");

  // An old call of the flood is behind more calls than one page reads.
  await search(`"a500@${FLOODER}`);
  assert.deepEqual(await found(), []);
  await see("The search has stopped early");
  await follow(page.getByRole("link", { name: "Continue the search" }));
  assert.equal((await found()).length, 1);

  const viewer = await (await as("viewer")).newPage();
  await viewer.goto(`https://${nodes[0]}/ui/tasks/${JOB}`);
  assert.equal(await viewer.locator("#runs [name=group_key]").count(), 1);
  assert.equal(await viewer.locator("#runs [name=args]").count(), 0);

  // The flood is cancelled, and the calls of the others stay.
  await callOthers("eve");
  await go(`tasks/${JOB}?group_key=${FLOODER}`);
  await press(page, "Cancel its calls…");
  await see(/This ends 4,9\d\d waiting, 0 scheduled and 0 running calls/);
  await press(page, `Cancel the calls of ${FLOODER} in ${JOB}`);
  await until("only the others wait", async () => {
    const { job } = await api("GET", `tasks/${JOB}`);
    return job.waiting === others.length;
  });
  assert.equal(countFlood(await serve(others.length)), 0);

  // A job is called with arguments, and its run gets 500 steps.
  await go("tasks/shop.job7");
  await press(page, "Call…");
  await page.locator("#run-dialog [name=args]").fill('{"order": 7}');
  await page.locator("#run-dialog button.main").click();
  await see(/Run \S+ was created/);

  const { attempt, payload } = await until("the call starts", async () => {
    const { start } = await poll({ slots: 1 });
    return start[0];
  });
  assert.deepEqual(payload, { order: 7 });

  const [run] = attempt.split("@");
  const longValue = `${"x".repeat(3000)} the end`;
  for (let first = 0; first < 500; first += 50) {
    const write = (n) => {
      const step = { attempt, name: `page-${first + n}`, value: longValue };
      return api("POST", `runs/${run}/steps`, step);
    };
    await Promise.all([poll({ slots: 1, running: [{ attempt }] }), ...times(50, write)]);
  }

  await go(`runs/${run}`);
  await see("30 of 500");
  await check("steps");
  assert((await page.evaluate(() => document.documentElement.scrollHeight)) < 3600);

  await page.getByLabel("Find steps").fill("page-123");
  await follow(page.getByRole("button", { name: "Find" }));
  await follow(page.getByRole("link", { name: "Whole value" }));
  assert.equal(await page.textContent("#value pre"), JSON.stringify(longValue));
});
