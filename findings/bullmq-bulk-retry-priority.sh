#!/usr/bin/env bash
# A job of low priority overtakes an urgent one if it is retried in bulk, but not if it is retried
# alone.
#
# Expected: in BullMQ 6.9.0 (npm), priority 1 comes before priority 100, however a job returns to
# the queue.
# Seen: so it is after job.retry() and job.promote(). After queue.retryJobs() and
# queue.promoteJobs(), the order is reversed.
# Needs micromamba, for Valkey.
#
# Affects: operators who retry or promote BullMQ's jobs in bulk, as after an outage. Urgent jobs
# then wait behind minor ones.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; wait; rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --ignore-scripts --prefix . bullmq@6.9.0 ioredis@5.11.1
micromamba create -qy -p "$folder/valkey" -c conda-forge valkey-server=9.1.0 > /dev/null
valkey/bin/valkey-server --port 0 --unixsocket "$folder/socket" --save '' > log &
timeout 30 sh -c 'until [ -S socket ]; do sleep 0.1; done'

cat > try.mjs <<'END'
import Redis from "ioredis";
import { Queue, Worker } from "bullmq";

const connection = new Redis({ path: "socket", maxRetriesPerRequest: null });
for (const method of ["retry", "retryJobs", "promote", "promoteJobs"]) {
  const queue = new Queue(method, { connection });
  const worker = new Worker(method, null, { connection });
  const take = () => worker.getNextJob("token", { block: false });
  const fails = method.startsWith("retry");
  const job = await queue.add("minor", {}, { priority: 100, delay: fails ? 0 : 3_600_000 });
  if (fails) await (await take()).moveToFailed(new Error("outage"), "token", false);
  await queue.add("urgent", {}, { priority: 1 });
  await (method.endsWith("Jobs") ? queue : job)[method]();
  console.log(`${method}: ${(await take()).name}, ${(await take()).name}`);
}
process.exit();
END

diff <(timeout 60 node try.mjs) - <<'END'
retry: urgent, minor
retryJobs: minor, urgent
promote: urgent, minor
promoteJobs: minor, urgent
END
