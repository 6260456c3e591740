// Attack 22: a token used twice, a stolen cookie after its token was revoked, a form from another
// site.
import { createServer } from "node:http";
import { assert, cli, enqueue, json, navigate, newTab, nodes, test, ui } from "./support.mjs";

const login = async (role) => json("token", "create", "ann", "--role", role);

async function logIn(page, token) {
  await page.goto(`https://${nodes[0]}/ui/tasks?q=x`);
  assert.match(page.url(), /\/login\?to=/);
  await page.fill("#token", token);
  await navigate(page, () => page.click("button"));
}

await test("sessions", async (open) => {
  await enqueue("--name", "report", "--manual", "--sample", "ok");
  const { token } = await login("submitter");
  const context = await open({ ignoreHTTPSErrors: true });
  const page = await context.newPage();
  await logIn(page, token);
  assert.match(page.url(), /ui\/tasks\?q=x/, "the page that was asked for");
  const [cookie] = (await context.cookies()).filter((each) => each.name === "__Host-sched");
  assert(cookie.httpOnly && cookie.secure && cookie.sameSite === "Lax", JSON.stringify(cookie));

  // The token works once.
  const second = await open({ ignoreHTTPSErrors: true });
  const other = await second.newPage();
  await logIn(other, token);
  assert.match(other.url(), /\/login/);
  assert.equal(await other.isVisible("#problem"), true);

  // A page of another site sends a form with the victim's cookie.
  const back = encodeURIComponent("now");
  const evil = createServer((_, response) => {
    response.setHeader("content-type", "text/html");
    const fields = `<input name="do" value="run 1"><input name="back" value="${back}">`;
    response.end(`<form method="post" action="https://${nodes[0]}/ui/act">${fields}</form>
      <script>document.forms[0].submit()</script>`);
  });
  await new Promise((ready) => evil.listen(0, "127.0.0.1", ready));
  const victim = await context.newPage();
  const answer = victim.waitForResponse((response) => response.url().endsWith("/ui/act"));
  await victim.goto(`http://localhost:${evil.address().port}/`);
  assert.equal((await answer).status(), 403);
  evil.close();

  // A form without its proof does nothing, also from the own page.
  await page.goto(`https://${nodes[0]}/ui/tasks`);
  const status = await page.evaluate(async () => {
    const body = new URLSearchParams({ do: "run 1", back: "now", key: "k", proof: "00" });
    return (await fetch("act", { method: "POST", body })).status;
  });
  assert.equal(status, 403);
  assert.deepEqual(await json("runs"), []);

  // A viewer sees no buttons, and cannot act.
  const { token: reader } = await login("viewer");
  const third = await open({ ignoreHTTPSErrors: true });
  const viewer = await third.newPage();
  await logIn(viewer, reader);
  await viewer.goto(`https://${nodes[0]}/ui/tasks`);
  assert.match(await viewer.textContent("main"), /report/);
  assert.equal(await viewer.locator("main button[name=do]").count(), 0);

  // A stolen cookie is worthless once its token is revoked.
  const stolen = await open({ ignoreHTTPSErrors: true });
  await stolen.addCookies([cookie]);
  const thief = await stolen.newPage();
  await thief.goto(`https://${nodes[0]}/ui/now`);
  assert.match(thief.url(), /ui\/now/);
  await cli("token", "revoke", cookie.value.split("_")[2]);
  const tab = await newTab(thief);
  await tab.goto(`https://${nodes[0]}/ui/now`);
  assert.match(tab.url(), /\/login/);

  // The link of `schedcli ui` works once, too.
  const link = await ui();
  const fourth = await open();
  await (await fourth.newPage()).goto(link);
  const fifth = await open();
  const late = await fifth.newPage();
  assert.equal((await late.goto(link)).status(), 403);
  assert.equal((await late.goto(new URL("/ui/now", link).href)).status(), 403);
});
