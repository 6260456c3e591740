#!/usr/bin/env bash
# A queue whose rate is raised from one job an hour to one a second still stands for the rest of the
# hour.
#
# Expected: in BullMQ 6.9.0 (npm), the next job may start a second after setGlobalRateLimit(1,
# 1000).
# Seen: the counter keeps its old expiry, so even a new worker gets nothing. removeRateLimitKey()
# ends the wait.
# Needs micromamba, for Valkey.
#
# Affects: operators who raise the rate of a throttled BullMQ queue. Its backlog waits until the old
# window has ended.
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
import { setTimeout as sleep } from "node:timers/promises";

const connection = new Redis({ path: "socket", maxRetriesPerRequest: null });
const queue = new Queue("mail", { connection });
const take = async () => (await new Worker("mail", null, { connection }).getNextJob("token", { block: false }))?.name ?? "nothing";
await queue.setGlobalRateLimit(1, 3_600_000);
for (const name of ["first", "second"]) await queue.add(name, {});
console.log("one an hour:", await take());
await queue.setGlobalRateLimit(1, 1000);
await sleep(3000);
console.log("one a second, 3 seconds later:", await take());
console.log("minutes left:", Math.ceil((await queue.getRateLimitTtl()) / 60_000));
await queue.removeRateLimitKey();
console.log("counter removed:", await take());
process.exit();
END

diff <(timeout 60 node try.mjs) - <<'END'
one an hour: first
one a second, 3 seconds later: nothing
minutes left: 60
counter removed: second
END
