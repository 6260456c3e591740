// The behaviour of BullMQ on which applications rely. Each test runs on BullMQ itself, with Valkey,
// and on the layer.
//
// Tier: ci, with valkey.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import bullmq from "bullmq";
import layer from "sched-client/bullmq";
import { createGate, Lab, record, startServers } from "./bullmq-support.mjs";
import { eventually } from "./support.mjs";

const { connection } = await startServers();

const HOUR = 3_600_000;

function fact(name, check) {
  test(name, async (t) => {
    await t.test("BullMQ", (t) => check(new Lab(t, bullmq, connection)));
    await t.test("sched", (t) => check(new Lab(t, layer, connection)));
  });
}

const fail = async () => {
  throw new Error("no card");
};
const echo = async (job) => job.data;
const namesOf = (jobs) => jobs.map((job) => job.name);

fact("a job has its name, data and options, and keeps its result", async (lab) => {
  const data = { at: new Date(0), missing: undefined };
  const added = await lab.queue.add("send mail", data, { own: "option" });
  lab.work(async ({ id, name, data, opts, queueName }) => [id, name, data, opts.own, queueName]);

  const job = await lab.reach(added, "completed");
  const stored = { at: "1970-01-01T00:00:00.000Z" };
  assert.deepEqual(job.returnvalue, ["1", "send mail", stored, "option", lab.name]);
  assert.deepEqual([job.attemptsMade, job.attemptsStarted, job.opts.attempts], [1, 1, 0]);
  assert.ok(job.timestamp <= job.processedOn && job.processedOn <= job.finishedOn);
  assert.equal(await lab.queue.getJob("2"), undefined);
});

fact("three attempts give three runs, and the worker hears of each failure", async (lab) => {
  const counts = [];
  const worker = lab.work(async (job) => {
    counts.push([job.attemptsMade, job.attemptsStarted]);
    await fail();
  });
  const failures = record(worker, "failed", (job, error) => `${job.attemptsMade} ${error.message}`);

  const job = await lab.reach(await lab.queue.add("a", {}, { attempts: 3 }), "failed");
  await worker.close();

  assert.deepEqual(counts.flat(), [0, 1, 1, 2, 2, 3]);
  assert.deepEqual(failures, ["1 no card", "2 no card", "3 no card"]);
  assert.deepEqual([job.attemptsMade, job.failedReason, job.stacktrace.length], [3, "no card", 3]);
});

fact("an exponential backoff waits d, and then 2d", async (lab) => {
  const starts = [];
  lab.work(() => fail(starts.push(Date.now())));

  const backoff = { type: "exponential", delay: 300 };
  await lab.reach(await lab.queue.add("a", {}, { attempts: 3, backoff }), "failed");
  assert.ok(starts[1] - starts[0] >= 290 && starts[2] - starts[1] >= 590, String(starts));
});

fact("a backoff strategy chooses each delay, and ends the job with -1", async (lab) => {
  const asked = [];
  const backoffStrategy = (attemptsMade, type, error, job) => {
    asked.push([attemptsMade, type, error.message, job.name].join());
    return attemptsMade === 1 ? 0 : -1;
  };
  lab.work(fail, { settings: { backoffStrategy } });

  const options = { attempts: 9, backoff: { type: "own" } };
  await lab.reach(await lab.queue.add("a", {}, options), "failed");
  assert.deepEqual(asked, ["1,own,no card,a", "2,own,no card,a"]);
});

fact("a subclass of UnrecoverableError fails a job that has attempts left", async (lab) => {
  class NoOrder extends bullmq.UnrecoverableError {}
  lab.work(() => Promise.reject(new NoOrder("gone")));

  const job = await lab.reach(await lab.queue.add("a", {}, { attempts: 5 }), "failed");
  assert.deepEqual([job.attemptsMade, job.failedReason], [1, "gone"]);
});

