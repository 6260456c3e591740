// What is special about steps in JavaScript, against a scripted node and the fake queue.
// clients/conformance has the rest.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { mock, test } from "node:test";
import { setImmediate as turn, setTimeout as delay } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import pg from "pg";
import { App, GiveUp, Refused, Snooze, StepFailed, StepTimeout, Unreachable } from "sched-client";
import { fakeQueue, runJob } from "sched-client/testing";
import { z } from "zod";
import { Transport } from "../dist/cluster/transport.js";
import { readSourcesWithSteps } from "../dist/sources.js";
import { RunningAttempt } from "../dist/worker/running.js";
import { StepBatches } from "../dist/worker/step-batches.js";

mock.method(console, "error", () => {});
const never = () => new Promise(() => {});
const raise = (error) => Promise.reject(error);
const slowly = () => turn().then(turn).then(turn);

/**
 * Starts an attempt as a worker does. By default, the node stores values, leaves sleeps open, and
 * has failures repeated.
 */
function start(handler, { app = new App("steps"), listed, intercept } = {}) {
  const written = [];
  const host = {
    async requestSteps(_, body) {
      if (!body) return written.push("(list)") && { steps: listed };

      const { name, value, sleep, error } = JSON.parse(body);
      await intercept?.(body);
      written.push(name);
      return {
        kind: sleep ? "sleep" : "run",
        state: sleep ? "open" : error ? "retrying" : "finished",
        value_json: JSON.stringify(value),
      };
    },
  };

  const job = app.job("job", (_, context) => handler(context.steps, context));
  const running = new RunningAttempt(
    1,
    true,
    { run: "1:1", attempt: "1:1@1.0", attempt_number: listed ? 2 : 1 },
    () => {},
    host,
  );

  const ended = running
    .run(job, (context) => job.execute(null, context))
    .then(() => ({ ...running.ending, written }));
  return Object.assign(ended, { running });
}

test("a suspension passes by catch and finally, and ends the hooks with a snooze", async () => {
  const [app, seen] = [new App("steps"), []];
  app.aroundAttempt((_, next) => next().catch((error) => seen.push(error instanceof Snooze)));

  const { outcome } = await start(
    (steps) => steps.sleep("a", "1h").finally(() => seen.push("finally")),
    { app },
  );
  assert.deepEqual([outcome, seen], ["snoozed", [true]]);
});

test("a branch beside an open sleep runs all its steps", async () => {
  const branch = (steps) => steps.run("b", slowly).then(() => steps.run("c", slowly));
  const { outcome, written } = await start((steps) =>
    Promise.all([steps.sleep("a", "1h"), branch(steps)]),
  );
  assert.deepEqual([outcome, written], ["snoozed", ["a", "b", "c"]]);
});

test("a failure cannot be caught, outranks a suspension, and waits for running steps", async () => {
  const failing = (steps) => steps.run("b", () => raise(new RangeError("boom"))).catch(() => {});
  const branch = (steps) => steps.run("c", slowly).then(() => steps.run("d", slowly));

  const { retry, reason, written } = await start((steps) =>
    Promise.all([steps.sleep("a", "1h"), failing(steps), branch(steps)]),
  );
  assert.deepEqual([retry, written], [true, ["a", "b", "c"]]);
  assert.match(reason, /^RangeError in .*: boom$/);
});

test("a primitive that JSON lacks comes back as itself", async () => {
  const values = [undefined, 0n, NaN, -Infinity];
  const job = new App("fake").job("job", async (_, { steps }) => {
    const stored = await Promise.all(values.map((value, n) => steps.run(`${n}`, () => value)));
    await steps.sleep("pause", "1d");
    assert.deepEqual(stored, values);
  });

  await runJob(job);
});

test("code of any version does not pass over a no", async () => {
  const listed = [{ name: "fraud", kind: "wait", state: "finished", value_json: "false" }];
  const { reason, written } = await start((steps) => steps.run("ship", turn), { listed });
  assert.match(reason, /"fraud" was answered with no/);
  assert.deepEqual(written, ["(list)"]);
});

