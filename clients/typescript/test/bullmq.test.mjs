// What an application of BullMQ gains on sched, what is refused, and the way there and back.
//
// Tier: ci, with valkey.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { test } from "node:test";
import { promisify } from "node:util";
import bullmq from "bullmq";
import layer from "sched-client/bullmq";
import { convertPriority } from "../dist/bullmq/options.js";
import { cluster, nameApp } from "../dist/bullmq/store.js";
import { createGate, Lab, record, startServers } from "./bullmq-support.mjs";
import { PACKAGE, readBlocks } from "./packed.mjs";
import { eventually } from "./support.mjs";

const { operator, connection } = await startServers();

const REGISTER = ["--require", join(PACKAGE, "dist/bullmq/register.js")];
const environment = { ...process.env, VALKEY_SOCKET: connection.path };

const runNode = (args) =>
  promisify(execFile)(process.execPath, args, { cwd: PACKAGE, env: environment, timeout: 60_000 });

const listRuns = async ({ name }) =>
  (await operator.request("GET", `/tasks/bull-${name}.process/runs`)).runs;

/**
 * Starts a program that has BullMQ's classes, the queue's `name` and its `options`. Returns its
 * process, and a list of the lines that it has printed.
 */
function startProgram(t, { name }, code, { flags = REGISTER, variables } = {}) {
  const prelude = `const { Queue, QueueEvents, Worker } = require("bullmq");
    const name = "${name}";
    const options = { connection: { path: process.env.VALKEY_SOCKET } };`;
  const child = spawn(process.execPath, [...flags, "-e", prelude + code], {
    cwd: PACKAGE,
    env: { ...environment, ...variables },
    stdio: ["pipe", "pipe", "ignore"],
  });
  t.after(() => child.kill("SIGKILL"));

  return { child, lines: record(createInterface(child.stdout), "line") };
}

/** Starts a proxy in front of the node. While it is cut, it closes each connection. */
async function startProxy(t) {
  const [host, port] = process.env.SCHED_ENDPOINT.split(":");
  const sockets = new Set();
  let isCut = false;

  const server = createServer((socket) => {
    const upstream = connect(port, host);
    for (const [from, to] of [
      [socket, upstream],
      [upstream, socket],
    ]) {
      sockets.add(from);
      from.on("error", () => {}).on("close", () => to.destroy());
      from.pipe(to);
    }
    if (isCut) {
      socket.destroy();
    }
  });
  await once(server.listen(0, "127.0.0.1"), "listening");

  function cut() {
    isCut = true;
    sockets.forEach((socket) => socket.destroy());
  }
  t.after(() => server.close(cut()));

  const variables = { SCHED_ENDPOINT: `127.0.0.1:${server.address().port}` };
  return { server, variables, cut, mend: () => (isCut = false) };
}

