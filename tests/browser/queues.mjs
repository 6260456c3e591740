// Failed tasks in a queue take one row on each page, and are retried or dismissed at once.
import { accessible, assert, enqueue, json, press, test, ui, until } from "./support.mjs";

await test("queues", async (open) => {
  for (const queue of ["shop", "shop", "shop", "mail & more"])
    await enqueue("--queue", queue, "--finish-within", "1ms");
  const counts = async () =>
    (await json("queues"))
      .map((queue) => `${queue.name} ${queue.waiting} ${queue.failed}`)
      .join(", ");
  await until("all have failed", async () => (await counts()) === "mail & more 0 1, shop 0 3");

  const page = await (await open()).newPage();
  await page.goto(await ui());
  const go = (path) => page.goto(new URL(`/ui/${path}`, page.url()).href);
  const texts = (selector) => page.locator(selector).allInnerTexts();
  await go("now");
  assert.equal((await texts("#queue tbody tr")).length, 2);
  await go("timeline");
  assert.deepEqual(await texts("#rows > div > a"), ["mail & more", "shop"]);
  await go("find?q=shop");
  assert.deepEqual(await texts("td.name a"), ["task 3", "task 2", "task 1"]);

  await go("jobs");
  await accessible(page);
  await press(page, "Dismiss…");
  await press(page, "Dismiss the failed tasks of mail & more");
  await page.getByText("1 task dismissed.").waitFor();
  await press(page, "Retry failed");
  await page.getByText("3 tasks retried.").waitFor();
  assert.equal(await counts(), "shop 3 0");
  await accessible(page);
});