test("a forgotten await loses no step, and fails the run", async () => {
  const { outcome, written } = await start(
    (steps) => void [steps.sleep("a", "1h"), steps.run("b", slowly)],
  );
  assert.deepEqual([outcome, written], ["failed", ["a", "b"]]);
});

test("a later attempt reads the list once, and writes only steps that are not closed", async () => {
  const listed = Object.entries({ a: "finished", b: "retrying" }).map(([name, state]) => ({
    name,
    kind: "run",
    state,
    value_json: "1",
  }));

  const { result, written } = await start(
    (steps) => Promise.all(["a", "b"].map((name) => steps.run(name, (key) => key))),
    { listed },
  );
  assert.deepEqual([result, written], ['[1,"1:1/b"]', ["(list)", "b"]]);
});

test("a misused step fails the run, whatever the handler catches", async () => {
  const stored = (kind) => ({
    listed: [{ name: "a", kind, state: "finished", value_json: "1", total: 1 }],
  });
  const cases = [
    [/twice/, (steps) => steps.run("a", turn).then(() => steps.run("a", turn))],
    [
      /nested/,
      (steps) => steps.run("a", () => turn().then(() => steps.run("b", turn).catch(() => {}))),
    ],
    [/stored as a wait/, (steps) => steps.run("a", turn), stored("wait")],
    [/1 subtasks/, (steps) => steps.gather("a", []), stored("gather")],
    [
      /expected string/,
      (steps) => steps.wait("a", { timeout: 1, schema: z.string() }),
      stored("wait"),
    ],
    [
      /too large/,
      (steps) => steps.run("a", turn),
      { intercept: () => raise(new Refused({ status: 422, detail: "too large" })) },
    ],
  ];

  for (const [expected, handler, options] of cases) {
    const { retry, reason } = await start((steps) => handler(steps).catch(() => {}), options);
    assert.equal(retry, false);
    assert.match(reason.split('step "a": ')[1], expected);
  }
});

test("work whose value JSON cannot carry runs once, and only its use fails", async () => {
  const work = mock.fn(() => ({ receipt: new URL("https://example.org") }));
  const job = new App("fake").job("job", async (_, { steps }) => {
    const row = await steps.run("charge", work);
    await steps.sleep("pause", new Date(Date.now() + 1000));
    return row.receipt;
  });

  await assert.rejects(runJob(job), /step "charge" is done.*an instance of URL/);
  assert.equal(work.mock.callCount(), 1);
});

test("a step in a race is refused before its work", async () => {
  const work = mock.fn();
  for (const race of [Promise.race, Promise.any]) {
    const { retry, reason } = await start((steps) =>
      race.call(Promise, [steps.run("a", work), turn()]),
    );
    assert.equal(retry, false);
    assert.match(reason, /step "a": it is in a race/);
  }
  assert.equal(work.mock.callCount(), 0);
});

test("a handler that returns before its steps fails", async () => {
  const pay = (steps) => steps.run("check", slowly).then(() => steps.run("pay", slowly));
  const { reason } = await start((steps) => void pay(steps));
  assert.match(reason, /await each step/);
});

test("a catch sees a failed step only after the steps beside it", async () => {
  const effects = [];
  const job = new App("fake").job("job", (_, { steps }) => {
    const charge = steps.run("charge", () => slowly().then(() => effects.push("charge")));
    const ship = steps.run("ship", () => raise(new GiveUp("no stock")));
    return Promise.all([charge, ship]).catch(() => effects.push("refund"));
  });

  await runJob(job);
  assert.deepEqual(effects, ["charge", "refund"]);
});

test("a race of functions with steps has the same winner in each attempt", async () => {
  const winners = [];
  const job = new App("fake").job("job", async (_, { steps }) => {
    const racers = [
      steps.run("slow", () => slowly().then(() => "slow")),
      steps.run("fast", () => "fast"),
    ].map(async (step) => await step);
    winners.push(await Promise.race(racers));
    await Promise.all(racers);
    await steps.sleep("pause", "1d");
  });

  await runJob(job);
  assert.deepEqual(winners, ["fast", "fast"]);
});

test("a snooze that a framework catches still counts", async () => {
  const { outcome } = await start(() => raise(new Snooze("1m")).catch(() => "done"));
  assert.equal(outcome, "snoozed");
});

