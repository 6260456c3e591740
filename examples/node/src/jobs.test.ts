// These tests need no cluster.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtemp, readdir, rm } from "node:fs/promises";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { afterEach, beforeEach, test, type TestContext } from "node:test";
import { Snooze } from "sched-client";
import { fakeQueue, runJob } from "sched-client/testing";
import { app, deleteOldReceipts, deliver, settings } from "./jobs.js";
import { server } from "./server.js";

const event = { type: "paid", order: 42, at: "2031-05-01T09:00:00Z" } as const;

beforeEach(async () => {
  settings.receipts = await mkdtemp(join(tmpdir(), "receipts-"));
});
afterEach(() => rm(settings.receipts, { recursive: true }));

/** Makes the subscriber respond with these statuses, one for each request. */
function answerWith(t: TestContext, ...statuses: number[]): void {
  t.mock.method(globalThis, "fetch", async () => new Response(null, { status: statuses.shift() }));
}

test("the server enqueues a valid event, and names the mistake in another", async (t) => {
  const queue = fakeQueue(app);
  t.after(queue.restore);

  server.listen(0, "127.0.0.1");
  await once(server, "listening");
  t.after(() => server.close());

  const { port } = server.address() as AddressInfo;
  const url = `http://127.0.0.1:${port}/events`;
  async function post(body: object): Promise<string> {
    const response = await fetch(url, { method: "POST", body: JSON.stringify(body) });
    return response.text();
  }

  await post(event);
  assert.match(await post({ ...event, order: "many" }), /args\.order/);
  assert.deepEqual(queue.enqueued(deliver), [{ args: event }]);
});

test("a delivery is tried again, unless the subscriber is gone or busy", async (t) => {
  t.after(fakeQueue(app).restore);
  answerWith(t, 500, 503, 204, 410, 429);

  const retriedCall = await deliver.enqueue(event);
  assert.deepEqual(await retriedCall.result(), { status: 204 });

  const refusedCall = await deliver.enqueue(event);
  await assert.rejects(refusedCall.result(), /the subscription has ended/);

  await assert.rejects(runJob(deliver, event), Snooze);
});

test("receipts stay for 30 days", async (t) => {
  answerWith(t, 204);
  await runJob(deliver, event);

  async function countAfter(days: number): Promise<number> {
    const scheduledAt = new Date(Date.now() + days * 86_400_000);
    await runJob(deleteOldReceipts, undefined, { scheduledAt });

    const receipts = await readdir(settings.receipts);
    return receipts.length;
  }

  assert.deepEqual([await countAfter(29), await countAfter(31)], [1, 0]);
});
