// What is special about workers in Node.js, against a real node. clients/conformance has the rest.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { execFileSync, spawn } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { readdirSync, readFileSync } from "node:fs";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { App, JobCancelled } from "sched-client";
import { startNode } from "sched-client/testing";
import { nextPrefetch } from "../dist/worker/prefetch.js";
import { ignoringErrors } from "../dist/worker/processes.js";
import { eventually, setEnv, temporaryFolder } from "./support.mjs";

const node = await startNode();
after(node.stop);
const connection = { endpoints: node.endpoint, token: node.token };
const readRun = (app, { id }) => app.request("GET", `/runs/${id}`);

/** Starts a program that has `app`, and `block` to block its event loop until it gets input. */
function startProgram(t, app, code, options = connection, stderr = "ignore") {
  const appArguments = `"${app.name}", ${JSON.stringify(options)}`;
  const prelude = `const app = new (require("sched-client").App)(${appArguments});
    const block = () => require("node:fs").readSync(0, Buffer.alloc(1));`;
  const child = spawn(process.execPath, ["-e", prelude + code], {
    stdio: ["pipe", "pipe", stderr],
  });
  t.after(() => child.kill("SIGKILL"));
  return child;
}

function startWorker(t, app, options) {
  const worker = app.work(options);
  t.after(() => worker.stop());
  return worker;
}

test("a stuck handler is reported, and keeps its slot until it returns", async (t) => {
  const app = new App("abandon", connection);
  const gate = new EventEmitter();
  const stuck = app.job("stuck", { timeLimit: "1s" }, () => once(gate, "open"));
  const quick = app.job("quick", () => "done");
  startWorker(t, app, { slots: 1, onStuck: "abandon" });

  await assert.rejects((await stuck.enqueue()).result(), /time limit.*ignored its signal/);
  const next = await quick.enqueue();
  await assert.rejects(next.result({ timeout: 300 }), /^ResultTimeout/);

  gate.emit("open");
  assert.equal(await next.result(), "done");
});

test("onStuck kills a blocked process after reporting its failure and output", async (t) => {
  const app = new App("kill", connection);
  const code = `app.job("stuck", { timeLimit: "1s" }, () => block(console.log("last words")));
    app.work({ onStuck: "kill" });`;
  const child = startProgram(t, app, code);

  const handle = await app.declare("stuck").enqueue();
  assert.deepEqual(await once(child, "exit"), [null, "SIGKILL"]);
  await assert.rejects(handle.result(), /time limit/);

  const { output_tail, ran_ms } = await readRun(app, handle);
  assert.equal(output_tail, "last words\n");
  assert.ok(ran_ms >= 1000, `it ran for ${ran_ms} ms`);
});

test("onStuck kills a blocked process that has lost contact", async (t) => {
  const app = new App("alone");
  const own = await startNode(app);
  t.after(own.stop);
  await app.declare("stuck").enqueue();

  const code = `app.job("stuck", { concurrency: 1 }, () => block(console.log("started")));
    app.work({ onStuck: "kill" });`;
  const child = startProgram(t, app, code, { endpoints: own.endpoint, token: own.token });
  await once(child.stdout, "data");

  const [exit] = await Promise.all([once(child, "exit"), own.stop()]);
  assert.deepEqual(exit, [null, "SIGKILL"]);
});

test("a run behind a blocked event loop moves, and does not start there later", async (t) => {
  const app = new App("blocked", connection);
  const quick = app.job("quick", () => "moved");
  const blocking = await app.declare("block").enqueue(undefined, { priority: 1 });
  const waiting = await quick.enqueue();

  const code = `app.job("block", block); app.job("quick", () => process.exit(1)); app.work();`;
  const child = startProgram(t, app, code, connection, "pipe");
  let log = "";
  child.stderr.on("data", (text) => (log += text));

  await eventually(async () =>
    /refused by its worker: .*blocks its event loop/.test((await readRun(app, waiting)).reason),
  );
  await eventually(async () => /takes no runs while .*blocks its event loop/.test(log));

  startWorker(t, app);
  assert.equal(await waiting.result(), "moved");

  child.stdin.write("\n");
  await blocking.result();
  child.kill();
  assert.deepEqual(await once(child, "exit"), [0, null]);
});

