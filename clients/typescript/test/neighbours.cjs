// Jobs that misbehave, and a healthy one. They use no job library, so
// tests/bench/jobs/neighbours.py also runs them on BullMQ.

const assert = require("node:assert");
const { AsyncLocalStorage } = require("node:async_hooks");
const { execSync, spawn } = require("node:child_process");
const { once } = require("node:events");
const { openSync, readFileSync, writeFileSync } = require("node:fs");
const { dirname, relative } = require("node:path");
const { setImmediate: nextTurn, setTimeout: sleep } = require("node:timers/promises");

const tenant = new AsyncLocalStorage();
const ownPath = relative(".", __filename);
const leaked = [];

exports.healthy = async () => {
  process.stdout.write("working\n");
  await sleep(300);
  assert(readFileSync(ownPath) && !tenant.getStore());
};

const runSleeper = (file, detached) =>
  once(spawn("sh", ["-c", 'sleep 600 & echo $! >>"$0"; wait', file], { detached }), "exit");

const kinds = {
  throw() {
    throw new Error("broken");
  },
  recurse: () => kinds.recurse(),
  exit: () => process.exit(3),
  sigkill: () => process.kill(process.pid, "SIGKILL"),
  throw_in_callback: () => new Promise(() => setTimeout(kinds.throw, 10)),
  forget_await: () => void Promise.reject(new Error("broken")),
  hang: () => new Promise(() => {}),
  async swallow_stop() {
    for (;;) await sleep(100);
  },
  spin() {
    for (;;);
  },
  block_natively: (file) => execSync(`echo $$ >>${file}; exec sleep 600`),
  subprocess: (file) => runSleeper(file, false),
  daemon: (file) => runSleeper(file, true),
  orphan: (file) =>
    new Promise(() =>
      spawn("sh", ["-c", 'sleep 600 & echo $! >>"$0"', file], { detached: true, stdio: "ignore" }),
    ),
  chatty_program: async () =>
    assert.deepEqual(await once(spawn("seq", ["200000"], { stdio: "inherit" }), "close"), [
      0,
      null,
    ]),
  fork(file) {
    const child = spawn(process.execPath, [
      "-e",
      'process.on("SIGTERM", () => {}); setTimeout(() => {}, 600_000)',
    ]);
    writeFileSync(file, String(child.pid));
    return once(child, "exit");
  },
  async flood(_, signal) {
    while (!signal?.aborted) await nextTurn(console.log("x".repeat(10_000)));
  },
  close_output: () => void process.stdout.end(),
  leak_memory: () => void leaked.push(new Array(2_500_000).fill(0.5)),
  leak_context: () => tenant.enterWith("another"),
  leak_files() {
    execSync(`prlimit --pid ${process.pid} --nofile=256`);
    for (;;) openSync(__filename);
  },
  change_folder: (file) => process.chdir(dirname(file)),
  return_junk: () => 1n,
};

/** A process that it starts writes its id to the file. */
exports.misbehave = async (kind, pidFile, signal) => {
  // Its neighbours start meanwhile.
  await sleep(50);
  return kinds[kind](pidFile, signal);
};
