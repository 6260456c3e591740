// An engineer declares parameters in the task form. Support staff start that task from a form, and
// see nothing else.
import {
  assert,
  cli,
  enqueue,
  json,
  navigate,
  nodes,
  pages,
  press,
  submit,
  test,
  ui,
  until,
} from "./support.mjs";

await test("runner", async (open) => {
  await enqueue("--name", "payroll", "--sample", "fail");
  const editor = await (await open({ javaScriptEnabled: false })).newPage();
  await editor.goto(await ui());
  await editor.goto(new URL("/ui/tasks/new", editor.url()).href);
  const fill = async (texts) => {
    for (const [label, text] of Object.entries(texts))
      await editor.getByLabel(label, { exact: true }).fill(text);
  };

  await fill({
    Name: "reindex",
    Command: 'echo "$SCHED_PARAM_SHOP/$SCHED_PARAM_LIMIT"',
    "Parameter 1": "SHOP",
    "Choices 1": "eu, us",
  });
  await submit(editor, "Add another");
  await fill({ "Parameter 2": "LIMIT", "Default 2": "1000" });
  await submit(editor, "Create");
  assert.match(await editor.textContent("#problem"), /^Parameter 1: needs a default/);

  await fill({ Schedule: "on request" });
  await submit(editor, "Create");
  const { id, document } = await json("get", "reindex");
  assert.deepEqual(document.params, {
    SHOP: { choices: ["eu", "us"] },
    LIMIT: { default: "1000" },
  });

  const { token } = await json(
    "token",
    "create",
    "support",
    "--role",
    "runner",
    "--tasks",
    "reindex",
    "--program",
  );
  const base = `https://${nodes[0]}/ui`;
  let page;

  for (const [earlier, javaScriptEnabled] of [true, false].entries()) {
    page = await (
      await open({
        javaScriptEnabled,
        ignoreHTTPSErrors: true,
        extraHTTPHeaders: { authorization: `Bearer ${token}` },
      })
    ).newPage();
    const [shop, limit] = ["SHOP", "LIMIT"].map((label) => page.getByLabel(label, { exact: true }));

    await page.goto(`${base}/tasks/reindex`);
    await press(page, "Run now");
    assert.equal(await limit.inputValue(), "1000");
    await submit(page, "Run");
    assert.equal(await shop.getAttribute("aria-invalid"), "true");

    await shop.selectOption("us");
    await limit.fill("--all");
    await submit(page, "Run");
    assert.equal(await limit.getAttribute("aria-invalid"), "true");
    assert.equal((await json("runs", "reindex")).length, earlier);

    await limit.fill('5 "a" <b>');
    await submit(page, "Run");
    const run = `${id}:${earlier + 1}`;
    await until("the run", async () => (await json("get", run)).state === "FINISHED");
    assert.equal(await cli("logs", run), 'us/5 "a" <b>\n');
    await navigate(page, () => page.click("text=Run again"));
    assert.deepEqual([await shop.inputValue(), await limit.inputValue()], ["us", '5 "a" <b>']);
  }

  const offered = new Set();
  for (const path of [...pages, `tasks/${id}`, `runs/${id}:1`]) {
    assert.equal((await page.goto(`${base}/${path}`)).status(), 200, path);
    assert.doesNotMatch(await page.content(), /payroll/, path);
    (
      await page
        .locator("main [method=post] button, main a[href$=edit], main a[href$=new]")
        .allTextContents()
    ).forEach((name) => offered.add(name));
  }
  assert.deepEqual([...offered], ["Run now", "Run", "Cancel"]);

  for (const [path, status] of [
    ["tasks/payroll/run", 404],
    [`tasks/${id}/edit`, 403],
    ["tasks/new", 403],
  ]) {
    assert.equal((await page.goto(`${base}/${path}`)).status(), status, path);
  }
});