test("a result after the signal does not count", async (t) => {
  const app = new App("late", connection);
  const job = app.job("late", async (_, { run, signal }) => {
    await Promise.all([once(signal, "abort"), app.request("POST", `/runs/${run}/cancel`)]);
    return "half done";
  });
  startWorker(t, app);

  await assert.rejects((await job.enqueue()).result(), JobCancelled);
});

test("odd errors and progress do not end the worker", async (t) => {
  const app = new App("odd", connection);
  const code = `const errors = [
      undefined, Object.create(null), 1n, new Error("😀".repeat(9000)), new Error("\\0\\n"),
    ];
    app.job("throw", async (index, { progress, run }) => {
      progress([NaN, -1, 1e9, 0.5, "x"][index], "\\n" + "😀".repeat(9000));
      while (!(await app.request("GET", "/runs/" + run + "?wait=200ms")).progress);
      throw errors[index];
    });
    app.work();`;
  startProgram(t, app, code);

  for (const handle of await app.declare("throw").enqueueMany([0, 1, 2, 3, 4]))
    await assert.rejects(handle.result(), /^JobFailed/);
});

test("the output of a failed job ends with the application's own frame", async (t) => {
  const app = new App("frames", connection);
  const code = `function handler() { throw new Error("bad config"); }
    app.job("throw", { tries: 1 }, handler);
    app.work();`;
  startProgram(t, app, code);

  const handle = await app.declare("throw").enqueue();
  await assert.rejects(handle.result());
  assert.match((await readRun(app, handle)).output_tail, /bad config\n +at .*handler .*\n$/);
});

test("results and output beyond the size of a request all arrive", async (t) => {
  const app = new App("large", connection);
  const code = `const waiting = [];
    app.job("large", { policy: { lease: "1m" } }, async (length) => {
      await new Promise((resolve) => {
        waiting.push(resolve);
        if (waiting.length === 50) waiting.forEach((wake) => wake());
      });
      process.stderr.write("€".repeat(40000) + "\\x01".repeat(16380));
      return "x".repeat(length);
    });
    app.work({ slots: 50 });`;
  startProgram(t, app, code);

  const lengths = Array(50)
    .fill(16_000)
    .fill(2 ** 20 - 2, 45);
  const handles = await app.declare("large").enqueueMany(lengths);

  for (const [index, handle] of handles.entries())
    assert.equal((await handle.result()).length, lengths[index]);
  assert.equal((await readRun(app, handles[0])).output_tail, `€${"\x01".repeat(16_380)}`);
});

test("calls and periodic jobs are in the application's namespace", async (t) => {
  const app = new App("spaced", { ...connection, namespace: "team" });
  await app.request("PUT", "/namespaces/team", {});
  const job = app.job("where", { cron: "@yearly" }, (_, { assignment }) => assignment.namespace);
  startWorker(t, app);

  for (const handle of [await job.enqueue(), ...(await job.enqueueMany([1, 2]))])
    assert.equal(await handle.result(), "team");
  await eventually(async () =>
    (await app.request("GET", "/tasks?namespace=team")).tasks.some(
      ({ name }) => name === "spaced.where",
    ),
  );
});

