// People sign on with oidc-provider. They begin at the first node, and `--web-url` brings them back
// to the second.
import { execFile } from "node:child_process";
import { dirname } from "node:path";
import { promisify } from "node:util";
import { identify, signOn, startProvider } from "./provider.mjs";
import {
  accessible,
  ask,
  assert,
  cli,
  enqueue,
  json,
  navigate,
  newTab,
  nodes,
  test,
  until,
} from "./support.mjs";

const run = (line) => cli(...line.split(" "));

/** Runs a line in the shell of a person who has no other credentials. */
async function shell(line) {
  const env = {
    PATH: `${dirname(process.env.TEST_CLI)}:${process.env.PATH}`,
    HOME: `${process.env.TEST_FOLDER}/person`,
  };
  return (await promisify(execFile)("sh", ["-c", line], { env })).stdout;
}

async function isLoggedIn(page) {
  await page.goto(`https://${nodes[await ask("leader")]}/ui/tasks`);
  return !page.url().includes("/login");
}

await test("sign-on", async (open) => {
  const browser = async (options) =>
    (await open({ ignoreHTTPSErrors: true, ...options })).newPage();
  const people = { ann: ["staff", "shop", "support"], sam: ["support"], eve: ["guests"] };
  const provider = await startProvider(people);
  assert.equal(provider.redirect_url, `https://${nodes[1]}/sign-on/company`);
  await run("sso allow company groups=staff --role viewer");
  await run("sso allow company groups=shop --role operator -n shop");
  await run("sso allow company groups=support --role runner --tasks reindex");
  const task = (...words) => enqueue("--manual", "--env", "KEY=canary", ...words, "--", "true");
  const [reindex, payroll, prices] = [
    await task("--name", "reindex"),
    await task("--name", "payroll"),
    await task("-n", "shop"),
  ];

  // The client secret is nowhere to be read or deleted, and survives a new cluster key.
  assert.deepEqual(await json("secret", "list"), []);
  assert.doesNotMatch(await run("sso list -o json"), /sesame/);
  await assert.rejects(cli("secret", "delete", "company", "-n", " sign-on"));
  await run("cluster rotate-key");
  await until("the rotation has ended", () =>
    json("cluster", "keys").then((left) => left.waiting_for.length + left.secrets_left === 0),
  );

  // The leader dies while Ann is at the provider.
  const ann = await browser();
  await ann.goto(`https://${nodes[0]}/ui/tasks?q=pay`);
  for (const colorScheme of ["dark", "light"]) {
    await ann.emulateMedia({ colorScheme });
    await accessible(ann);
  }

  await ann.getByRole("link", { name: "Sign on with company" }).click();
  await ann.waitForSelector("[name=person]");
  let leader;
  while ((leader = await ask("leader")) === "1") {
    for (const wish of ["kill 1", "leader", "start 1", "ready"]) await ask(wish);
  }
  await ask(`kill ${leader}`);

  const answer = ann.waitForRequest(/sign-on\/company\?code=/);
  await identify(ann, "ann");
  assert(ann.url().startsWith(`https://${nodes[1]}/ui/tasks?q=pay`), await ann.textContent("main"));
  await ask(`start ${leader}`);
  await ask("ready");

  await ann.goto((await answer).url());
  assert.match(ann.url(), /ui\/now/, "the answer is loaded a second time");
  assert.deepEqual(
    (await json("token", "list")).map((token) => token.name),
    ["company:ann@example.org"],
  );

  for (const [id, expected] of [
    [reindex, [true, false]],
    [payroll, [false, false]],
    [prices, [true, true]],
  ]) {
    await ann.goto(`https://${nodes[0]}/ui/tasks/${id}`);
    const buttons = (await ann.locator("main button, main .button").allTextContents()).join();
    assert.deepEqual([/Run/.test(buttons), /Pause/.test(buttons)], expected, buttons);
  }

  // On the command line, each of her roles holds in its own place.
  await ann.goto(`https://${nodes[0]}/login`);
  await navigate(ann, () => ann.getByRole("link", { name: "for the command line" }).click());
  const command = await ann.textContent("#command");
  await accessible(ann);
  await shell(command);
  await assert.rejects(shell(command), /already used/);

  await shell(`schedcli run ${reindex} && schedcli pause ${prices}`);
  assert.match(await shell(`schedcli get ${prices} -o json`), /canary/);
  assert.doesNotMatch(await shell(`schedcli get ${payroll} -o json`), /canary/);

  for (const line of [
    `run ${payroll}`,
    `pause ${reindex}`,
    `update ${payroll} --env KEY=x`,
    "enqueue -- true",
    "secret list -n default",
    "start",
    "sso list",
  ]) {
    await assert.rejects(
      shell(`schedcli ${line}`),
      /cannot|no access|not found|does not exist/,
      line,
    );
  }

  // A runner sees one task, and needs no script.
  const sam = await browser({ javaScriptEnabled: false });
  await signOn(sam, "sam");
  for (const page of ["now", "runs", "timeline", `tasks/${reindex}`, "tasks"]) {
    assert.equal((await sam.goto(`https://${nodes[0]}/ui/${page}`)).status(), 200, page);
    assert.doesNotMatch(await sam.content(), /payroll|canary/, page);
  }
  assert.match(await sam.textContent("main"), /reindex/);

  const eve = await browser();
  await signOn(eve, "eve");
  assert.match(await eve.textContent("#problem"), /no rule lets you in.*groups=guests/);
  await accessible(eve);
  assert.equal(await isLoggedIn(eve), false);

  // Another provider has its own rules, and takes the secret in a header.
  await startProvider(people, { name: "partner", authentication: "client_secret_basic" });
  await run("sso allow partner email=eve@example.org --role viewer");
  await signOn(eve, "eve", { name: "partner" });
  assert.equal(await isLoggedIn(eve), true);
  await run("token revoke --name partner:eve@example.org");
  const revoked = await newTab(eve);
  assert.equal(await isLoggedIn(revoked), false);

  // While the provider is down, logins stay, and an admin can end them.
  provider.stop();
  await revoked.getByRole("link", { name: "Sign on with company" }).click();
  assert.match(await revoked.textContent("#problem"), /does not answer/);
  await run("sso disallow company groups=shop");
  assert.deepEqual([await isLoggedIn(await newTab(ann)), await isLoggedIn(sam)], [false, true]);
  await assert.rejects(shell("schedcli list"), /revoked/);
  await run("sso delete company");
  assert.equal(await isLoggedIn(await newTab(sam)), false);
});