test("register replaces the classes for require and import on each Node.js", async (t) => {
  const check = `const { Queue: own } = require("sched-client/bullmq");
    import("bullmq").then(({ Queue, PRIORITY_LIMIT }) =>
      console.log(Queue === own, require("bullmq").Queue === own, PRIORITY_LIMIT > 0))`;
  const [guide] = readBlocks("docs/guides/bullmq.md", "js");
  const imported = `${guide}\nconsole.log(typeof mail.getJobState, "keys" in mail)`;

  const importedOnly = `import { Queue } from "bullmq"; console.log("keys" in new Queue("a"))`;

  const required = await runNode([...REGISTER, "-e", check]);
  assert.deepEqual(required, { stdout: "true true true\n", stderr: "" });

  const module = await runNode(["--input-type=module", "-e", imported]);
  assert.deepEqual(module, { stdout: "function false\n", stderr: "" });

  const preloaded = await runNode([...REGISTER, "--input-type=module", "-e", importedOnly]);
  assert.deepEqual(preloaded, { stdout: "false\n", stderr: "" });

  const deep = 'console.log("keys" in new (require("bullmq/dist/cjs/classes").Queue)("a"))';
  assert.equal((await runNode([...REGISTER, "-e", deep])).stdout, "false\n");

  const late = 'require("bullmq"); require("sched-client/bullmq/register")';
  await assert.rejects(runNode(["-e", late]), /BullMQ was loaded before/);

  const flow = 'new (require("bullmq").FlowProducer)()';
  await assert.rejects(runNode([...REGISTER, "-e", flow]), /not support BullMQ's FlowProducer/);
});

test("an application of NestJS does the same on both", async () => {
  const program = join(PACKAGE, "test/bullmq-nest.mjs");
  const expected = "broken 1: no such file\ntranscode 1: busy\ntranscoded a.mp3\n";

  assert.equal((await runNode([program])).stdout, expected);
  assert.equal((await runNode([...REGISTER, program])).stdout, expected);
  assert.equal((await listRuns({ name: "audio" })).length, 2);
});

test("each public method of BullMQ works, or is refused by name", () => {
  const declarations = {
    Job: ["job"],
    Queue: ["queue", "queue-getters", "queue-base"],
    QueueEvents: ["queue-events", "queue-base"],
    Worker: ["worker", "queue-base"],
  };

  const missing = [];
  for (const [className, files] of Object.entries(declarations)) {
    for (const file of files) {
      const path = join(PACKAGE, `node_modules/bullmq/dist/esm/classes/${file}.d.ts`);
      const methods = readFileSync(path, "utf8").matchAll(/^ {4}(static )?(\w+)[(<]/gm);

      for (const [, isStatic, name] of methods) {
        const owner = isStatic ? layer[className] : layer[className].prototype;
        const isInherited = name in bullmq[className].prototype || name in bullmq[className];
        if (isInherited && !(name in owner)) {
          missing.push(`${className}.${name}`);
        }
      }
    }
  }
  assert.deepEqual(missing, []);

  assert.throws(() => new layer.Queue("a").getMetrics(), /not support BullMQ's Queue.getMetrics/);
});

test("what would change a job's fate is refused by name, and adds nothing", async (t) => {
  const lab = new Lab(t, layer);

  for (const [opts, words] of [
    [{ lifo: true }, /option lifo/],
    [{ parent: { id: "1", queue: "bull:a" } }, /option parent/],
    [{ attempts: 1001 }, /attempts: 1001; expected an integer from 0 to 1000/],
    [{ deduplication: { id: "a", keepLastIfActive: true } }, /deduplication.keepLastIfActive/],
    [{ deduplication: { id: "a" }, jobId: "b" }, /deduplication beside jobId/],
    [{ sizeLimit: 1 }, /exceeds the limit 1 bytes/],
  ]) {
    await assert.rejects(lab.queue.addBulk([{ name: "good" }, { name: "bad", opts }]), words);
  }
  await assert.rejects(lab.queue.add("a", "x".repeat(2 ** 20)), /at most 1048576/);
  await assert.rejects(lab.queue.upsertJobScheduler("a", { every: 5000, offset: 1 }), /offset/);
  assert.equal(await lab.queue.count(), 0);

  assert.throws(() => lab.work("./processor.js"), /sandboxed processors/);
  assert.throws(() => lab.queue.client, /not in Redis/);

  const job = await lab.queue.add("a", {});
  await assert.rejects(job.updateData({}), /updateData outside of the job's processor/);
});

test("a listener of an event that never comes gets a warning", async (t) => {
  const warnings = t.mock.method(console, "error", () => {});
  const events = await new Lab(t, layer).listen();

  events.on("progress", () => {}).on("completed", () => {});
  const features = warnings.mock.calls.map((call) => call.arguments[1]);
  assert.deepEqual(features, ['event "progress" of QueueEvents']);
});

test("the cluster shows the name, log and cause of failure of a hidden job", async (t) => {
  const lab = new Lab(t, layer);
  lab.work(async function charge(job) {
    await job.log("asking the bank");
    throw new RangeError("no card");
  });

  const opts = { removeOnFail: true };
  await lab.queue.addBulk(["renewal", "purchase"].map((name) => ({ name, data: 7, opts })));
  await lab.settle();

  const { job } = await operator.request("GET", `/tasks/bull-${lab.name}.process`);
  assert.equal(job.causes.length, 2);

  const [{ run }] = await listRuns(lab);
  const details = await operator.request("GET", `/runs/${run}`);
  assert.match(details.call.args_preview, /^{"name":"purchase","data":7,/);
  assert.match(details.reason, /RangeError in purchase, .*charge \(bullmq.test.mjs:\d+\): no card/);
  assert.match(details.output_tail, /^asking the bank\n/);
});

test("an operator's cancel aborts the signal, and is not reported as completed", async (t) => {
  const lab = new Lab(t, layer);
  const worker = lab.work((job, token, signal) => once(signal, "abort"));
  const completed = record(worker, "completed");

  const job = await lab.queue.add("a", {});
  await once(worker, "active");
  const [{ run }] = await listRuns(lab);
  await operator.request("POST", `/runs/${run}/cancel`);

  await assert.rejects(job.waitUntilFinished(), /was removed/);
  await worker.close();
  assert.deepEqual(completed, []);
});

test("callers that race with one jobId run its job once", async (t) => {
  const lab = new Lab(t, layer);
  const starts = record(
    lab.work(async () => {}),
    "active",
  );

  const addOften = async () => {
    for (let round = 0; round < 10; round++) {
      await lab.queue.add("a", {}, { jobId: "order" });
    }
  };
  await Promise.all(Array.from({ length: 8 }, addOften));
  await lab.settle();
  assert.equal(starts.length, 1);
});

test("a completed job with large data keeps its name, id and result", async (t) => {
  const lab = new Lab(t, layer);
  lab.work(async (job) => job.data.length);

  const added = await lab.queue.add("import", "x".repeat(5000), { jobId: "file" });
  const { name, id, returnvalue } = await lab.reach(added, "completed");
  assert.deepEqual([name, id, returnvalue], ["import", "file", 5000]);
});

test("a killed worker's job goes on with its new data, unless it must not stall", async (t) => {
  const [again, never] = [new Lab(t, layer), new Lab(t, layer)];
  const jobs = [await again.queue.add("a", "old"), await never.queue.add("a", "old")];

  const code = (options) => `new Worker(name, async (job) => {
    await job.updateData("new");
    process.kill(process.pid, "SIGKILL");
  }, ${JSON.stringify(options)})`;
  const workers = [
    startProgram(t, again, code({})),
    startProgram(t, never, code({ maxStalledCount: 0 })),
  ];
  await Promise.all(workers.map(({ child }) => once(child, "exit")));

  again.work(async (job) => [job.data, job.attemptsMade, job.attemptsStarted]);
  never.work(async () => "twice", { maxStalledCount: 0 });

  assert.deepEqual(await jobs[0].waitUntilFinished(), ["new", 0, 2]);
  await assert.rejects(jobs[1].waitUntilFinished(), /worker/);
});

test("a worker that is cut off is not ready, and reports no job as completed", async (t) => {
  const lab = new Lab(t, layer);
  const proxy = await startProxy(t);
  proxy.cut();

  const code = `const worker = new Worker(name, async () => {
      await require("node:events").once(process.stdin, "data");
      console.log("returns");
    });
    for (const event of ["ready", "active", "completed"]) {
      worker.on(event, () => console.log(event));
    }`;
  const { child, lines } = startProgram(t, lab, code, proxy);

  /** Waits until the worker has tried to connect several times. */
  async function waitForTries() {
    for (let tries = 0; tries < 3; tries++) {
      await once(proxy.server, "connection");
    }
  }

  await waitForTries();
  assert.deepEqual(lines, []);
  proxy.mend();
  await eventually(() => lines.includes("ready"));

  await lab.queue.add("a", {});
  await eventually(() => lines.includes("active"));
  proxy.cut();
  child.stdin.write("go\n");
  await eventually(() => lines.includes("returns"));
  await waitForTries();
  assert.equal(lines.at(-1), "returns");

  proxy.mend();
  await eventually(() => lines.includes("completed"));
});

test("QueueEvents reports each job once that has ended while it was cut off", async (t) => {
  const lab = new Lab(t, layer);
  const proxy = await startProxy(t);
  lab.work(async () => {});

  const code = `const events = new QueueEvents(name);
    events.on("completed", ({ jobId }) => console.log(jobId));
    events.waitUntilReady().then(() => console.log("ready"));`;
  const { lines } = startProgram(t, lab, code, proxy);
  const complete = async (jobId) => lab.reach(await lab.queue.add("a", {}, { jobId }), "completed");

  await eventually(() => lines.includes("ready"));
  await complete("before");
  await eventually(() => lines.includes("before"));

  proxy.cut();
  await complete("during");
  proxy.mend();
  await complete("after");

  await eventually(() => lines.includes("after"));
  assert.deepEqual(lines, ["ready", "before", "during", "after"]);
});

test("a call with options of another type stops no list and no QueueEvents", async (t) => {
  const lab = new Lab(t, layer);
  const completed = record(await lab.listen(), "completed");
  await lab.work(async () => {}).waitUntilReady();

  const call = { job: `bull-${lab.name}.process`, args: { name: "a", data: {}, opts: null } };
  await operator.request("POST", "/calls", [call]);
  await lab.queue.add("b", {});

  await eventually(() => completed.length === 2);
  assert.equal((await lab.queue.getCompleted()).length, 2);
});

test("a repeated upsert starts the first job that an outage has kept back", async (t) => {
  const lab = new Lab(t, layer);
  const upsert = () => lab.queue.upsertJobScheduler("daily", { every: 86_400_000 });

  const { transport } = cluster;
  const call = transport.call.bind(transport);
  const outage = t.mock.method(transport, "call", (method, path, ...others) =>
    path.includes("/run?") ? Promise.reject(new Error("away")) : call(method, path, ...others),
  );
  await assert.rejects(upsert(), /away/);
  outage.mock.restore();

  await Promise.all([upsert(), upsert()]);
  const task = encodeURIComponent(`bull-${lab.name}/process/daily`);
  assert.equal((await operator.request("GET", `/tasks/${task}`)).runs_created, 1);
});

test("the job that a scheduler starts at once counts against its limit", async (t) => {
  const lab = new Lab(t, layer);
  await lab.queue.upsertJobScheduler("daily", { every: 86_400_000, limit: 3 });

  const name = encodeURIComponent(`bull-${lab.name}/process/daily`);
  const task = await operator.request("GET", `/tasks/${name}`);
  assert.deepEqual([task.runs_created, task.document.schedule.count], [1, 2]);
});

test("a scheduler ends at its limit, and can then be added again", async (t) => {
  const lab = new Lab(t, layer);
  const completed = record(
    lab.work(async () => {}),
    "completed",
  );

  for (const round of [1, 2]) {
    const before = completed.length;
    await lab.queue.upsertJobScheduler("tick", { every: 1000, limit: 2 });
    await eventually(async () => !(await lab.queue.getJobScheduler("tick")));
    await eventually(() => completed.length > before);
    await lab.settle();

    // A time is skipped while the job before it still waits, so there may be fewer jobs.
    assert.ok(completed.length <= 2 * round, `${completed.length} jobs in round ${round}`);
  }
});

test("a scheduler with a limit of one exists while its job waits for a worker", async (t) => {
  const lab = new Lab(t, layer);
  const upsert = () => lab.queue.upsertJobScheduler("once", { every: 86_400_000, limit: 1 });
  const name = encodeURIComponent(`bull-${lab.name}/process/once`);

  await upsert();
  const first = await operator.request("GET", `/tasks/${name}`);
  await upsert();
  const second = await operator.request("GET", `/tasks/${name}`);

  assert.deepEqual([second.id, second.runs_created], [first.id, 1]);
  assert.equal(await lab.queue.removeJobScheduler("once"), true);
});

test("a scheduler that ends before its second time is gone after its end date", async (t) => {
  const lab = new Lab(t, layer);
  const completed = record(
    lab.work(async () => {}),
    "completed",
  );

  const endDate = Date.now() + 3_600_000;
  await lab.queue.upsertJobScheduler("once", { every: 86_400_000, endDate });
  await eventually(() => completed.length === 1);
  await lab.settle();
  assert.equal((await lab.queue.getJobSchedulers()).length, 1);

  const { now } = Date;
  t.mock.method(Date, "now", () => now() + 3_600_000);
  await eventually(async () => (await lab.queue.getJobSchedulers()).length === 0);
});

test("retryJobs names the jobs that it has left failed", async (t) => {
  const lab = new Lab(t, layer);
  const options = { deduplication: { id: "report" } };
  const worker = lab.work(async () => Promise.reject(new Error("busy")));
  const failed = await lab.reach(await lab.queue.add("a", {}, options), "failed");
  await worker.close();

  await lab.queue.add("a", {}, options);
  await assert.rejects(lab.queue.retryJobs(), new RegExp(`not retried.*: ${failed.id}$`));
});

test("a worker with a token that may not work says why", async (t) => {
  const { token } = await operator.request("POST", "/tokens", { name: "reader", role: "viewer" });

  const code = `new Worker(name, async () => {}).waitUntilReady()
    .then(() => console.log("ready"), (error) => console.log(error.httpError.status))`;
  const { lines } = startProgram(t, { name: "a" }, code, { variables: { SCHED_TOKEN: token } });
  await eventually(() => lines.length > 0);
  assert.deepEqual(lines, ["403"]);
});

test("a result that is too large is reported, and its job's id is still freed", async (t) => {
  const lab = new Lab(t, layer);
  const worker = lab.work(async () => "x".repeat(2 ** 20));
  const errors = record(worker, "error", (error) => error.message);

  for (const count of [1, 2]) {
    await lab.queue.add("a", "x".repeat(5000), { jobId: "own", removeOnComplete: true });
    await lab.settle();
    assert.equal(errors.length, count);
  }
  assert.match(errors[0], /job own has completed, but its result is not stored/);
});

test("a refused add does not harm the adds beside it", async (t) => {
  const { queue } = new Lab(t, layer);
  const adds = [0, 0, 1e12, 0].map((delay) => queue.add("a", {}, { delay }));

  const outcomes = (await Promise.allSettled(adds)).map(({ status }) => status);
  assert.deepEqual(outcomes, ["fulfilled", "fulfilled", "rejected", "fulfilled"]);
  assert.equal(await queue.count(), 3);
});

test("a process exits after a forced close, and its job runs elsewhere", async (t) => {
  const lab = new Lab(t, layer);
  const job = await lab.queue.add("a", {});

  const code = `const worker = new Worker(name, () => new Promise(() => worker.close(true)))`;
  const { child } = startProgram(t, lab, code);
  await eventually(() => child.exitCode === 0);

  lab.work(async () => "done");
  assert.equal(await job.waitUntilFinished(), "done");
});

test("a new concurrency counts the job that is already active", async (t) => {
  const lab = new Lab(t, layer);
  const gates = { first: createGate(), later: createGate() };
  const worker = lab.work((job) => gates[job.name]);
  const starts = record(worker, "active");

  await lab.queue.addBulk(["first", "later", "later"].map((name) => ({ name })));
  await eventually(() => starts.length === 1);
  worker.concurrency = 2;
  try {
    await eventually(async () => starts.length > 1 && (await lab.queue.getActiveCount()) === 3);
    assert.equal(starts.length, 2);

    gates.first.open();
    await eventually(() => starts.length === 3);
  } finally {
    Object.values(gates).forEach((gate) => gate.open());
  }
});

test("a repeatable job of BullMQ 5 is added once, listed and removed", async (t) => {
  const { queue } = new Lab(t, layer);
  const repeat = { every: 86_400_000 };

  for (const version of [1, 2]) {
    await queue.add("clean", version, { repeat, jobId: "cleaner" });
  }
  const [{ name, id, next, template }, ...others] = await queue.getRepeatableJobs();
  assert.deepEqual([name, id, template.data, others], ["clean", "cleaner", 2, []]);
  assert.equal(next % repeat.every, 0);

  assert.equal(await queue.removeRepeatable("clean", repeat, "cleaner"), true);
  assert.deepEqual(await queue.getRepeatableJobs(), []);

  await queue.add("clean", 3, { repeat, jobId: "cleaner" });
  assert.equal(await queue.getJobSchedulersCount(), 1);

  for (const jobId of ["ann", "bob"]) {
    await queue.add("clean", 4, { repeat: { ...repeat, jobId } });
  }
  assert.equal(await queue.getJobSchedulersCount(), 3);
});

test("switching over and back loses no waiting job", async (t) => {
  // This follows "Switch over" and "The way back" in docs/guides/bullmq.md.
  const old = new Lab(t, bullmq, connection);
  const modes = { bullmq: { flags: [] }, sched: { flags: REGISTER } };

  async function add(mode, label) {
    const code = `const queue = new Queue(name, options);
      const jobs = [{}, { delay: 500 }].map((opts) => ({ name: "${label}", opts }));
      queue.addBulk(jobs).then(() => queue.close());`;
    assert.deepEqual(await once(startProgram(t, old, code, modes[mode]).child, "exit"), [0, null]);
  }

  async function workOff() {
    const code = `const worker = new Worker(name, async (job) => console.log(job.name), options);
      process.on("SIGTERM", () => worker.close());`;
    const workers = Object.values(modes).map((mode) => startProgram(t, old, code, mode));
    await eventually(() => workers.every(({ lines }) => lines.length >= 2));

    for (const { child } of workers) {
      child.kill();
      await once(child, "close");
    }
    return workers.map(({ lines }) => lines.join());
  }

  await add("bullmq", "before");
  await add("sched", "after");
  assert.deepEqual(await workOff(), ["before,before", "after,after"]);

  await add("sched", "left");
  await add("bullmq", "back");
  assert.deepEqual(await workOff(), ["back,back", "left,left"]);
});

test("priorities keep their order within the levels of a node", () => {
  const priorities = [1, 100, 101, 112, 500, 2 ** 21];
  assert.deepEqual(priorities.map(convertPriority), [99, 0, -1, -2, -17, -100]);
});

test("queues whose names differ never share an application", () => {
  const queues = [
    ["bull", "a-b"],
    ["bull-a", "b"],
    ["bull", "a.b"],
    ["bull", "a_b"],
    ["bull", "x".repeat(300)],
    ["bull", "x".repeat(301)],
  ];
  const names = queues.map(([prefix, queue]) => nameApp(prefix, queue));

  assert.equal(names[0], "bull-a-b");
  assert.equal(new Set(names).size, queues.length);
});