test("without a cluster, a handler starts from the top and meets the same limits", async () => {
  const app = new App("fake");
  const mail = mock.fn();
  const part = app.job("part", (number) => number);
  const job = app.job("job", async (_, { steps }) => {
    mail();
    const calls = Array.from({ length: 1001 }, (_, number) => part.prepare(number));
    assert.equal((await steps.gather("parts", calls)).at(-1), 1000);
    await steps.sleep("pause", "1d");

    for (let page = 0; ; page++) await steps.run(`page/${page}`, () => "x".repeat(1_000_000));
  });

  await assert.rejects(runJob(job), /step "page\/33": a run has at most/);
  assert.equal(mail.mock.callCount(), 3);
});

test("a step inside a transaction of node-postgres is refused", async () => {
  // A client that is not connected only queues its statements.
  const client = new pg.Client();
  const query = (text) => void client.query(text);
  const work = mock.fn();

  const inside = await start((steps) => (query("BEGIN"), steps.run("a", work)));
  const left = await start((steps) => steps.run("a", () => query("BEGIN")));
  const committed = await start((steps) =>
    steps.run("a", () => ["BEGIN", "COMMIT"].forEach(query)),
  );

  assert.match(inside.reason, /is inside a transaction/);
  assert.match(left.reason, /has left a transaction open/);
  assert.deepEqual([work.mock.callCount(), left.written, committed.written], [0, [], ["a"]]);
});

test("an outage repeats the request, but not the work", async () => {
  const [errors, work] = [[new Unreachable(), new Refused({ status: 429 })], mock.fn(() => 7)];
  const { result } = await start((steps) => steps.run("a", work), {
    intercept: () => errors.length && raise(errors.pop()),
  });
  assert.deepEqual([result, work.mock.callCount()], ["7", 1]);
});

test("a stopping worker stores the running step, and starts no other", async () => {
  const handler = (steps, { host }) =>
    steps.run("a", () => (host.isStopping = true)).then(() => steps.run("b", turn));
  const { outcome, written } = await start(handler);
  assert.deepEqual([outcome, written], ["snoozed", ["a"]]);
});

test("a stale attempt aborts its other steps, and does not store their values", async () => {
  const errors = [new Refused({ status: 409, code: "stale_attempt", detail: "stale" })];
  const handler = (steps, { signal }) =>
    Promise.all([steps.run("a", turn), steps.run("b", () => once(signal, "abort").then(() => 1))]);

  const { outcome, written } = await start(handler, {
    intercept: () => errors.length && raise(errors.pop()),
  });
  assert.deepEqual([outcome, written], ["stopped", []]);
});

test("a stop waits neither for a silent node, nor for an abandoned promise", async (t) => {
  const keepAlive = setTimeout(() => {}, 30_000);
  t.after(() => clearTimeout(keepAlive));

  const attempts = [start((steps) => steps.sleep("a", 1), { intercept: never }), start(never)];
  await turn();

  for (const { running } of attempts) running.stop("cancelled");
  assert.equal((await Promise.all(attempts))[0].outcome, "stopped");
});

test("each step has its own tries, and the same value or error in all attempts", async () => {
  const [app, seen, ran] = [new App("fake"), [], []];
  const job = app.job("job", { tries: 2 }, async (_, { steps }) => {
    const date = await steps.run("date", () => ran.push("date") && new Date(5), {
      schema: z.coerce.date(),
    });
    const error = await steps
      .run("a", () => ran.push("a") && raise(new RangeError("boom")))
      .catch((error) => error);
    seen.push([date, error instanceof StepFailed, error.message]);
    await steps.run("b", () => ran.push("b") && raise(undefined));
  });

  fakeQueue(app);
  await assert.rejects((await job.enqueue()).result(), /StepFailed: step "b"/);

  assert.deepEqual(ran, ["date", "a", "a", "b", "b"]);
  assert.deepEqual(
    seen,
    Array(2).fill([new Date(5), true, 'step "a" has failed: RangeError: boom']),
  );
});

