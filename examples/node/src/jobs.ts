import { mkdir, readdir, rm, stat, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { App, GiveUp, Snooze } from "sched-client";
import { z } from "zod";

const RECEIPT_AGE_MS_MAX = 30 * 86_400_000;

export const settings = {
  subscriberUrl: process.env.SUBSCRIBER_URL ?? "http://127.0.0.1:9000",
  receipts: process.env.RECEIPTS ?? "receipts",
};

export const app = new App("webhooks");

const OrderEvent = z.object({
  type: z.enum(["paid", "shipped"]),
  order: z.int(),
  at: z.coerce.date<Date | string>(),
});

export const deliver = app.job(
  "deliver",
  { args: OrderEvent, tries: 10, retryDelay: "1s", timeLimit: "30s", rate: "20/s" },
  async (event, { key, run, signal }) => {
    console.log(`order ${event.order} was ${event.type} on ${event.at.toDateString()}`);

    // A job can run twice. The key lets the subscriber notice that.
    const headers = { "content-type": "application/json", "idempotency-key": key };
    const { ok, status, body } = await fetch(settings.subscriberUrl, {
      method: "POST",
      headers,
      body: JSON.stringify(event),
      signal,
    });
    await body?.cancel();

    if (status === 410) {
      throw new GiveUp("the subscription has ended");
    }
    if (status === 429) {
      throw new Snooze("1m", "the subscriber is busy");
    }
    if (!ok) {
      throw new Error(`the subscriber has answered with ${status}`);
    }

    const receipt = JSON.stringify({ ...event, status });
    await mkdir(settings.receipts, { recursive: true });
    await writeFile(join(settings.receipts, `${run}.json`), receipt);

    return { status };
  },
);

export const deleteOldReceipts = app.job(
  "delete_old_receipts",
  { cron: "0 3 * * *", tz: "Europe/Berlin" },
  async (_, context) => {
    await mkdir(settings.receipts, { recursive: true });
    const names = await readdir(settings.receipts);

    for (const [index, name] of names.entries()) {
      context.signal.throwIfAborted();
      context.progress((100 * index) / names.length);

      const path = join(settings.receipts, name);
      const { mtimeMs } = await stat(path);
      const ageMs = context.scheduledAt.getTime() - mtimeMs;
      if (ageMs > RECEIPT_AGE_MS_MAX) {
        await rm(path);
      }
    }
  },
);