fact("DelayedError and RateLimitError use no attempt, and new data stays", async (lab) => {
  lab.work(async (job, token) => {
    await job.updateData({ step: job.data.step + 1 });
    if (job.data.step === 1) {
      await job.moveToDelayed(Date.now() + 100, token);
      throw new lab.library.DelayedError();
    }
    if (job.data.step === 2) {
      throw lab.library.Worker.RateLimitError();
    }
    return [job.attemptsMade, job.attemptsStarted, Date.now() - job.timestamp >= 90];
  });

  const job = await lab.reach(await lab.queue.add("a", { step: 0 }), "completed");
  assert.deepEqual([job.returnvalue, job.data], [[0, 3, true], { step: 3 }]);
});

fact("new data does not give a job more attempts", async (lab) => {
  lab.work((job) => job.updateData([...job.data, job.attemptsMade]).then(fail));

  const job = await lab.reach(await lab.queue.add("a", [], { attempts: 2 }), "failed");
  assert.deepEqual(job.data, [0, 1]);
});

fact("a retry by hand gives one more run", async (lab) => {
  let runs = 0;
  lab.work(() => fail(runs++));
  const job = await lab.reach(await lab.queue.add("a", {}, { attempts: 2 }), "failed");

  await job.retry();
  await lab.reach(job, "failed");
  assert.equal(runs, 3);

  await lab.queue.retryJobs();
  assert.equal((await lab.reach(job, "failed")).attemptsMade, 4);
});

fact("a result that is not JSON fails the attempt, which is retried", async (lab) => {
  lab.work(async (job) => (job.attemptsMade === 0 ? 1n : "text"));

  const job = await lab.reach(await lab.queue.add("a", {}, { attempts: 2 }), "completed");
  assert.deepEqual([job.returnvalue, job.attemptsMade], ["text", 2]);
});

fact("jobs without a priority come first, and then 1, 2 and so on", async (lab) => {
  const priorities = [2_097_151, 500, 2, 0, 101, 100, 1];
  await lab.queue.addBulk(priorities.map((priority) => ({ name: "a", opts: { priority } })));

  const order = record(lab.work(echo), "active", (job) => job.priority);
  await lab.settle();
  assert.deepEqual(order, [0, 1, 2, 100, 101, 500, 2_097_151]);
});

fact("a limiter also counts retries", async (lab) => {
  const starts = [];
  lab.work(() => fail(starts.push(Date.now())), { limiter: { max: 1, duration: 500 } });

  await lab.reach(await lab.queue.add("a", {}, { attempts: 3 }), "failed");
  assert.ok(starts[2] - starts[0] >= 500, String(starts));
});

fact("a jobId is any text but a whole number, and the empty text is none", async (lab) => {
  await assert.rejects(lab.queue.add("a", {}, { jobId: "42" }), /cannot be integers/);

  for (const jobId of ["2027-01-04T10:00:00Z", " a/b?c ", "x".repeat(300)]) {
    assert.equal((await lab.queue.add("a", {}, { jobId })).id, jobId);
    assert.equal((await lab.queue.getJob(jobId)).id, jobId);
  }
  assert.match((await lab.queue.add("a", {}, { jobId: "" })).id, /^\d+$/);
});

fact("a duplicate returns the old id with the new data, and stores nothing", async (lab) => {
  await lab.queue.add("a", "old", { jobId: "order" });
  const duplicate = await lab.queue.add("a", "new", { jobId: "order" });

  assert.deepEqual([duplicate.id, duplicate.data], ["order", "new"]);
  assert.equal((await lab.queue.getJob("order")).data, "old");
  assert.equal(await lab.queue.count(), 1);
});