test("every option of a job reaches the node, with the context of schedcli login", async (t) => {
  setEnv(t, { XDG_CONFIG_HOME: temporaryFolder(t) });
  execFileSync("schedcli", ["login", node.endpoint], { input: node.token, stdio: "pipe" });
  const app = new App("options");

  const limits = {
    tries: 2,
    retryDelay: 3000,
    timeLimit: "4m",
    progressTimeout: "5s",
    priority: 6,
    rate: "7/s",
    concurrency: 8,
    groupKeyRate: "10/s",
    groupKeyConcurrency: 1,
    groupKeyOrdered: true,
  };
  const served = new App("options", connection);
  served.job("all", { ...limits, queue: "other", lease: "9m" }, () => {});
  startWorker(t, served);
  await (await app.declare("all").prepare(undefined, { groupKey: null }).enqueue()).result();

  const { action, policy } = (await app.request("GET", "/tasks/options.all")).document;
  assert.deepEqual(action, { queue: "other", job: true, progress_timeout: "5s" });
  assert.deepEqual(policy, {
    tries: 2,
    retry_delay: "3s",
    time_limit: "4m",
    priority: 6,
    rate: "7/s",
    concurrency: 8,
    group_key_rate: "10/s",
    group_key_concurrency: 1,
    group_key_ordered: true,
    lease: "9m",
  });
});

test("every option of a call reaches the node", async (t) => {
  const app = new App("calls", connection);
  const job = app.job("all", { retryDelay: 1 }, (text, { tryNumber }) =>
    tryNumber === 2 ? text : Promise.reject("again"),
  );
  const expires = new Date("2099-01-01");
  const options = {
    key: "a,b:1",
    ifExists: "replace",
    delay: "1h",
    maxWait: 1,
    expires,
    queue: "own",
    tries: 2,
    groupKey: 7,
  };

  const [first, second] = [await job.enqueue("old", options), await job.enqueue("new", options)];
  startWorker(t, app, { queues: ["own"] });
  assert.deepEqual([first.id, await first.result({ timeout: "1m" })], [second.id, "new"]);

  const { call } = await readRun(app, first);
  assert.deepEqual([call.key, call.group_key, new Date(call.expires)], ["a,b:1", "7", expires]);
});

test("a failure names the application's frame, not one of a package or Node.js", async (t) => {
  const app = new App("causes", connection);
  const code = `const check = () => require("valibot").parse(require("valibot").string(), 1);
    const read = () => require("node:fs").readFileSync("/none");
    const charge = () => { throw new (class Declined extends Error {})("card: 7"); };
    app.job("throw", (index) => [() => check(), () => read(), () => charge()][index]());
    app.work();`;
  startProgram(t, app, code);

  const handles = await app.declare("throw").enqueueMany([0, 1, 2]);
  await assert.rejects(handles[0].result(), /ValiError in check \(\[eval\]:2\): Invalid type/);
  await assert.rejects(handles[1].result(), / Error in read \(\[eval\]:3\): ENOENT/);
  await assert.rejects(handles[2].result(), /Declined in charge \(\[eval\]:4\): card: 7$/);
});

test("a handle neither reads nor cancels a call of another job", async () => {
  const app = new App("handles", connection);
  const { id } = await app.declare("private").enqueue(1, { delay: "1h" });
  const handle = app.declare("public").handle(id);

  await assert.rejects(handle.result({ timeout: 0 }), /not a call of public/);
  await assert.rejects(handle.cancel(), /not a call of public/);
  await assert.rejects(
    new App("other", connection).declare("private").handle(id).cancel(),
    /not a call of private/,
  );
  assert.equal((await readRun(app, { id })).state, "PENDING");
});

test("a wait for a call without a worker ends with advice", async () => {
  const handle = await new App("unserved", connection).declare("send").enqueue();
  await assert.rejects(handle.result({ timeout: 0 }), /schedcli explain/);
  await assert.rejects(handle.result(5000), /expected an object with options/);
});

test("a second SIGTERM leaves a handler its grace", async (t) => {
  const app = new App("twice", connection);
  const code = `app.job("signal", async () => {
      await new Promise((resolve) => process.once("SIGTERM", resolve).kill(process.pid));
      process.kill(process.pid);
      return "done";
    });
    app.work();`;
  const exit = once(startProgram(t, app, code), "exit");

  const handle = await app.declare("signal").enqueue();
  assert.deepEqual(await exit, [0, null]);
  assert.equal(await handle.result(), "done");
});