test("the fake queue skips sleeps, takes answers, and times out other waits", async () => {
  const app = new App("fake");
  const job = app.job("job", async (_, { steps }) => {
    await steps.sleep("a", "7d");
    assert.equal(await steps.wait("b", { timeout: 0, default: undefined }), undefined);
    return steps.wait("c", { timeout: "1d" });
  });

  await assert.rejects(runJob(job), StepTimeout);

  fakeQueue(app);
  const [first, second] = [
    await job.enqueue(),
    await job.enqueue(undefined, { key: "k", ifExists: "join" }),
  ];
  await job.answer("c", false, { key: "k" });
  await first.answer("c", null);

  assert.deepEqual([await first.result(), await second.result()], [null, false]);
});

test("a suspended call of the fake queue names its step", async () => {
  const app = new App("fake");
  const part = app.job("part", () => handle.status());
  const job = app.job("job", (_, { steps }) => steps.gather("parts", [part.prepare()]));

  fakeQueue(app);
  const handle = await job.enqueue();
  const [{ state, step }] = await handle.result();

  assert.deepEqual([state, step], ["PENDING", "parts"]);
  assert.equal((await handle.status()).step, null);
});

test("subtasks get the headers of hooks, and their results pass their schema once", async () => {
  const app = new App("fake");
  app.aroundEnqueue((calls, headers, next) => (headers.count = `${calls.length}`) && next());

  const result = z.string().transform((text) => `${text}!`);
  const part = app.job("part", { result }, (n, { headers }) =>
    n ? `${n} of ${headers.count}` : raise(new GiveUp("zero")),
  );
  const prepare = (n) => part.prepare(n);
  const job = app.job("job", (list, { steps }) => steps.gather("a", list.map(prepare)));

  assert.deepEqual(
    [await runJob(job, []), await runJob(job, [1, 2])],
    [[], ["1 of 2!", "2 of 2!"]],
  );
  await assert.rejects(runJob(job, [0, 1]), {
    results: [null, "1 of 2!"],
    errors: ["JobFailed: part has failed: GiveUp: zero", null],
  });
});

test("a wait for a boolean lets the node refuse other answers", async () => {
  for (const schema of [z.boolean(), z.boolean().nullable(), z.string(), undefined]) {
    const intercept = mock.fn();
    await start((steps) => steps.wait("a", { timeout: 1, schema }), { intercept });
    assert.equal(
      JSON.parse(intercept.mock.calls[0].arguments[0]).boolean,
      schema?.type === "boolean",
    );
  }
});

test("an answer that matches no open wait is logged", async (t) => {
  const logged = t.mock.method(console, "error", () => {});
  t.mock.method(Transport.prototype, "call", async () => ({
    name: "shop.job",
    warnings: ["a typo?"],
  }));

  const job = new App("shop").declare("job");
  await job.answer("a", true, { key: "k" });
  await job.handle("1:1").answer("a", true);

  assert.equal(logged.mock.calls.filter((call) => call.arguments.includes("a typo?")).length, 2);
});

test("a failed step is grouped by the class of its error", async () => {
  class Declined extends Error {}
  const intercept = mock.fn();
  await start((steps) => steps.run("a", () => raise(new Declined("boom"))), { intercept });
  const { error, error_type } = JSON.parse(intercept.mock.calls[0].arguments[0]);

  // The second error is that of a subtask. Its words do not decide on the type.
  for (const message of [error, "Refused in charge (shop.js:4): boom"]) {
    const failed = { name: "a", kind: "run", state: "failed", error: message, error_type };
    const listed = [{ ...failed, subtasks: [] }];
    const { reason } = await start((steps) => steps.run("a", turn), { listed });

    assert.match(reason, /^Declined\b.*: step "a" has failed: .*boom$/);
  }
});

test("a schedule whose calls would merge is refused", async () => {
  const job = new App("steps").job("report", () => {});
  await assert.rejects(
    job.prepare(null, { key: "ann" }).schedule("ann", { every: "1d" }),
    /no key/,
  );
});

