// A second provider, whose issuer has a path, and which refuses scopes that it does not know.
import { spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { CLIENT_SECRET, register } from "./provider.mjs";
import { assert, cli, json, nodes, test } from "./support.mjs";

const script = fileURLToPath(new URL("django_provider.py", import.meta.url));
const settings = [
  `${process.env.TEST_FOLDER}/provider.db`,
  CLIENT_SECRET,
  `https://${nodes[0]}/sign-on/company`,
];
const provider = spawn(`${process.env.TEST_TOOLS}/../python/bin/python`, [script, ...settings], {
  stdio: ["pipe", "pipe", "inherit"],
});

await test("sign-on-django", async (open) => {
  const { value: issuer } = await createInterface({ input: provider.stdout })
    [Symbol.asyncIterator]()
    .next();
  await register("company", issuer);
  await cli("sso", "allow", "company", "groups=ops", "--role", "operator");
  const page = await (await open({ ignoreHTTPSErrors: true })).newPage();
  await page.goto(`https://${nodes[0]}/ui/tasks`);
  await page.getByRole("link", { name: "Sign on with company" }).click();
  await page.fill("[name=username]", "ann");
  await page.fill("[name=password]", "secret");
  await page.click("[type=submit]");
  await page.waitForURL((url) => url.protocol === "https:");
  assert.match(page.url(), /ui\/tasks/, await page.textContent("main"));
  // Without a verified address, the name is the subject.
  assert.deepEqual(
    (await json("token", "list")).map((token) => [token.name, token.role]),
    [["company:1", "operator"]],
  );
}).finally(() => provider.stdin.end());