test("a worker whose slots are stuck exits, after it has reported them", async (t) => {
  const app = new App("replace", connection);
  const code = `const hang = () => new Promise((resolve) => setTimeout(resolve, 600_000));
    app.job("stuck", { timeLimit: 100 }, hang);
    app.work({ slots: 2 });`;
  const child = startProgram(t, app, code);

  const handle = await app.declare("stuck").enqueue();
  assert.deepEqual(await once(child, "exit"), [75, null]);
  await assert.rejects(handle.result({ timeout: 0 }), /time limit/);
});

test("a worker at maxJobs exits despite a stuck handler", { timeout: 60_000 }, async (t) => {
  const exits = Object.entries({ waiting: "new Promise(() => {})", blocking: "block()" }).map(
    async ([name, work]) => {
      const app = new App(`retired-${name}`, connection);
      const program = `app.job("stuck", { timeLimit: 100, concurrency: 1 }, () => ${work});
        app.work({ maxJobs: 1 });`;
      const child = startProgram(t, app, program);

      await app.declare("stuck").enqueue();
      const [code, signal] = await once(child, "exit");
      return code ?? signal;
    },
  );

  assert.deepEqual(await Promise.all(exits), [75, "SIGKILL"]);
});

test("a crash counts against the last job of a worker that has reached maxJobs", async (t) => {
  const app = new App("retired-crash", connection);
  const code = `process.stdin.on("data", () => { throw new Error("shared connection"); });
    app.job("wait", () => new Promise(() => console.log("started")));
    app.work({ maxJobs: 1 });`;
  const child = startProgram(t, app, code);

  const handle = await app.declare("wait").enqueue();
  await once(child.stdout, "data");
  child.stdin.write("\n");

  await eventually(async () => (await readRun(app, handle)).state === "PENDING");
  assert.equal((await readRun(app, handle)).losses, 1);
});

test("prefetched runs are given back if later runs of another job have taken the slots", (t) =>
  checkOvertakenRunsAreGivenBack(t));

async function checkOvertakenRunsAreGivenBack(t) {
  const [app, slots] = [new App("turns", connection), 20];
  let started = 0;

  // These calls end often enough for the prefetch to grow, and take long enough for prefetched
  // calls to wait.
  await app.job("quick", () => sleep(50)).enqueueMany(Array(600).fill());
  await app
    .job("slow", { priority: -1 }, (_, { signal }) => (started++, once(signal, "abort")))
    .enqueueMany(Array(slots).fill());

  startWorker(t, app, { slots, grace: 0 });
  await eventually(() => started === slots);
  await eventually(async () => (await app.request("GET", "/tasks/turns.quick")).job.running === 0);
}

test("an error outside of handlers ends the process, and its runs move at once", async (t) => {
  const app = new App("outside", connection);
  const code = `process.stdin.on("data", () => { throw new Error("web server"); });
    app.job("wait", { lease: "1h" }, () => new Promise(() => console.log("started")));
    app.work();`;
  const child = startProgram(t, app, code);

  const handle = await app.declare("wait").enqueue();
  await once(child.stdout, "data");
  child.stdin.write("\n");

  assert.deepEqual(await once(child, "exit"), [1, null]);
  await eventually(async () => (await readRun(app, handle)).state === "PENDING");
  assert.match((await readRun(app, handle)).output_tail, /Error: web server/);
});

test("SIGTERM ends a process that also serves HTTP", async (t) => {
  const app = new App("server", connection);
  const code = `app.job("quick", () => {});
    app.work();
    require("node:http").createServer().listen(0, "127.0.0.1");`;
  const child = startProgram(t, app, code);

  await (await app.declare("quick").enqueue()).result();
  child.kill();
  assert.deepEqual(await once(child, "exit"), [0, null]);
});

