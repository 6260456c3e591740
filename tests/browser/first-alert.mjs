// A new user has only a browser: from sign-on to a failure in a real receiver, and on to the
// recovery.
import { spawn } from "node:child_process";
import { signOn, startProvider } from "./provider.mjs";
import { accessible, ask, assert, cli, navigate, press, submit, test, until } from "./support.mjs";

const receiver = `127.0.0.1:${await ask("port")}`;
const ntfy = spawn(
  `${process.env.TEST_TOOLS}/../bin/ntfy`,
  ["serve", "--listen-http", receiver, "--visitor-request-limit-exempt-hosts", "127.0.0.1"],
  { stdio: "ignore" },
);
const messages = async () =>
  (await (await fetch(`http://${receiver}/ops/json?poll=1`)).text())
    .split("\n")
    .filter(Boolean)
    .map((line) => JSON.parse(line));
const message = (number) => until(`message ${number}`, async () => (await messages())[number], 60);

await test("first alert", async (open) => {
  // The admin's part.
  await startProvider({ ann: ["ops"] });
  await cli("sso", "allow", "company", "groups=ops", "--role", "operator");
  await until("ntfy answers", messages);

  const page = await (await open({ ignoreHTTPSErrors: true, bypassCSP: true })).newPage();
  const field = (label) => page.locator("main").getByLabel(label, { exact: true });
  const fill = async (texts) => {
    for (const [label, text] of Object.entries(texts)) await field(label).fill(text);
  };
  const follow = (name) => navigate(page, () => page.getByRole("link", { name }).first().click());
  const shows = (text) => page.getByText(text).filter({ visible: true }).first().waitFor();
  const run = async (values, result) => {
    await press(page, "Run now");
    await fill(values);
    await submit(page, "Run");
    await page.locator(".output", { hasText: result }).waitFor();
  };
  const edit = async (Command) => {
    await follow("nightly-export");
    await follow(/^Edit/);
    await fill({ Command });
    await submit(page, "Save");
  };
  await signOn(page, "ann");

  await follow("Add a chat");
  for (const [path, answer] of [
    ["", "does not end with a topic"],
    ["ops", "ops is saved"],
  ]) {
    assert.equal(await page.locator("#channel-ops").count(), 0);
    await fill({ Name: "ops", Address: `http://${receiver}/${path}` });
    await field("Format").selectOption("ntfy");
    await submit(page, "Save channel");
    await shows(answer);
  }
  await submit(page, "Send a test");
  await shows("ops has accepted");
  assert.match((await message(0)).message, /is testing this channel/);
  await accessible(page);

  const working = 'echo "exported $SCHED_PARAM_SHOP"';
  await follow(/^Tasks/);
  await follow(/^New/);
  await fill({
    Name: "nightly-export",
    Command: working,
    Schedule: "every day at 2:30",
    "Parameter 1": "SHOP",
    "Default 1": "eu",
  });
  // A zone in which the night does not come during the test.
  await fill({ "Time zone": new Date().getUTCHours() === 2 ? "Asia/Tokyo" : "UTC" });
  await field("Channel").selectOption("ops");
  await submit(page, "Create");
  await run({}, "exported eu");

  // It fails twice, which is one problem.
  await edit(`cat /no/such/orders.csv && ${working}`);
  await run({}, "No such file");
  await follow("nightly-export");
  await run({}, "No such file");
  const failure = await message(1);
  assert.match(
    failure.message,
    /^nightly-export failed at .*exit code 1\. Last success: [^]*orders\.csv: No such file/,
  );
  await follow(/^Now/);
  await shows("1 open problem");

  await page.goto(failure.click);
  await page.locator(".output", { hasText: "orders.csv: No such file" }).waitFor();
  await edit(working);
  await run({ SHOP: "us" }, "exported us");
  assert.match((await message(2)).message, /nightly-export has recovered/);
  assert.equal((await messages()).length, 3);
  await follow(/^Now/);
  await shows("The scheduler is healthy");
}).finally(() => ntfy.kill());
