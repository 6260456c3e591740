// The driver for clients/conformance, whose README describes it.

import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { App, GiveUp, Retry, Snooze } from "sched-client";
import * as v from "valibot";
import { install } from "./conformance-extras.mjs";
import { healthy, misbehave } from "./neighbours.cjs";

const settings = JSON.parse(process.env.CONFORMANCE);
const {
  app: appName,
  folder,
  name,
  slots,
  prefetch,
  grace,
  periodic,
  options,
  is_newer,
} = settings;
const app = new App(appName);
const integer = v.pipe(v.number(), v.integer());
const record = (event, tag) => appendFileSync(`${folder}/events`, `${event} ${tag}\n`);

function mark({ tag }) {
  record("start", tag);
  return tag;
}

/** Defines a job, with the further options that the test has set. */
function define(name, ...rest) {
  const handler = rest.pop();
  const further = Object.entries(options?.[name] ?? {}).map(([option, value]) => [
    option.replace(/_(.)/g, (_, letter) => letter.toUpperCase()),
    value,
  ]);
  return app.job(name, { ...rest[0], ...Object.fromEntries(further) }, handler);
}

/** Runs one operation of the job `steps`. */
async function interpret(operation, tag, context) {
  const { steps, signal } = context;
  const { run, value = run, fail = 0, gate, size } = operation;
  async function passGate() {
    while (gate && !existsSync(`${folder}/${gate}`)) await sleep(50, undefined, { signal });
  }

  if ("run" in operation) {
    const work = async (key) => {
      record(run, tag);
      await passGate();
      if (operation.nested) await steps.run("inner", () => {});

      const events = readFileSync(`${folder}/events`, "utf8").split("\n");
      if (events.filter((event) => event === `${run} ${tag}`).length <= fail)
        throw new (operation.give_up ? GiveUp : Error)("boom");
      if (operation.key) return key;
      return size ? "x".repeat(size) : value;
    };
    return steps.run(run, work, { timeLimit: operation.limit });
  }

  if ("each" in operation) {
    const values = [];
    for (const one of operation.each) values.push(await interpret(one, tag, context));
    return values;
  }

  if ("if" in operation) {
    const isTrue = await interpret(operation.if, tag, context);
    return interpret(isTrue ? operation.then : operation.else, tag, context);
  }

  if ("finally" in operation) {
    try {
      return await interpret(operation.do, tag, context);
    } finally {
      await interpret(operation.finally, tag, context);
    }
  }

  if ("any" in operation) {
    const answers = Object.fromEntries(operation.names.map((name) => [name, undefined]));
    const winner = await steps.waitAny(operation.any, answers, { timeout: operation.timeout });
    return [winner.name, winner.value];
  }

  if ("patched" in operation) return steps.patched(operation.patched);

  if ("wait" in operation) {
    const { wait, ...options } = operation;
    return steps.wait(wait, options);
  }

  if ("gather" in operation) {
    const calls = operation.programs.map((program, n) =>
      findJob("steps").prepare({ tag: `${tag}.${n}`, program }),
    );
    return steps.gather(operation.gather, calls);
  }

  if ("try" in operation) {
    const describe = ({ name, results, errors }) => ({
      caught: name,
      ...(errors?.length && { results, errors }),
    });
    return interpret(operation.try, tag, context).catch(describe);
  }

  if ("all" in operation)
    return Promise.all(operation.all.map((branch) => interpret(branch, tag, context)));
  if ("sleep" in operation) return steps.sleep(operation.sleep, operation.for).then(() => null);

  record(`gate-${gate}`, tag);
  await passGate();
  return null;
}