for (const [state, processor] of Object.entries({ completed: echo, failed: fail })) {
  const option = state === "completed" ? "removeOnComplete" : "removeOnFail";

  /** Returns a function that adds a job, waits until the queue is idle, and says if it has run. */
  function startAdding(lab, workerOptions) {
    const starts = record(lab.work(processor, workerOptions), "active");

    return async (options) => {
      const countBefore = starts.length;
      await lab.queue.add("a", {}, options);
      await lab.settle();
      return starts.length > countBefore;
    };
  }

  fact(`a ${state} job blocks its id until it is removed or cleaned`, async (lab) => {
    const add = startAdding(lab);
    const options = { jobId: "order" };
    assert.deepEqual([await add(options), await add(options)], [true, false]);

    await (await lab.queue.getJob("order")).remove();
    assert.equal(await lab.queue.getJob("order"), undefined);
    assert.equal(await add(options), true);

    assert.deepEqual(await lab.queue.clean(HOUR, 0, state), []);
    assert.deepEqual(await lab.queue.clean(-1000, 0, state), ["order"]);
    assert.equal(await add(options), true);
  });

  fact(`${option} hides a job and frees its id, also as the worker's option`, async (lab) => {
    const add = startAdding(lab, { [option]: { count: 0 } });

    for (const own of [{}, { [option]: true }, { removeOnComplete: true, removeOnFail: true }]) {
      const options = { jobId: "order", ...own };
      assert.deepEqual([await add(options), await add(options)], [true, true]);
    }
    assert.equal(await lab.queue.getJob("order"), undefined);
    assert.deepEqual(await lab.queue.getJobs(state), []);
  });

  fact(`${option} with a number keeps only the newest jobs and their ids`, async (lab) => {
    const add = startAdding(lab);

    const haveRun = [];
    for (const jobId of ["a", "b", "a", "c", "a"]) {
      haveRun.push(await add({ jobId, [option]: 2 }));
    }
    assert.deepEqual(haveRun, [true, true, false, true, true]);

    const keptIds = (await lab.queue.getJobs(state)).map((job) => job.id);
    assert.deepEqual(keptIds, ["a", "c"]);
  });
}

fact("deduplication holds in a bulk and through retries, and ends with the job", async (lab) => {
  const opts = { deduplication: { id: "sync" }, attempts: 2, backoff: HOUR };
  const [first, second] = await lab.queue.addBulk(
    [1, 2].map((data) => ({ name: "a", data, opts })),
  );
  assert.equal(second.id, first.id);

  lab.work(fail);
  const delayed = await lab.reach(first, "delayed");
  assert.equal((await lab.queue.add("a", 3, opts)).id, first.id);

  await delayed.promote();
  await lab.reach(first, "failed");
  assert.notEqual((await lab.queue.add("a", 4, opts)).id, first.id);
});

fact("deduplication with a ttl outlasts the job, and no longer", async (lab) => {
  lab.work(echo);
  const add = (id, ttl) => lab.queue.add("a", {}, { deduplication: { id, ttl } });

  const long = await lab.reach(await add("long", HOUR), "completed");
  assert.equal((await add("long", HOUR)).id, long.id);

  const short = await lab.reach(await add("short", 50), "completed");
  await eventually(async () => (await add("short", 50)).id !== short.id);
  assert.equal(await short.getState(), "completed");
});

fact("deduplication with replace leaves one delayed job, with the newest data", async (lab) => {
  const deduplication = { id: "index", ttl: HOUR, extend: true, replace: true };
  for (const version of [1, 2, 3]) {
    await lab.queue.add("a", version, { deduplication, delay: HOUR });
  }

  const versions = (await lab.queue.getDelayed()).map((job) => job.data);
  assert.deepEqual(versions, [3]);
});

fact("deduplication with replace spares a job that waits for its next attempt", async (lab) => {
  const deduplication = { id: "index", ttl: 1, extend: true, replace: true };
  const options = { deduplication, attempts: 2, backoff: HOUR };
  const failures = record(lab.work(fail), "failed");

  const first = await lab.queue.add("a", 1, options);
  await eventually(() => failures.length === 1 && Date.now() > first.timestamp + 100);
  await lab.reach(first, "delayed");
  await lab.queue.add("a", 2, { ...options, delay: HOUR });

  const versions = (await lab.queue.getDelayed()).map((job) => job.data);
  assert.deepEqual(versions.sort(), [1, 2]);
});

