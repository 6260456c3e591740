// Client and worker of a peer, with jobs that do nothing.
//   node peers.js PEER PORT work SLOTS PREFETCH | fill COUNT | feed RATE SECONDS | cron COUNT EXPRESSION
// Ten times a second, the worker prints the start of each job and its lateness, in milliseconds.
const [peer, port, verb, a, b] = process.argv.slice(2);
const pad = "x".repeat(256);
let jobs = [];
const started = (due) => void jobs.push(Date.now(), Date.now() - due);
const times = (count, make) => Array.from({ length: count }, (_, n) => make(n));

const peers = {
  async graphile() {
    const { run, makeWorkerUtils, Logger } = require("graphile-worker");
    const options = { connectionString: `postgres://postgres@127.0.0.1:${port}/postgres`, logger: new Logger(() => () => {}) };
    const utils = verb == "work" || (await makeWorkerUtils(options));
    // Its own way to prefetch: a local queue, and completions in batches.
    const worker = (size) => (size ? { localQueue: { size }, completeJobBatchDelay: 0, failJobBatchDelay: 0 } : {});
    const taskList = { t: (job) => started(job.due) };
    return {
      work: (slots, prefetch) => run({ ...options, concurrency: slots, maxPoolSize: slots + 2, preset: { worker: worker(prefetch) }, taskList }),
      add: (job) => utils.addJob("t", job),
      addMany: (many) => utils.addJobs(many.map((payload) => ({ identifier: "t", payload }))),
    };
  },
  async bullmq() {
    const { Queue, Worker } = require("bullmq");
    const connection = { host: "127.0.0.1", port: +port };
    const queue = new Queue("t", { connection });
    return {
      work: (slots) => new Worker("t", async (job) => started(job.data.due ?? job.opts.prevMillis), { connection, concurrency: slots }),
      add: (job) => queue.add("t", job),
      addMany: (many) => queue.addBulk(many.map((data) => ({ name: "t", data }))),
      cron: (n, pattern) => queue.upsertJobScheduler(`s${n}`, { pattern, tz: "UTC" }, { data: { pad } }),
    };
  },
};

(async () => {
  const system = await peers[peer]();
  const job = () => ({ due: Date.now(), pad });
  if (verb == "work") {
    await system.work(+a, +b);
    return setInterval(() => jobs.length && (console.log(jobs.join(" ")), (jobs = [])), 100);
  }
  for (let n = 0; verb == "fill" && n < +a; n += 500) await system.addMany(times(500, job));
  for (let n = 0; verb == "cron" && n < +a; n += 100) await Promise.all(times(100, (k) => system.cron(n + k, b)));
  if (verb == "feed") {
    const begin = Date.now();
    const send = (n) => new Promise((go) => setTimeout(go, begin + (1000 * n) / a - Date.now())).then(() => system.add(job()));
    await Promise.all(times(a * b, send));
  }
  process.exit(0);
})();