const jobs = [
  define("steps", { tries: 3, retryDelay: 200 }, async ({ tag, program }, context) => {
    const [newer, values] = [`${folder}/program-${tag}`, []];
    if (existsSync(newer)) program = JSON.parse(readFileSync(newer, "utf8"));

    record("attempt", tag);
    for (const operation of program) values.push(await interpret(operation, tag, context));
    return values;
  }),
  define("echo", ({ value }) => value),
  define("add", { args: v.object({ a: integer, b: integer }) }, ({ a, b }) => a + b),
  define(
    "greet",
    { args: v.object({ who: is_newer ? v.string() : integer }), tries: 2, retryDelay: 200 },
    ({ who }) => who,
  ),
  define("repeat", ({ text, times }) => text.repeat(times)),
  define("mark", mark),
  define("limited", { rate: "2/s" }, mark),
  define("hold", async ({ tag }, { progress, signal }) => {
    console.log("holding", tag);
    progress(50, "half way");
    record("start", tag);
    signal.addEventListener("abort", () => record("stop", tag));
    while (!existsSync(`${folder}/${tag}`)) await sleep(50, undefined, { signal });
    return tag;
  }),
  define("block", ({ tag, seconds }) => {
    record("start", tag);
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, seconds * 1000);
    record("end", tag);
    return tag;
  }),
  define(
    "flaky",
    { args: v.object({ tag: v.string(), failures: integer }), tries: 3, retryDelay: 200 },
    (args, { tryNumber }) => {
      record("start", args.tag);
      if (tryNumber <= args.failures) throw new Error(`try ${tryNumber} failed`);
      return tryNumber;
    },
  ),
  define("picky", { tries: 3, retryDelay: "1h", retryOn: [RangeError] }, ({ error }) => {
    throw {
      listed: new RangeError(),
      unlisted: new TypeError(),
      retry: new Retry(10, new TypeError()),
    }[error];
  }),
  define("due_time", (_, { scheduledAt }) => record("due", scheduledAt.getUTCFullYear())),
  define("process_id", () => process.pid),
  define("give_up", { tries: 3 }, () => {
    throw new GiveUp("no such customer");
  }),
  define("snooze", { tries: 1 }, ({ delay = "300ms" }, { attemptNumber, tryNumber }) => {
    if (attemptNumber === 1) throw new Snooze(delay);
    return [attemptNumber, tryNumber];
  }),
  define("unencodable", { tries: 3 }, () => mark),
  define("span", async ({ tag, seconds = 0.5 }, { signal }) => {
    record("enter", tag);
    await sleep(1000 * seconds, undefined, { signal });
    record("leave", tag);
    return tag;
  }),
  define("misbehave", ({ kind }, { signal }) => {
    record("start", process.pid);
    return misbehave(kind, `${folder}/pids`, signal);
  }),
  define("healthy", healthy),
];
for (const [name, schedule] of Object.entries(periodic)) app.job(name, schedule, () => {});

const handles = new Map();
const findJob = (name) => jobs.find((job) => job.name === name);

function remember(handle) {
  handles.set(handle.id, handle);
  return handle.id;
}

async function callRepeatedly({ calls, is_patient }) {
  const job = (is_patient ? new App(appName) : app).declare("mark");
  let done = 0;
  while (done < calls) {
    if (await job.enqueue({ tag: "crowd" }).catch(() => false)) done++;
    else if (is_patient) await sleep(1000);
    else break;
  }
  return done;
}

async function callAfter(seconds) {
  await sleep(1000 * seconds);
  return findJob("mark")
    .enqueue({ tag: "crowd" })
    .then(Boolean, () => false);
}

const calls = {
  ...(await install(app, settings, record, findJob)),
  async find({ job, key }) {
    const handle = await findJob(job).find(key);
    return handle
      ?.status()
      .then(({ state, progress, message, step }) => [handle.id, state, progress, message, step]);
  },
  schedule: ({ job, name, args, times }) => findJob(job).prepare(args).schedule(name, times),
  unschedule: ({ job, name }) => findJob(job).unschedule(name),
  traffic: ({ rate, seconds }) =>
    Promise.all(Array.from({ length: rate * seconds }, (_, number) => callAfter(number / rate))),
  crowd: async (request) =>
    (await Promise.all(Array(request.callers).fill(request).map(callRepeatedly))).reduce(
      (a, b) => a + b,
    ),
  enqueue: async ({ job, args, options: { at, if_exists, max_wait, group_key, ...options } }) =>
    remember(
      await findJob(job).enqueue(args, {
        ...options,
        at: at && new Date(at),
        ifExists: if_exists,
        maxWait: max_wait,
        groupKey: group_key,
      }),
    ),
  enqueue_many: async ({ job, args }) => (await findJob(job).enqueueMany(args)).map(remember),
  result: ({ id, timeout }) => handles.get(id).result({ timeout: timeout * 1000 }),
  answer: ({ id, job, key, name, value }) =>
    id ? handles.get(id).answer(name, value) : findJob(job).answer(name, value, { key }),
  cancel: ({ id }) => handles.get(id).cancel(),
};

const kinds = {
  InvalidValue: "arguments",
  JobFailed: "failed",
  JobCancelled: "cancelled",
  ResultTimeout: "timeout",
  ResultNotStored: "unstored",
};

if (process.argv[2] === "worker") {
  await app.work({
    name,
    slots,
    prefetch,
    grace: grace * 1000,
    maxJobs: settings.max_jobs,
    maxMemory: settings.max_memory,
  }).done;
} else {
  for await (const line of createInterface({ input: process.stdin })) {
    const request = JSON.parse(line);
    const answer = await calls[request.call](request).then(
      (value = null) => ({ value }),
      (error) => ({ error: kinds[error.name] ?? "other", message: error.message }),
    );
    console.log(JSON.stringify(answer));
  }
}