test("the version follows a helper with steps, but no settings", (t) => {
  assert.equal(new App("steps").job("ship", () => {}).file, fileURLToPath(import.meta.url));

  const folder = mkdtempSync(join(tmpdir(), "sched-sources-"));
  t.after(() => rmSync(folder, { recursive: true }));

  const helper = 'export const check = (steps) => steps.wait("fraud");';
  const files = {
    "package.json": "{}",
    "src/jobs.ts": 'import "#checks";',
    "src/settings.ts": 'export const host = "a";',
    "checks/fraud.ts": helper,
    "node_modules/wizard/index.js": "steps",
  };
  for (const [name, text] of Object.entries(files)) {
    mkdirSync(dirname(join(folder, name)), { recursive: true });
    writeFileSync(join(folder, name), text);
  }

  assert.deepEqual(readSourcesWithSteps([join(folder, "src/jobs.ts")]), [helper]);
});

test("a step that has lost against a timer does not win later", async () => {
  const job = new App("steps").job("job", async (_, { steps }) => {
    let release;
    const released = new Promise((resolve) => (release = resolve));
    const primary = async () => await steps.run("primary", () => released.then(() => delay(50)));

    const isInTime = await Promise.race([primary().then(() => true), delay(50)]);
    if (!isInTime) await steps.run("fallback", () => release());
    await steps.sleep("pause", "1d");
  });
  await assert.rejects(runJob(job, null), /"fallback" began while "primary"/);
});

test("a test fails if a timer of the handler would be ignored in a suspension", async () => {
  const timeouts = [
    (promise) => Promise.race([promise, delay(3_600_000)]),
    (promise) =>
      new Promise((resolve, reject) => {
        const timer = setTimeout(reject, 3_600_000);
        promise.then(resolve, reject).finally(() => clearTimeout(timer));
      }),
  ];

  for (const withTimeout of timeouts) {
    const ship = mock.fn();
    const job = new App("steps").job("job", async (_, { steps }) => {
      const ask = async () => await steps.wait("approval", { timeout: "3d", default: true });
      if (await withTimeout(ask())) await steps.run("ship", ship);
    });

    await assert.rejects(runJob(job, null), /waits for step "approval".* while a timer/);
    assert.equal(ship.mock.callCount(), 0);
  }
});

test("a test accepts timers that have ended, or that the handler does not await", async (t) => {
  const job = new App("steps").job("job", async (_, { steps }) => {
    const idleTimer = setTimeout(() => {}, 3_600_000);
    t.after(() => clearTimeout(idleTimer));

    await delay(1);
    await steps.run("fetch", () => Promise.race([turn(), delay(3_600_000, 0, { ref: false })]));
    await steps.sleep("pause", "1d");
    return "done";
  });
  assert.equal(await runJob(job, null), "done");
});

test("rows with dates, and handles, come back as themselves", async () => {
  const rows = [{ at: new Date(5), id: 7n, hash: Buffer.from("a"), tags: new Set(["b"]) }];
  const odd = { $type: "date", list: [undefined, NaN], map: new Map([[1, 2]]) };

  const app = new App("steps");
  const other = app.job("other", () => 5);
  const job = app.job("job", async (_, { steps }) => {
    const value = await steps.run("read", () => [rows, odd]);
    const handle = await steps.run("start", () => other.enqueue());
    await steps.sleep("pause", "1d");

    assert.deepEqual(value, [rows, odd]);
    return handle.result();
  });

  fakeQueue(app);
  assert.equal(await (await job.enqueue()).result(), 5);
});

test("a question without a schema takes only yes or no", async () => {
  let request;
  const intercept = (body) => (request = JSON.parse(body));
  await start((steps) => steps.wait("approval", { timeout: "1h", prompt: "Ship?" }), { intercept });
  assert.equal(request.boolean, true);
});

test("attempts in step share two requests at a time", async () => {
  const sizes = [];
  let openCount = 0;
  const transport = {
    async call(_method, _path, body) {
      const { length } = JSON.parse(body);
      sizes.push(length);

      assert.ok(++openCount <= 2);
      await slowly();
      openCount--;
      return { stored: Array(length).fill(true) };
    },
  };

  const batches = new StepBatches(transport);
  const takeSteps = async () => {
    for (let count = 0; count < 10; count++) {
      assert.ok(await batches.store("{}"));
    }
  };
  await Promise.all(Array.from({ length: 16 }, takeSteps));

  assert.deepEqual(sizes, Array(20).fill(8));
});
