// The application of neighbours.py in Node.js. With kinds of jobs as arguments it enqueues them,
// and without it is a worker.
const { writeFileSync } = require("node:fs");
const { basename } = require("node:path");
const { healthy, misbehave } = require("../../../clients/typescript/test/neighbours.cjs");
const { BENCH_SYSTEM: system, BENCH_PORT: port, BENCH_FOLDER: folder } = process.env;
const SLOTS = 4;

async function work({ kind, tag }, { signal }) {
  if (kind === "healthy") return healthy().then(() => writeFileSync(`${folder}/done${tag}`, ""));
  writeFileSync(`${folder}/started`, "");
  return misbehave(kind, `${folder}/pids`, signal);
}

// BullMQ has no time limit. Its guide suggests a timer that aborts a signal, or that exits a
// sandboxed process.
module.exports = async ({ data }) => {
  const controller = new AbortController();
  const timer =
    data.kind !== "healthy" &&
    setTimeout(() => (system === "sandbox" ? process.exit(10) : controller.abort()), 2000);
  return work(data, controller).finally(() => clearTimeout(timer));
};

async function main(calls) {
  if (system === "sched") {
    const app = new (require("../../../clients/typescript").App)(basename(folder));
    const [good, bad] = [app.job("good", work), app.job("bad", { timeLimit: "2s" }, work)];
    if (calls.length === 0) return app.work({ slots: SLOTS });
    for (const call of calls) await (call.kind === "healthy" ? good : bad).enqueue(call);
  } else {
    const { Queue, Worker } = require("bullmq");
    const connection = { host: "127.0.0.1", port: +port };
    const processor = system === "sandbox" ? __filename : module.exports;
    if (calls.length === 0)
      return new Worker(basename(folder), processor, { connection, concurrency: SLOTS }).on(
        "error",
        () => {},
      );
    await new Queue(basename(folder), { connection }).addBulk(
      calls.map((data) => ({ name: "t", data })),
    );
  }
  process.exit(0);
}

if (require.main === module)
  main(process.argv.slice(2).map((kind) => ({ kind, tag: String(process.hrtime.bigint()) })));
