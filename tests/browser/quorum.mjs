// The leader dies, then a second node. The last one shows what it knows, says how old that is, and
// recovers by itself.
import { assert, ask, enqueue, measured, nodes, pages, test, ui, until } from "./support.mjs";

await test("quorum", async (open) => {
  await enqueue("--name", "report", "--cron", "0 3 * * *", "--sample", "ok");
  const leader = Number(await ask("leader"));
  const [second, last] = [0, 1, 2].filter((node) => node !== leader);
  const page = await (await open()).newPage();
  await page.goto(await ui(nodes[last]));
  await page.waitForFunction(() => document.querySelector("#live").textContent === "live");
  await ask(`kill ${leader}`);
  await ask(`kill ${second}`);

  // The open page notices.
  await until(
    "the open page says it",
    async () => /no leader|does not answer/i.test(await page.textContent(".note")),
    30,
  );
  for (const path of pages) {
    const response = await measured(`${path} loads`, 1000, () =>
      page.goto(new URL(`/ui/${path}`, page.url()).href),
    );
    // A page that asks the leader or a quorum ends with an error.
    assert.equal(response.status(), 200, path);
    assert.match(await page.textContent(".note"), /what node \d+ knew at .* ago/);
  }
  await page.goto(new URL("/ui/tasks", page.url()).href);
  assert.match(await page.textContent("main"), /report/);

  await ask(`start ${leader}`);
  await ask(`start ${second}`);
  await until("the page recovers", async () => (await page.locator(".note").count()) === 0, 60);
});
