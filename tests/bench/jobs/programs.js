// Client and worker of the system BENCH_SYSTEM at BENCH_PORT, with jobs that do nothing.
//   node programs.js work SLOTS PREFETCH | poll SLOTS | idle WORKERS | fill COUNT | feed RATE
//   SECONDS [BYTES] | cron COUNT EXPRESSION | flood COUNT CUSTOMER
// Ten times a second, the worker appends the start of each job and its lateness, in milliseconds,
// to the file BENCH_STARTS. BENCH_JOB selects a job with steps. The job `steps` notes its end in
// place of its start.
//
// With BENCH_CUSTOMERS, a job takes 50 to 150 ms, and `feed` shares its jobs among that many
// customers. BENCH_CUSTOMER_LIMIT is the number of jobs that one customer may run at once.
const { randomBytes } = require("node:crypto");
const { appendFileSync } = require("node:fs");
const { createServer } = require("node:http2");
const { connect } = require("node:net");
const { createInterface } = require("node:readline");
const {
  BENCH_SYSTEM,
  BENCH_PORT: port,
  BENCH_STARTS,
  BENCH_CHECKOUT,
  BENCH_APP,
  BENCH_JOB,
  BENCH_CUSTOMERS,
  BENCH_CUSTOMER_LIMIT,
} = process.env;
const [verb, a, b, bytes] = process.argv.slice(2);
const now = () => performance.timeOrigin + performance.now();
const pad = bytes ? randomBytes(0.75 * bytes).toString("base64") : "x".repeat(256);
let jobs = [];
const started = (due) => void jobs.push(now(), now() - due);
const times = (count, make) => Array.from({ length: count }, (_, n) => make(n));
const database = `postgres://postgres@127.0.0.1:${port}/postgres`;

async function tenSteps(job, step) {
  for (let n = 0; n < 10; n++) await step(`step-${n}`, async () => n);
  started(job.due);
}

async function serveCustomer(job) {
  started(job.due);
  await new Promise((go) => setTimeout(go, 50 + 100 * Math.random()));
}