fact("options replace the queue's defaults key by key", async (lab) => {
  const queue = lab.openQueue({ defaultJobOptions: { attempts: 2, backoff: 1 } });
  lab.work(fail);

  const withDefaults = await lab.reach(await queue.add("a", {}, { priority: 1 }), "failed");
  assert.deepEqual(withDefaults.opts.backoff, { type: "fixed", delay: 1 });
  assert.equal(withDefaults.attemptsMade, 2);

  const without = await lab.reach(await queue.add("a", {}, { attempts: undefined }), "failed");
  assert.equal(without.attemptsMade, 1);
});

fact("getJobs lists the newest first, and drain leaves delayed jobs", async (lab) => {
  const { queue } = lab;
  await queue.addBulk(["a", "b", "c"].map((name) => ({ name, data: {} })));
  await queue.add("later", {}, { delay: HOUR });

  assert.deepEqual(namesOf(await queue.getJobs("waiting")), ["c", "b", "a"]);
  assert.deepEqual(namesOf(await queue.getJobs(["waiting"], 1, 1)), ["b"]);
  assert.deepEqual(namesOf(await queue.getWaiting(0, 1)), ["a", "b"]);

  const counts = await queue.getJobCounts("waiting", "delayed", "failed");
  assert.deepEqual(counts, { waiting: 3, delayed: 1, failed: 0 });

  await queue.drain();
  assert.deepEqual(namesOf(await queue.getJobs()), ["later"]);
  await queue.drain(true);
  assert.equal(await queue.count(), 0);
});

fact("an active job shows its progress, and cannot be removed", async (lab) => {
  const gate = createGate();
  const worker = lab.work((job) => job.updateProgress({ page: 2 }).then(() => gate));
  const reports = record(worker, "progress", (job, progress) => progress);

  const job = await lab.reach(await lab.queue.add("a", {}), "active");
  await eventually(async () => (await lab.queue.getJob(job.id)).progress.page === 2);
  await assert.rejects(job.remove(), /locked by another worker/);

  gate.open();
  assert.deepEqual((await lab.reach(job, "completed")).progress, { page: 2 });
  assert.deepEqual(reports, [{ page: 2 }]);
});

fact("a queue that is paused before its first job starts none until it is resumed", async (lab) => {
  await lab.queue.pause();
  const job = await lab.queue.add("a", {});
  const worker = lab.work(echo);
  await worker.waitUntilReady();

  assert.deepEqual([await lab.queue.isPaused(), await job.getState()], [true, "waiting"]);
  await lab.queue.resume();
  await lab.reach(job, "completed");
});

fact("a paused worker takes no job, and close waits for the active ones", async (lab) => {
  const gate = createGate();
  const worker = lab.work(() => gate, { concurrency: 2 });
  const completed = record(worker, "completed");
  await worker.waitUntilReady();
  await worker.pause();

  const jobs = await lab.queue.addBulk([{ name: "a" }, { name: "b" }]);
  assert.equal(await lab.queue.getWaitingCount(), 2);

  const starts = record(worker, "active");
  worker.resume();
  await eventually(() => starts.length === 2);

  const closing = worker.close();
  gate.open("done");
  await closing;
  assert.equal(completed.length, 2);
  assert.equal(await jobs[0].getState(), "completed");
});

fact(
  "a worker without autorun works from run until close, and says when it is idle",
  async (lab) => {
    await lab.queue.addBulk([{ name: "a" }, { name: "b" }]);
    const worker = lab.work(echo, { autorun: false });
    assert.equal(worker.isRunning(), false);

    const running = worker.run();
    await once(worker, "drained");
    assert.equal(await lab.queue.getWaitingCount(), 0);

    await worker.close();
    await running;
  },
);

