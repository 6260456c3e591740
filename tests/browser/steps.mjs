// A run's steps appear while it runs. People answer its waits and repeat a step, also without a
// script. The test plays the worker.
import {
  accessible,
  apiOf,
  assert,
  json,
  measured,
  navigate,
  nodes,
  press,
  test,
  until,
} from "./support.mjs";

// This name must survive HTML, a form, and the splitting of a button's value into words.
const ODD_NAME = 'ship <b>"a=b" & c+d';

await test("steps", async (open) => {
  const as = async (role, options) => {
    const { token } = await json("token", "create", `the-${role}`, "--role", role, "--program");
    return open({
      ignoreHTTPSErrors: true,
      extraHTTPHeaders: { authorization: `Bearer ${token}` },
      ...options,
    });
  };

  const api = apiOf(await as("app"));

  const labels = { app: "shop", "app-namespace": "default", "app-version": "a" };
  const identity = {
    worker: "shop",
    instance: "a".repeat(32),
    queues: ["shop"],
    slots: 10,
    labels,
  };
  let [seq, ended, attempt, isHeld, isStopped] = [0, [], undefined, true, false];

  // The first attempt of `fulfil` is held while the test writes its steps. Later attempts fail, and
  // so does the second label.
  const poll = async () => {
    const running = attempt && isHeld ? [{ attempt }] : [];
    const { start, recorded } = await api("POST", "poll?wait=200ms", {
      ...identity,
      seq: ++seq,
      ended,
      running,
    });
    ended = ended.filter((report) => !recorded.includes(report.attempt));
    for (const run of start) {
      const outcome = run.payload.parcel === 1 ? "finished" : "failed";
      if (attempt) ended.push({ attempt: run.attempt, outcome });
      else attempt = run.attempt;
    }
  };
  await poll();

  const job = (name) => ({
    name,
    schedule: { manual: true },
    action: { queue: "shop" },
    policy: { tries: 1 },
  });
  await api("PUT", "apps/shop/tasks?version=a", ["shop.fulfil", "shop.label"].map(job));
  await api("POST", "calls", [{ job: "shop.fulfil", args: { order: 1 } }]);

  const work = async () => {
    while (!isStopped) await poll();
  };
  const left = work();
  left.catch((error) => console.log(`worker: ${error}`));

  const [run] = (await until("the first attempt", () => attempt)).split("@");
  const write = (name, fields) => api("POST", `runs/${run}/steps`, { attempt, name, ...fields });
  const stored = async () => (await json("get", run)).step_list;

  const viewer = await (await as("viewer")).newPage();
  // Requests of a shared worker lack the extra headers, so let the page open its own stream of
  // changes.
  await viewer.addInitScript("delete window.SharedWorker");
  const runner = await (await as("runner", { javaScriptEnabled: false })).newPage();
  const go = (page, path) => page.goto(`https://${nodes[0]}/ui/${path}`);
  const row = (page, hasText) =>
    page.locator("#steps tbody tr, #approval tbody tr").filter({ hasText });
  const send = (action) => navigate(runner, action);

  await go(viewer, `runs/${run}`);
  assert.equal(await viewer.locator("#steps").count(), 0);
  await write("charge", { value: "receipt-7", ran_ms: 1500 });
  await row(viewer, /charge.*1\.5 s.*\(hidden\)/s).waitFor();

  await write(ODD_NAME, { timeout: "1h", prompt: "Ship it?" });
  await write("gift", { timeout: "1h", prompt: "Wrap it?" });
  await write("carrier", { timeout: "1h" });
  await row(viewer, "carrier").waitFor();
  assert.equal(await viewer.locator("#steps button").count(), 0);

  await until(
    "the approval",
    async () => (await go(runner, "now")) && row(runner, "Ship it?").count(),
  );
  assert.equal(await runner.locator(".summary.bad").count(), 0);
  await send(() => press(row(runner, "Ship it?"), "Approve"));
  assert.equal(await row(runner, "Ship it?").count(), 0);
  // This worker sends no output, so each page of the run waits for it. That wait must not hold back
  // the live updates.
  await measured("the answer is visible", 10_000, () =>
    row(viewer, /the-runner.* answered/).waitFor(),
  );

  await write("pause", { sleep: "7d" });
  await go(runner, `runs/${run}`);
  await send(() => press(row(runner, "pause"), "Wake now"));
  assert.equal((await stored()).find(({ name }) => name === "pause").state, "finished");

  await write("labels", {
    calls: [1, 2].map((parcel) => ({ job: "shop.label", args: { parcel } })),
  });
  await row(viewer, "2 of 2 ended, 1 failed").waitFor();

  const submitter = await (await as("submitter")).newPage();
  await go(submitter, `runs/${run}`);
  await row(submitter, "receipt-7").waitFor();
  await accessible(submitter);

  await row(viewer, "labels").locator("a").first().click();
  await viewer.locator("h1 .state.failed").waitFor();
  await viewer.getByRole("link", { name: run, exact: true }).click();
  await row(viewer, ODD_NAME).waitFor();

  await go(runner, `runs/${run}`);
  assert.equal(await runner.getByText("Retry from here").count(), 0);
  await send(() => press(row(runner, "Wrap it?"), "Reject"));
  await send(() => press(runner, "Answer"));
  await runner.getByText("Type an answer first.").waitFor();
  await runner.fill("#steps [name=value]", "by sea");
  await send(() => runner.press("#steps [name=value]", "Enter"));
  assert.deepEqual(
    (await stored()).slice(1, 4).map((step) => step.value_json),
    ["true", "false", '"by sea"'],
  );

  isHeld = false;
  ended.push({ attempt, outcome: "failed", retry: false });
  await until(
    "the failure",
    async () => (await go(runner, `runs/${run}`)) && runner.locator("h1 .state.failed").count(),
  );
  await send(() => press(row(runner, ODD_NAME), "Retry from here…"));
  assert.equal(await runner.textContent("h1"), `Retry run ${run} from ${ODD_NAME}?`);
  await send(() => runner.click("button.danger"));
  assert.deepEqual(
    (await stored()).map((step) => step.name),
    ["charge"],
  );
  isStopped = true;
  await left;
});
