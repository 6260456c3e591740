// "Retry 1,000" is clicked twice while the leader is killed: each run gets exactly one new round of
// attempts. And 16 MiB of output without a line end leave the page usable.
import { assert, ask, cli, enqueue, json, measured, nodes, test, ui, until } from "./support.mjs";

const RUNS = 1000;

await test("bulk", async (open) => {
  await ask(`fail ${RUNS}`);
  const failed = async () =>
    (await json("runs", "--state", "failed", "--limit", "0")).filter((run) => run.attempts > 0);
  await until("all have failed", async () => (await failed()).length === RUNS, 120);

  const leader = Number(await ask("leader"));
  const follower = [0, 1, 2].find((node) => node !== leader);
  const page = await (await open({ javaScriptEnabled: false })).newPage();
  await page.goto(await ui(nodes[follower]));
  await page.goto(new URL("/ui/runs?state=failed", page.url()).href);

  const button = page.locator(`text=Retry ${RUNS.toLocaleString("en")}`).first();
  const clicked = button.dblclick({ noWaitAfter: true });
  await ask(`kill ${leader}`);
  await clicked;

  await until(
    "each run has its second round",
    async () => {
      const runs = await failed();
      return runs.length === RUNS && runs.every((run) => run.attempts === 2);
    },
    180,
  );
  await new Promise((next) => setTimeout(next, 5000));
  assert(
    (await failed()).every((run) => run.attempts === 2),
    "no run has a third round",
  );

  await ask(`start ${leader}`);
  await ask("ready");

  const id = await enqueue(
    "--name",
    "long-line",
    "--manual",
    "--",
    "/bin/sh",
    "-c",
    'head -c 16777216 /dev/zero | tr "\\0" x; sleep 60',
  );
  await cli("run", "long-line");

  const reader = await (await open()).newPage();
  await reader.goto(await ui(nodes[follower]));
  await until("output", async () => {
    await reader.goto(new URL(`/ui/runs/${id}:1`, reader.url()).href);
    return (await reader.locator("pre.output").count()) > 0;
  });
  const shown = await measured("the tab responds", 1000, () => reader.textContent("pre.output"));
  assert(shown.length < 400_000);
});