fact("QueueEvents reports results, and only the last failure", async (lab) => {
  const events = await lab.listen();
  const completed = record(events, "completed", ({ jobId, returnvalue }) => [jobId, returnvalue]);
  const failed = record(events, "failed", ({ jobId, failedReason }) => [jobId, failedReason]);
  lab.work((job) => (job.name === "bad" ? fail() : echo(job)));

  await lab.reach(await lab.queue.add("bad", {}, { jobId: "x", attempts: 3 }), "failed");
  await lab.queue.add("good", { sum: 3 }, { jobId: "y", removeOnComplete: true });

  await eventually(() => completed.length > 0);
  assert.deepEqual([completed, failed], [[["y", { sum: 3 }]], [["x", "no card"]]]);
});

fact("waitUntilFinished returns the result, or throws the failure or a timeout", async (lab) => {
  const events = await lab.listen();
  const good = await lab.queue.add("good", 7, { removeOnComplete: true });
  const result = good.waitUntilFinished(events);
  await assert.rejects(good.waitUntilFinished(events, 50), /timed out before finishing/);

  lab.work((job) => (job.name === "bad" ? fail() : echo(job)));
  assert.equal(await result, 7);

  const bad = await lab.queue.add("bad", {});
  await assert.rejects(bad.waitUntilFinished(events), { message: "no card" });
});

fact("a scheduler with every runs at once, and an equal upsert adds no run", async (lab) => {
  const queue = lab.openQueue({ defaultJobOptions: { attempts: 4, delay: HOUR } });
  const upsert = () => queue.upsertJobScheduler("daily report", { every: HOUR }, { data: 7 });
  const runs = record(lab.work(echo), "completed", (job) => [
    job.name,
    job.data,
    job.opts.attempts,
  ]);

  await upsert();
  await eventually(() => runs.length === 1);
  await upsert();
  await lab.reach(await lab.queue.add("marker", 0), "completed");

  const scheduled = runs.filter(([name]) => name !== "marker");
  assert.deepEqual(scheduled, [["daily report", 7, 4]]);

  const [{ key, every, next }] = await queue.getJobSchedulers();
  assert.deepEqual([key, every], ["daily report", HOUR]);
  assert.ok(Math.abs(next - Date.now() - HOUR) < 60_000);

  assert.equal(await queue.removeJobScheduler("daily report"), true);
  assert.equal(await queue.removeJobScheduler("daily report"), false);
  assert.equal(await queue.getJobSchedulersCount(), 0);
});

fact("a scheduler repeats its job up to its limit", async (lab) => {
  const worker = lab.work(echo);
  const names = record(worker, "completed", (job) => job.repeatJobKey);
  await worker.waitUntilReady();

  await lab.queue.upsertJobScheduler("tick", { pattern: "* * * * * *", limit: 1 });
  await eventually(() => names.length === 1);
  await lab.settle();

  const scheduler = await lab.queue.getJobScheduler("tick");
  assert.ok(!(scheduler?.next > Date.now()));
  assert.deepEqual(names, ["tick"]);
});

fact("a scheduler goes on after a job has failed", async (lab) => {
  const failures = record(lab.work(fail), "failed");
  await lab.queue.upsertJobScheduler("tick", { every: 1000 });

  await eventually(() => failures.length >= 3);
  await lab.queue.removeJobScheduler("tick");
});

// A higher limit would depend on the machine's speed, because the layer counts a time that it skips
// while the job before it still waits.
for (const times of [{ pattern: "* * * * * *" }, { every: 1000 }]) {
  const [kind] = Object.keys(times);

  fact(`a scheduler with ${kind} that has reached its limit can be added again`, async (lab) => {
    const completed = record(lab.work(echo), "completed");

    for (const total of [1, 2]) {
      await lab.queue.upsertJobScheduler("tick", { ...times, limit: 1 });
      await eventually(() => completed.length === total);
      await eventually(async () => !((await lab.queue.getJobScheduler("tick"))?.next > Date.now()));
      await lab.settle();
    }
  });
}

fact("a scheduler may end before its second time", async (lab) => {
  const completed = record(lab.work(echo), "completed");
  await lab.queue.upsertJobScheduler("tick", { every: HOUR, endDate: Date.now() + 60_000 });
  await eventually(() => completed.length === 1);
});