test("errors in callbacks, even late ones, cost neither the process nor a slot", async (t) => {
  const app = new App("callbacks", connection);
  const code = `const fail = () => { throw new Error("bad"); };
    app.job("callback", { concurrency: 1, tries: 2, retryDelay: 1 }, () =>
      new Promise((resolve) => setTimeout(() => resolve(fail()))));
    app.job("listener", { timeLimit: 100 }, (_, { signal }) =>
      new Promise(() => signal.addEventListener("abort", fail)));
    app.job("late", () => void setTimeout(fail, 200));
    app.job("pid", () => process.pid);
    app.work({ slots: 1 });`;
  const child = startProgram(t, app, code);

  const call = async (name) => (await app.declare(name).enqueue()).result({ timeout: "1m" });
  await call("late");
  await assert.rejects(call("callback"), /uncaught Error in fail \(\[eval\]:\d+\): bad$/);
  await assert.rejects(call("listener"), /time limit of 100 ms$/);
  assert.equal(await call("pid"), child.pid);
});

test("a stalled log blocks no handler after a child process has inherited it", async (t) => {
  const app = new App("inherited", connection);
  const code = `app.job("log", { timeLimit: "10s" }, () => {
      require("node:child_process").execSync("true", { stdio: "inherit" });
      console.log("x".repeat(2_000_000));
    });
    app.work();`;
  startProgram(t, app, code);

  await (await app.declare("log").enqueue()).result();
});

test("a program's output reaches the log whole, and the worker still exits", async (t) => {
  const app = new App("relay", connection);
  const code = `const { spawn } = require("node:child_process");
    app.job("count", async () => {
      const stdio = ["ignore", process.stdout, 2];
      const program = spawn("sh", ["-c", "seq 200000 >/dev/stdout"], { stdio });
      await require("node:events").once(program, "close");
      void worker.stop();
    });
    const worker = app.work();`;
  const child = startProgram(t, app, code);

  // With this listener, nothing is read before the job has ended, and nothing is discarded at the
  // exit.
  const log = child.stdout.on("readable", () => {});
  await (await app.declare("count").enqueue()).result();

  assert.ok(
    (await log.toArray()).join("") ===
      Array.from({ length: 200_000 }, (_, n) => `${n + 1}\n`).join(""),
  );
});

test("with one slot a handler may change the folder, which is then restored", async (t) => {
  const app = new App("folder", connection);
  // graceful-fs 4.2 caches the folder like this.
  const code = `app.job("move", () => [process.cwd(), process.chdir("/") ?? process.cwd()]);
    app.work({ slots: 1 });
    let { cwd, chdir, cached } = process;
    process.cwd = () => (cached ??= cwd());
    process.chdir = (folder) => ((cached = undefined), chdir(folder));`;
  startProgram(t, app, code);

  const call = async () => (await app.declare("move").enqueue()).result();
  assert.deepEqual([(await call())[0], "/"], await call());
});

const RUN_SHELL = `const runShell = (script) => require("node:events").once(
  require("node:child_process").spawn(script, { shell: true, stdio: "inherit" }), "exit");`;

test("without mkfifo, programs write to the log directly, and the worker warns", async (t) => {
  const app = new App("no-pipe", connection);
  const code = `${RUN_SHELL}
    process.env.PATH = "";
    app.job("greet", () => runShell("echo hello").then(() => void worker.stop()));
    const worker = app.work();`;
  const child = startProgram(t, app, code, connection, "pipe");

  await app.declare("greet").enqueue();
  const [output, warnings] = await Promise.all([child.stdout.toArray(), child.stderr.toArray()]);
  assert.equal(output.join(""), "hello\n");
  assert.match(warnings.join(""), /a closed or stalled log can harm them: .*mkfifo/);
});

const isAlive = (pid) =>
  ignoringErrors(() => !readFileSync(`/proc/${pid}/stat`, "utf8").includes(") Z "));

