// Each page says what is wrong, with and without a script; its numbers are those of the rows behind
// them.
import {
  assert,
  cli,
  enqueue,
  json,
  navigate,
  pages,
  press,
  submit,
  test,
  ui,
  until,
} from "./support.mjs";

// Markup and terminal colours, as programs write them.
const FAILS =
  'printf "<script>document.title=1</script> ' +
  '\\033[31mred\\033[0m could not connect to db-3\\n"; exit 3';

await test("pages", async (open) => {
  const failing = await enqueue(
    "--name",
    "backup-db",
    "--manual",
    "--label",
    "team=ops",
    "--",
    "/bin/sh",
    "-c",
    FAILS,
  );
  const fine = await enqueue(
    "--name",
    "<b>report</b>",
    "--cron",
    "0 3 * * *",
    "--tz",
    "Europe/Zurich",
    "--",
    "/bin/echo",
    "done",
  );

  await enqueue("--name", "later", "--in", "1h", "--sample", "ok");
  await cli("run", "backup-db");
  await cli("run", String(fine));
  await until(
    "both runs",
    async () =>
      (await json("runs")).filter((run) => ["FAILED", "FINISHED"].includes(run.state)).length === 2,
  );

  const context = await open({ viewport: { width: 1280, height: 800 } });
  const page = await context.newPage();
  await page.goto(await ui());
  assert.match(page.url(), /\/ui\/now/);
  const base = page.url().split("/ui/")[0];

  // The cause is one click away from the first page, and visible without scrolling.
  await navigate(page, () => page.click("#failing tbody .name a"));
  await page.goBack();
  await navigate(page, () => page.click("#failing >> text=Output"));
  assert.match(page.url(), new RegExp(`/ui/runs/${failing}:1`));
  assert.equal(await page.title(), `${failing}:1 · sched`, "no script of the output runs");
  const cause = page.locator("pre.output >> text=could not connect to db-3");
  const box = await cause.boundingBox();
  assert(box.y + box.height < 800, `the cause is at ${box.y}`);
  assert.equal(await page.locator("pre.output .c1").first().textContent(), "red");
  assert.match(
    await page.textContent("main"),
    /Processor time\s*\d+ m?s\s*Peak memory\s*[\d.]+ MiB/,
  );

  // Numbers equal the rows behind their links.
  await page.goto(`${base}/ui/now`);
  const [, count] = (await page.textContent(".summary")).match(/(\d+) open problem/);
  await navigate(page, () => page.click("#failing h2 >> text=details"));
  assert.equal(await page.locator("main tbody tr").count(), Number(count));
  await page.goto(`${base}/ui/runs?state=failed`);
  assert.match(await page.textContent("main"), /1 failed run of 1 task, 1 reason/);

  // Another browser shows the same times.
  const shared = page.url();
  assert.match(shared, /tz=Europe/);

  // Everything also works without a script.
  const plain = await open({ javaScriptEnabled: false });
  await plain.addCookies(await context.cookies());
  const form = await plain.newPage();
  for (const path of pages) {
    await form.goto(`${base}/ui/${path}`);
    assert((await form.textContent("main")).length > 50, path);
  }
  await form.goto(`${base}/ui/tasks?q=backup`);
  await form.check("input[name=item]");
  await submit(form, "Pause");
  assert.match(form.url(), /tasks\?q=backup/, "back to the same page");
  assert.match(await form.textContent(".note"), /backup-db: paused/);
  assert.equal((await json("get", "backup-db")).pause !== null, true);
  await form.check("input[name=item]");
  await submit(form, "Resume");
  await form.goto(`${base}/ui/runs/${failing}:1`);
  await submit(form, "Retry");
  await until("the retried run", async () => (await json("get", `${failing}:1`)).attempts > 1);

  // Rare actions are in dialogs.
  await form.goto(`${base}/ui/tasks/${failing}`);
  assert.equal(await form.getByLabel("Note for your colleagues").isVisible(), false);
  await press(form, "More");
  await press(form, "Pause for a while…");
  await form.getByLabel("Note for your colleagues").fill("disk swap");
  await submit(form, "Pause it");
  assert.match(await form.textContent("#overview"), /PAUSED/);
  assert.equal((await json("get", "backup-db")).pause.note, "disk swap");

  // What cannot be taken back is asked for first.
  await form.goto(`${base}/ui/tasks/${fine}`);
  await press(form, "More");
  await submit(form, "Dequeue…");
  assert.match(await form.textContent("h1"), /Dequeue/);
  assert.equal((await json("get", String(fine))).state, "QUEUED");
  await form.click("button.danger");
  await until("dequeued", async () => (await json("get", String(fine))).state === "TERMINATED");
});
