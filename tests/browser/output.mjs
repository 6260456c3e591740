// Two megabytes of output, without a script: the end comes first, lines have their numbers and
// times, and a search leads to its line.
import { readFileSync } from "node:fs";
import { assert, cli, enqueue, navigate, submit, test, ui, until } from "./support.mjs";

const LINES = 200_000;

await test("output", async (open) => {
  const id = await enqueue(
    "--name",
    "talks",
    "--manual",
    "--",
    "/usr/bin/seq",
    "-f",
    "Row %.0f.",
    String(LINES),
  );
  await cli("run", "talks", "--wait");

  const page = await (
    await open({ javaScriptEnabled: false, viewport: { width: 1280, height: 800 } })
  ).newPage();
  await page.goto(await ui());
  const follow = (link) => navigate(page, () => page.click(link));

  // Each line says which one it is.
  const numbers = async () => {
    const lines = (await page.textContent("pre.output")).trimEnd().split("\n");
    lines.forEach((line) => assert.match(line, /^(\d+)Row \1\.$/));
    return lines.map((line) => parseInt(line));
  };

  await page.goto(new URL(`/ui/runs/${id}:1`, page.url()).href);
  const end = await numbers();
  assert.equal(end.at(-1), LINES);
  assert(
    (await page.locator("pre.output a").last().boundingBox()).y < 800,
    "the last line is in sight",
  );
  assert.match(
    await page.locator("pre.output a").first().getAttribute("data-at"),
    /^\d\d:\d\d:\d\d$/,
  );

  await follow("text=Earlier");
  assert.equal((await numbers()).at(-1), end[0] - 1);

  await page.getByLabel("Search the output").fill("row 123456.");
  await submit(page, "Search");
  await until("the search has found the line", async () => {
    if (await page.locator("mark").count()) return true;
    await follow("text=Continue the search");
  });
  assert.deepEqual(await numbers(), [123_456]);
  await follow("pre.output a");
  assert.equal(await page.textContent("pre.output :target"), "123456");
  assert((await numbers()).includes(123_450), "the lines before it");

  const [download] = await Promise.all([
    page.waitForEvent("download"),
    page.click("text=Download"),
  ]);
  assert.equal(download.suggestedFilename(), `run-${id}-1.log`);
  const all = Array.from({ length: LINES }, (_, index) => `Row ${index + 1}.\n`).join("");
  assert(readFileSync(await download.path(), "utf8") === all, "the whole output");
});