test("a program that makes its output non-blocking does not change that of another", async (t) => {
  const app = new App("modes", connection);
  const code = `${RUN_SHELL}
    app.job("shell", async (script) => (await runShell(script))[0]);
    app.work();`;
  const [child, job] = [startProgram(t, app, code), app.declare("shell")];

  const waiting = await job.enqueue(
    "echo; read _; test $(( $(sed -n s/^flags://p /proc/$$/fdinfo/1) & 04000 )) = 0",
  );
  await once(child.stdout, "data");

  await (await job.enqueue("dd if=/dev/null oflag=nonblock")).result();
  child.stdin.write("\n");
  assert.equal(await waiting.result(), 0);
});

test("a killed supervisor is replaced by one that knows the running programs", async (t) => {
  const app = new App("supervisor", connection);
  const code = `${RUN_SHELL}
    app.job("wait", () => runShell("echo $$; read _; echo; exec sleep 600"));
    app.work();`;
  const child = startProgram(t, app, code);

  await app.declare("wait").enqueue();
  const program = Number(await once(child.stdout, "data"));

  const findParent = (pid) =>
    Number(ignoringErrors(() => /PPid:(.*)/.exec(readFileSync(`/proc/${pid}/status`, "utf8"))[1]));
  const supervisor = readdirSync("/proc")
    .map(Number)
    .find((pid) => pid !== program && findParent(pid) === child.pid);
  process.kill(supervisor, "SIGKILL");
  await eventually(() => !isAlive(supervisor));

  child.stdin.write("\n");
  await once(child.stdout, "data", { signal: AbortSignal.timeout(30_000) });

  child.kill("SIGKILL");
  await eventually(() => !isAlive(program));
});

test("the programs of an exclusive job end with its failure", async (t) => {
  const app = new App("leftover", connection);
  const code = `${RUN_SHELL}
    app.job("fail", { concurrency: 1, tries: 1 }, () =>
      runShell("sleep 60 & echo $!").then(() => Promise.reject("broken")));
    app.work();`;
  const printed = once(startProgram(t, app, code).stdout, "data");

  await assert.rejects((await app.declare("fail").enqueue()).result(), /broken/);
  const program = Number(await printed);
  await eventually(() => !isAlive(program));
});

test("a worker with too few files for a program exits, and its job keeps its try", async (t) => {
  const app = new App("files", connection);
  const code = `const [{ execSync }, fs] = [require("node:child_process"), require("node:fs")];
    app.job("spawn", { tries: 1 }, () => {
      execSync("prlimit --nofile=256 --pid " + process.pid);
      while (fs.openSync("/dev/null") < 252);
      execSync("true");
    });
    app.work();`;
  const child = startProgram(t, app, code);

  const handle = await app.declare("spawn").enqueue();
  await eventually(
    async () => child.exitCode === 75 && (await readRun(app, handle)).state === "PENDING",
  );
});

test("a job inherits no context from one that begins with it", async (t) => {
  const app = new App("tenants", connection);
  const tenant = new AsyncLocalStorage();
  const job = app.job("read", async (name) => {
    if (name) tenant.enterWith(name);
    await null;
    return tenant.getStore() ?? "none";
  });

  const handles = await job.enqueueMany(["acme", "", ""]);
  startWorker(t, app, { slots: 3 });

  const tenants = await Promise.all(handles.map((handle) => handle.result()));
  assert.deepEqual(tenants, ["acme", "none", "none"]);
});

test("only a worker whose slots turn over quickly prefetches", () => {
  for (const [prefetch, doneCount, slots, expected] of [
    [0, 70, 4, 64],
    [64, 40, 4, 64],
    [64, 20, 4, 16],
    [0, 2500, 10_000, 0],
    [64, 90, 100, 64],
    [64, 45, 100, 0],
  ]) {
    assert.equal(nextPrefetch(prefetch, doneCount, slots), expected);
  }
});