const systems = {
  async sched() {
    const { App } = require(`${BENCH_CHECKOUT}/clients/typescript`);
    const app = new App(BENCH_APP);
    const handlers = {
      steps: (job, { steps }) => tenSteps(job, (name, work) => steps.run(name, work)),
      sleepers: (job, { steps }) => (started(job.due), steps.sleep("sleep", "30d")),
    };
    const plain = BENCH_CUSTOMERS ? serveCustomer : (job) => started(job.due);
    const limits = BENCH_CUSTOMER_LIMIT ? { groupKeyConcurrency: +BENCH_CUSTOMER_LIMIT } : {};
    const t = app.job("t", limits, handlers[BENCH_JOB] ?? plain);
    if (BENCH_JOB == "gather") {
      app.job(
        "gather",
        async ({ count, args }, { steps }) =>
          (
            await steps.gather(
              "all",
              times(count, () => t.prepare(args)),
            )
          ).length,
      );
    }
    const work = (slots, prefetch) => app.work({ slots, prefetch: prefetch || undefined });
    // A worker for tasks in a queue, which the library's worker does not get. It prefetches as many
    // as that one does at most.
    async function poll(slots) {
      const worker = {
        worker: "plain",
        instance: randomBytes(16).toString("hex"),
        queues: ["t"],
        slots,
        prefetch: 256,
      };
      const unrecorded = new Set();
      for (let seq = 1; ; seq++) {
        const ended = [...unrecorded].map((attempt) => ({ attempt, outcome: "finished" }));
        const { start, recorded } = await app.request("POST", "/poll?wait=1s", {
          ...worker,
          seq,
          ended,
        });
        for (const { attempt, scheduled_at_ms } of start) {
          if (!unrecorded.has(attempt)) started(scheduled_at_ms);
          unrecorded.add(attempt);
        }
        for (const attempt of recorded) unrecorded.delete(attempt);
      }
    }
    async function idle(count) {
      process.setMaxListeners(0);
      // One after the other, because each needs a core for a quarter of a second to start.
      const connected = async () => (await app.request("GET", "/status")).workers;
      for (let n = 0, before = await connected(); n < count; n++) {
        void app.work({ name: `idle-${n}` });
        while ((await connected()) <= before + n) await new Promise((go) => setTimeout(go, 100));
      }
    }
    return {
      work,
      idle,
      poll: (slots) => void poll(slots),
      add: (job) => t.enqueue(job, { groupKey: job.customer }),
      addMany: (many) => t.enqueueMany(many, { groupKey: many[0].customer }),
    };
  },
  async floor() {
    const socket = connect({
      port: verb == "work" ? +process.env.BENCH_WORKER_PORT : +port,
      host: "127.0.0.1",
      noDelay: true,
    });
    createInterface(socket).on("line", (line) => line && started(JSON.parse(line).due));
    return { work() {}, add: (job) => socket.write(`${JSON.stringify(job)}\n`) };
  },
  async graphile() {
    const { run, makeWorkerUtils, Logger } = require("graphile-worker");
    const options = { connectionString: database, logger: new Logger(() => () => {}) };
    const utils = verb == "work" || (await makeWorkerUtils(options));
    // Its own way to prefetch: a local queue, and completions in batches.
    const worker = (size) =>
      size ? { localQueue: { size }, completeJobBatchDelay: 0, failJobBatchDelay: 0 } : {};
    const taskList = { t: (job) => started(job.due) };
    return {
      work: (slots, prefetch) =>
        run({
          ...options,
          concurrency: slots,
          maxPoolSize: slots + 2,
          preset: { worker: worker(prefetch) },
          taskList,
        }),
      add: (job) => utils.addJob("t", job),
      addMany: (many) => utils.addJobs(many.map((payload) => ({ identifier: "t", payload }))),
    };
  },
  async dbos() {
    const { DBOS, DBOSClient } = require("@dbos-inc/dbos-sdk");
    const withSteps = (job) => tenSteps(job, (name, work) => DBOS.runStep(work, { name }));
    DBOS.registerWorkflow(BENCH_CUSTOMERS ? serveCustomer : withSteps, { name: "t" });
    DBOS.setConfig({
      name: "bench",
      systemDatabaseUrl: database,
      systemDatabasePoolSize: verb == "work" ? +a + 4 : 4,
      logLevel: "error",
    });
    // The launch creates the tables. Nothing runs until the worker registers the queue. From then
    // on, each process that launches runs jobs, so a feeder must not.
    if (verb != "feed") await DBOS.launch();
    const client = verb == "work" || (await DBOSClient.create({ systemDatabaseUrl: database }));
    const add = (job) =>
      client.enqueue({ queueName: "t", workflowName: "t", queuePartitionKey: job.customer }, job);
    // A queue has partitions only if it limits them.
    const partitions = (slots) =>
      BENCH_CUSTOMERS ? { partitionConcurrency: +(BENCH_CUSTOMER_LIMIT ?? slots) } : {};
    return {
      // By default, it fills its free slots only once a second.
      work: (slots) =>
        DBOS.registerQueue("t", {
          workerConcurrency: slots,
          minPollingIntervalMs: 10,
          ...partitions(slots),
        }),
      add,
      addMany: (many) => Promise.all(many.map(add)),
    };
  },
  async pgboss() {
    const { PgBoss } = await import(require.resolve("pg-boss"));
    // It notices a backlog only by its statistics, which are a minute old by default.
    const boss = new PgBoss({
      connectionString: database,
      max: 14,
      useListenNotify: true,
      superviseIntervalSeconds: 1,
      monitorIntervalSeconds: 1,
      queueCacheIntervalSeconds: 1,
    });
    await boss.start();
    await boss.createQueue("t", { notify: true });
    return {
      // These are its shortest intervals. A burst fetches the next job at once.
      work: (slots) =>
        boss.work(
          "t",
          {
            localConcurrency: slots,
            groupConcurrency: +(BENCH_CUSTOMER_LIMIT ?? slots),
            pollingIntervalSeconds: 0.5,
            notifyPollingIntervalSeconds: 0.5,
            burstWhenReadyExceeds: 1,
          },
          ([job]) => serveCustomer(job.data),
        ),
      add: (job) => boss.send("t", job, { group: { id: job.customer } }),
      addMany: (many) =>
        boss.insert(
          "t",
          many.map((data) => ({ data, group: { id: data.customer } })),
        ),
    };
  },
  async absurd() {
    const [{ Absurd }, { Pool }] = [require("absurd-sdk"), require("pg")];
    const app = new Absurd({
      db: new Pool({ connectionString: database, max: verb == "work" ? +a + 4 : 10 }),
      queueName: "t",
    });
    app.registerTask({ name: "t" }, (job, context) =>
      tenSteps(job, (name, work) => context.step(name, work)),
    );
    await app.createQueue();
    return {
      work: (slots) => app.startWorker({ concurrency: slots }),
      addMany: (many) => Promise.all(many.map((job) => app.spawn("t", job))),
    };
  },
  async restate() {
    const { object, createEndpointHandler } = require("@restatedev/restate-sdk");
    const { BENCH_ADMIN_PORT, BENCH_WORKER_PORT } = process.env;
    async function post(port, path, body) {
      const request = {
        method: "POST",
        headers: { "content-type": "application/json" },
        body: JSON.stringify(body),
      };
      const response = await fetch(`http://127.0.0.1:${port}${path}`, request);
      const text = await response.text();
      if (!response.ok) throw new Error(text);
    }
    // Restate accepts jobs only for a known endpoint. So the client serves one that hangs, until
    // the worker takes over its port.
    const run = (context, job) =>
      verb == "work"
        ? tenSteps(job, (name, work) => context.run(name, work))
        : new Promise(() => {});
    const services = [object({ name: "t", handlers: { run } })];
    createServer(createEndpointHandler({ services })).listen(+BENCH_WORKER_PORT, "127.0.0.1");
    if (verb != "work")
      await post(BENCH_ADMIN_PORT, "/deployments", {
        uri: `http://127.0.0.1:${BENCH_WORKER_PORT}`,
      });
    // An object runs one job at a time for each key, so the keys are the 16 slots.
    async function send(key, many) {
      for (let n = key; n < many.length; n += 16) await post(port, `/t/${key}/run/send`, many[n]);
    }
    return { work() {}, addMany: (many) => Promise.all(times(16, (key) => send(key, many))) };
  },
  async bullmq() {
    const { Queue, Worker } = require("bullmq");
    const connection = { host: "127.0.0.1", port: +port };
    const queue = new Queue(BENCH_APP, { connection });
    return {
      work: (slots) =>
        new Worker(BENCH_APP, async (job) => started(job.data.due ?? job.opts.prevMillis), {
          connection,
          concurrency: slots,
        }),
      add: (job) => queue.add("t", job),
      addMany: (many) => queue.addBulk(many.map((data) => ({ name: "t", data }))),
      cron: (n, pattern) =>
        queue.upsertJobScheduler(`s${n}`, { pattern, tz: "UTC" }, { data: { pad } }),
    };
  },
};