fact("a job outlives the scheduler that has created it", async (lab) => {
  const worker = lab.work((job) => (job.attemptsMade === 0 ? fail() : echo(job)));
  const failed = once(worker, "failed");
  const opts = { attempts: 2, backoff: 1000 };
  await lab.queue.upsertJobScheduler("tick", { every: HOUR }, { opts });

  const [job] = await failed;
  await lab.queue.removeJobScheduler("tick");
  await lab.reach(job, "completed");
});

fact("adds that are not awaited keep their order, and close waits for them", async (lab) => {
  const numbers = Array.from({ length: 30 }, (_, number) => number);
  const queue = lab.openQueue();
  await queue.waitUntilReady();
  await queue.add("a", -1);

  const added = Promise.all(numbers.map((number) => queue.add("a", number)));
  await queue.close();
  const stored = (await lab.queue.getWaiting()).map((job) => job.data);

  await added;
  assert.deepEqual(stored, [-1, ...numbers]);
});

fact("a result with half of a surrogate pair is kept", async (lab) => {
  lab.work(async () => "\ud83d");
  const job = await lab.reach(await lab.queue.add("a", {}), "completed");
  assert.equal(job.returnvalue, "\ud83d");
});

fact("a worker takes jobs again at once after a pause that has not waited", async (lab) => {
  const gate = createGate();
  const worker = lab.work((job) => (job.name === "long" ? gate : echo(job)), { concurrency: 2 });
  await lab.reach(await lab.queue.add("long", {}), "active");

  await worker.pause(true);
  worker.resume();
  await lab.reach(await lab.queue.add("short", {}), "completed").finally(gate.open);
});

fact("maxStartedAttempts also fails a job that keeps delaying itself", async (lab) => {
  async function delay(job, token) {
    await job.moveToDelayed(Date.now(), token);
    throw new lab.library.DelayedError();
  }
  lab.work(delay, { maxStartedAttempts: 1 });

  const job = await lab.reach(await lab.queue.add("a", {}), "failed");
  assert.match(job.failedReason, /started more than allowable limit/);
});

fact("a job that was moved to delayed runs again, whatever its processor throws", async (lab) => {
  const worker = lab.work(async (job) => {
    if (job.attemptsStarted === 1) {
      await job.moveToDelayed(Date.now(), job.token);
      await fail();
    }
  });
  worker.on("error", () => {});

  await lab.reach(await lab.queue.add("a", {}, { attempts: "1" }), "completed");
});

fact("a pattern is next due when cron-parser says", async (lab) => {
  const { CronExpressionParser } = await import("cron-parser");

  for (const pattern of ["0 3 * * *", "30 0 12 L * *", "0 0 13 * 5", "0 9 * * 1#2", "@weekly"]) {
    for (const tz of ["Asia/Kolkata", undefined]) {
      await lab.queue.upsertJobScheduler("report", { pattern, tz });

      const { next } = await lab.queue.getJobScheduler("report");
      assert.equal(next, CronExpressionParser.parse(pattern, { tz }).next().getTime(), pattern);
    }
  }
});

fact("obliterate leaves no job and no scheduler", async (lab) => {
  const worker = lab.work((job) => (job.name === "bad" ? fail() : echo(job)));
  await lab.queue.addBulk([{ name: "good" }, { name: "bad" }]);
  await lab.settle();
  await worker.close();

  await lab.queue.addBulk([{ name: "a" }, { name: "b", opts: { delay: HOUR } }]);
  await lab.queue.upsertJobScheduler("report", { pattern: "0 3 * * *" });
  await lab.queue.obliterate();

  assert.equal(await lab.queue.getJobCountByTypes(), 0);
  assert.deepEqual([await lab.queue.getJobSchedulers(), await lab.queue.isPaused()], [[], false]);
});

fact("a prefix sets queues with the same name apart", async (lab) => {
  await lab.openQueue({ prefix: "{staging}" }).add("a", {});
  assert.equal(await lab.queue.count(), 0);
  assert.equal(await lab.openQueue({ prefix: "{staging}" }).count(), 1);
});
