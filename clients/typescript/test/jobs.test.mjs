import assert from "node:assert/strict";
import { test } from "node:test";
import { inspect } from "node:util";
import { runInNewContext } from "node:vm";
import { App, GiveUp, JobCancelled, Snooze } from "sched-client";
import { fakeQueue, runJob } from "sched-client/testing";
import * as v from "valibot";
import { z } from "zod";
import { describeSchema } from "../dist/values.js";

const date = new Date("2031-05-01T09:00:00.123Z");

/** Returns what a handler gets for this argument. */
async function deliver(schema, value) {
  const app = new App("shop");
  const queue = fakeQueue(app);

  let received;
  await app.job("send", { args: schema }, (args) => void (received = args)).enqueue(value);
  await queue.runAll();
  return received;
}

test("a wrong argument is named", async () => {
  for (const { object, array, number } of [z, v]) {
    const delivery = deliver(object({ items: array(object({ count: number() })) }), {
      items: [{ count: 1 }, { count: "2" }],
    });
    await assert.rejects(delivery, /^InvalidValue: send: args\.items\[1\]\.count: .*number/);
  }
});

test("the handler gets the output of the schema, transformed once", async () => {
  const toCents = (euros) => euros * 100;
  const toSet = async (list) => new Set(list);

  for (const [schema, given, expected] of [
    [z.number().transform(toCents), 2, 200],
    [v.pipe(v.number(), v.transform(toCents)), 2, 200],
    [z.array(z.int()).transform(toSet), [1], new Set([1])],
    [v.pipeAsync(v.array(v.number()), v.transformAsync(toSet)), [1], new Set([1])],
    [z.object({ copies: z.int().default(1) }), { copies: undefined }, { copies: 1 }],
    [z.object({ at: z.array(z.coerce.date()) }), { at: [date] }, { at: [date] }],
    [v.pipe(v.union([v.date(), v.string()]), v.toDate()), date, date],
    [z.string().optional(), undefined, undefined],
    [z.string().nullable(), null, null],
    [undefined, runInNewContext("({ a: [1] })"), { a: [1] }],
    [undefined, Object.create(null), {}],
  ]) {
    assert.deepEqual(await deliver(schema, given), expected);
  }
});

test("a Date that would not arrive as one is refused", async () => {
  const lossy = [z.date(), z.any(), z.date().or(z.string()), z.date().catch(new Date(0))].map(
    (at) => z.object({ at }),
  );

  for (const schema of [
    undefined,
    v.object({ at: v.date() }),
    v.object({ at: v.fallback(v.date(), new Date(0)) }),
    ...lossy,
  ]) {
    await assert.rejects(
      deliver(schema, { at: date }),
      /^InvalidValue: send: args\.at: a Date arrives as text/,
    );
  }
});

test("what JSON would change is refused", async () => {
  const circle = {};
  circle.next = circle;
  const instances = [new Map(), new Set(), new Date(NaN), Buffer.from("a"), new (class Order {})()];

  for (const value of [
    ...instances,
    1n,
    NaN,
    Infinity,
    Symbol(),
    () => {},
    [undefined],
    "😀"[0],
    { ["😀"[0]]: 1 },
    circle,
  ]) {
    await assert.rejects(
      deliver(undefined, { value }),
      /^InvalidValue: send: args\.value/,
      inspect(value),
    );
  }
});

test("results follow the same rules", async () => {
  const run = (result, value) => runJob(new App("shop").job("send", { result }, () => value));
  assert.deepEqual(await run(z.coerce.date(), date), date);
  assert.equal(await run(z.void(), undefined), undefined);
  await assert.rejects(
    run(undefined, { at: date }),
    /^ResultNotStored: .*send: result\.at: a Date/,
  );
  await assert.rejects(run(z.number(), undefined), /^ResultNotStored: .*send: result: /);
});

test("a schema's description changes with its fields, not with its use or defaults", async () => {
  for (const make of [
    (type) =>
      z.object({
        to: z[type](),
        at: z.coerce.date().optional(),
        id: z.number().default(Math.random).transform(String),
      }),
    (type) => v.object({ to: v[type](), id: v.optional(v.number(), Math.random()) }),
  ]) {
    const used = make("string");
    await deliver(used, { to: "ann" });
    assert.equal(describeSchema(used), describeSchema(make("string")));
    assert.notEqual(describeSchema(used), describeSchema(make("number")));
  }
});

test("mistakes in options are refused at once", async () => {
  const app = new App("shop");
  const job = app.job("send", () => {});

  assert.throws(() => app.job("send", () => {}), /already has a job/);
  assert.throws(() => app.job("other", { retries: 3 }, () => {}), /unknown option "retries"/);
  assert.throws(
    () => app.job("other", { args: { to: z.string() } }, () => {}),
    /expected a schema/,
  );
  assert.throws(() => app.work({ slots: 0 }), /slots: 0/);

  for (const delay of ["", "30", "soon", NaN, Infinity])
    assert.throws(() => new Snooze(delay), /not a duration/);
  assert.equal(new Snooze("1.5m20ms").delayMs, 90_020);

  await assert.rejects(job.enqueue(undefined, { ifExists: "replace" }), /needs a key/);
  for (const key of [null, { id: 1 }])
    await assert.rejects(job.enqueue(undefined, { key }), /key: expected a text/);
  await assert.rejects(job.enqueue(1, 2), /expected an object with options, not 2/);
  await assert.rejects(job.enqueueMany([1], { groupKey: {} }), /groupKey: expected a text/);
  await assert.rejects(
    job.enqueue("é".repeat(2 ** 19)),
    /^InvalidValue: send: args: has 1048578 bytes; expected at most 1 MiB/,
  );

  assert.throws(() => app.declare("other", { rate: "1/s" }), /unknown option "rate"/);
  for (const id of [2, "2", "2:1/../../tasks"])
    assert.throws(() => job.handle(id), /expected the id of a call/);
});

test("a fake queue lists calls, and runs them with their tries and further calls", async () => {
  const app = new App("shop");
  const queue = fakeQueue(app);
  const seen = [];
  const second = app.job("second", { tries: 3 }, (text, { tryNumber }) => {
    seen.push(`${text} ${tryNumber}`);
    throw tryNumber === 1 ? new Error("again") : new GiveUp("enough");
  });
  const first = app.job("first", async (text) => (await second.enqueue(text)).id);

  const [kept, cancelled] = await first.enqueueMany(["a", "b"], { delay: "1h" });
  await cancelled.cancel();
  assert.deepEqual(queue.enqueued(first), [{ args: "a", delay: "1h" }]);

  await assert.rejects(queue.runAll(), /^JobFailed: second has failed: GiveUp: enough/);
  await assert.rejects(cancelled.result(), JobCancelled);
  assert.deepEqual(
    [await first.handle(kept.id).result(), seen, queue.enqueued(first)],
    ["1:3", ["a 1", "a 2"], []],
  );
});

test("a fake queue does not repeat a job whose result cannot be stored", async () => {
  const app = new App("shop");
  const queue = fakeQueue(app);
  const tries = new Set();
  const handle = await app
    .job("send", { tries: 3 }, (_, { tryNumber }) => tries.add(tryNumber))
    .enqueue();

  await queue.runAll();
  await assert.rejects(handle.result(), /^ResultNotStored: /);
  assert.deepEqual([(await handle.status()).state, [...tries]], ["FINISHED", [1]]);
});
