// The task form: mistakes are shown at their field, and editing keeps all that the form does not
// show.
import { assert, enqueue, json, submit, test, ui } from "./support.mjs";

const definition = async (name) => (await json("get", name)).document;

await test("editor", async (open) => {
  for (const javaScriptEnabled of [false, true]) {
    const page = await (await open({ javaScriptEnabled })).newPage();
    await page.goto(await ui());
    const base = page.url().split("/ui/")[0];
    const field = (label) => page.locator("main").getByLabel(label, { exact: true });
    const [name, other] = [`nightly-${javaScriptEnabled}`, `other-${javaScriptEnabled}`];

    const options = [
      "--label",
      "team=ops",
      "--overlap",
      "allow",
      "--env",
      "A=b",
      "--stdin",
      "one\r\ntwo\n",
      "--tries",
      "2",
    ];
    await enqueue(
      "--name",
      other,
      "--rrule",
      "FREQ=YEARLY;BYYEARDAY=200",
      "--jitter",
      "5m",
      ...options,
      "--",
      "echo",
      "a b",
    );

    await page.goto(`${base}/ui/tasks/new?tz=Asia/Tokyo`);
    const right = {
      Name: name,
      Command: "ls /tmp | wc -l",
      Schedule: "every Monday at 2:30",
      "Time zone": "Asia/Tokyo",
      Tries: "3",
      "Time limit": "2h",
    };
    for (const [label, text] of Object.entries(right)) await field(label).fill(text);

    if (!javaScriptEnabled) await submit(page, "Check");
    await page
      .locator("#preview li", { hasText: /Mon .* 02:30/ })
      .nth(4)
      .waitFor();

    const count = (await json("list")).length;
    const wrong = {
      Name: other,
      Command: "",
      Schedule: "now and then",
      "Time zone": "Mars/Base",
      Worker: "web1",
      Tries: "many",
      "Time limit": "soon",
    };

    for (const [label, text] of Object.entries(wrong)) {
      await field(label).fill(text);
      await submit(page, "Create");
      assert.equal(
        await field(label).getAttribute("aria-invalid"),
        "true",
        `${label}: ${await page.textContent("#problem")}`,
      );
      assert.equal(await field(label).inputValue(), text);
      await field(label).fill(right[label] ?? "");
    }
    assert.equal((await json("list")).length, count);

    // The tabs show the same task.
    await submit(page, "YAML");
    const yaml = await field("Definition").inputValue();
    await field("Definition").fill(`${yaml}onwer: ann\n`);
    await submit(page, "Form");
    assert.match(
      await page.textContent("#problem"),
      /^unknown field `onwer`; did you mean `owner`/,
    );
    await field("Definition").fill(`${yaml}owner: ann\n`);
    await submit(page, "Form");
    await submit(page, "Create");
    assert.equal(await page.textContent("#action pre"), right.Command);
    assert.deepEqual(await definition(name), {
      name,
      owner: "ann",
      schedule: { cron: "30 2 * * 1", tz: "Asia/Tokyo" },
      action: { command: ["/bin/sh", "-c", right.Command] },
      policy: { tries: 3, time_limit: "2h" },
    });

    const before = await definition(other);
    await page.goto(`${base}/ui/tasks/${other}/edit`);
    await field("Tries").fill("5");
    await submit(page, "Save");
    assert.deepEqual(await definition(other), {
      ...before,
      policy: { ...before.policy, tries: 5 },
    });

    // A colleague's change is not overwritten.
    await page.goto(`${base}/ui/tasks/${other}/edit`);
    await json("update", other, "--tries", "7");
    await submit(page, "Save");
    assert.match(await page.textContent("#problem"), /generation/);
    assert.equal((await definition(other)).policy.tries, 7);
  }
});
