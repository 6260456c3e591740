// A reverse proxy removes a path before it passes requests on. Links, forms, styles and live
// updates stay below this path.
import { createServer } from "node:http";
import { request } from "node:https";
import { assert, cli, enqueue, json, nodes, pages, press, test, until } from "./support.mjs";

const PATH = "/sched";
const token = (await cli("token", "create", "browser", "--role", "operator", "--program")).trim();
const strays = [];
// Holds back the newest event stream, or lets it continue.
let holdEvents;

// It also logs in, so that the browser needs no certificate.
const proxy = createServer((asked, answer) => {
  if (!asked.url.startsWith(`${PATH}/`)) {
    strays.push(`${asked.method} ${asked.url}`);
    answer.writeHead(404).end();
    return;
  }

  const [host, port] = nodes[0].split(":");
  const headers = { ...asked.headers, authorization: `Bearer ${token}` };
  const options = {
    host,
    port,
    method: asked.method,
    path: asked.url.slice(PATH.length),
    headers,
    rejectUnauthorized: false,
  };

  const passed = request(options, (response) => {
    answer.writeHead(response.statusCode, response.headers);
    response.pipe(answer);
    if (asked.url.endsWith("/events"))
      holdEvents = (isHeld) => (isHeld ? response.unpipe(answer) : response.pipe(answer));
  });

  passed.on("error", () => answer.destroy());
  answer.on("close", () => passed.destroy());
  asked.pipe(passed);
});

await test("proxy", async (open) => {
  const id = await enqueue("--name", "report", "--manual", "--", "/bin/echo", "done");
  await cli("run", "report", "--wait");
  await new Promise((ready) => proxy.listen(0, "127.0.0.1", ready));
  const base = `http://127.0.0.1:${proxy.address().port}${PATH}`;
  const page = await (await open()).newPage();
  await page.goto(`${base}/`);
  assert.equal(page.url().split("?")[0], `${base}/ui/now`);

  // Style and script are there, and a change arrives by itself.
  assert.notEqual(
    await page.evaluate(() => getComputedStyle(document.querySelector("header")).display),
    "block",
  );
  await page.waitForFunction(() => document.querySelector("#live").textContent === "live");
  await page.goto(`${base}/ui/tasks`);

  const shows = (tab, name) =>
    tab.waitForFunction((text) => document.querySelector("main").textContent.includes(text), name);
  const add = async (name) => {
    await enqueue("--name", name, "--manual", "--sample", "ok");
    await shows(page, name);
  };
  await add("second");

  // A second tab misses an event, and catches up without another one.
  const late = await page.context().newPage();
  const catchesUp = async (name, resume) => {
    await add(name);
    holdEvents(true);
    await resume();
    await shows(late, name);
    holdEvents(false);
  };

  // It is rendered, but its script has not started.
  let script;
  await late.route("**/app.js*", (route) => (script = route), { times: 1 });
  await late.goto(`${base}/ui/tasks`, { waitUntil: "commit" });
  await until("the request for the script", () => script);
  await catchesUp("before-script", () => script.continue());

  // Its update is lost on the way.
  await late.route("**/tasks*", (route) => route.abort());
  await catchesUp("while-offline", async () => {
    await late.waitForFunction(() => document.querySelector("#live").textContent === "offline");
    await late.unrouteAll();
  });

  // The browser keeps it for the back button.
  const send = (name) =>
    late.evaluate(
      (type) => dispatchEvent(new PageTransitionEvent(type, { persisted: true })),
      name,
    );
  await send("pagehide");
  await catchesUp("while-away", () => send("pageshow"));
  await late.close();

  // Each link of each page leads to something below the path.
  const links = new Set();
  for (const path of [...pages, `tasks/${id}`, `tasks/${id}/edit`, "tasks/new", `runs/${id}:1`]) {
    await page.goto(`${base}/ui/${path}`);
    const [found, actions] = await page.evaluate(() => [
      [...document.querySelectorAll("a[href], link[href], script[src]")].map(
        (each) =>
          new URL(each.getAttribute("href") ?? each.getAttribute("src"), document.baseURI).href,
      ),
      [...document.forms].map((form) => new URL(form.getAttribute("action") ?? "", location).href),
    ]);
    for (const link of [...found, ...actions])
      assert(link.startsWith(`${base}/`), `${path} leads to ${link}`);
    found.forEach((link) => links.add(link.split("#")[0]));
  }

  for (const link of links) assert.notEqual((await page.request.get(link)).status(), 404, link);

  // Forms lead back to their page, with a message; also without a script.
  for (const javaScriptEnabled of [true, false]) {
    const form = await (await open({ javaScriptEnabled })).newPage();
    await form.goto(`${base}/ui/tasks/${id}`);
    await press(form, "Run now");
    await until("the message", async () =>
      /Run \d+:\d+ was created/.test(await form.textContent("body")),
    );
    assert(form.url().startsWith(`${base}/ui/tasks/${id}`), form.url());
  }

  assert.equal((await json("runs", "report")).length, 3);
  assert.deepEqual(
    strays.filter((stray) => !stray.endsWith("/favicon.ico")),
    [],
  );
});
proxy.closeAllConnections();
proxy.close();