(async () => {
  const system = await systems[BENCH_SYSTEM]();
  const customerOf = (n) => BENCH_CUSTOMERS && `small-${n % BENCH_CUSTOMERS}`;
  const job = (n) => ({ due: now(), pad, customer: customerOf(n) });
  if (["work", "poll", "idle"].includes(verb)) {
    await (system[verb] ?? system.work)(+a, +b);
    return setInterval(
      () => jobs.length && (appendFileSync(BENCH_STARTS, `${jobs.join(" ")}\n`), (jobs = [])),
      100,
    );
  }
  for (let n = 0; verb == "fill" && n < +a; n += 500)
    await system.addMany(times(Math.min(500, a - n), job));
  for (let n = 0; verb == "flood" && n < +a; n += 500)
    await system.addMany(times(Math.min(500, a - n), () => ({ due: 0, pad, customer: b })));
  for (let n = 0; verb == "cron" && n < +a; n += 100)
    await Promise.all(times(100, (k) => system.cron(n + k, b)));
  if (verb == "feed") {
    const begin = now();
    const send = (n) =>
      new Promise((go) => setTimeout(go, Math.max(0, begin + (1000 * n) / a - now()))).then(() =>
        system.add(job(n)),
      );
    // Large calls may overload the system, and the load then counts how many have run.
    await Promise[bytes ? "allSettled" : "all"](times(a * b, send));
  }
  process.exit(0);
})();
