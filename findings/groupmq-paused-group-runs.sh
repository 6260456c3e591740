#!/usr/bin/env bash
# A paused queue works through the whole backlog of a customer, and even starts a job that is due in
# an hour.
#
# Expected: in groupmq 1.1.0 (npm), no job starts once pause() has returned, and none before its
# delay is over.
# Seen: only other groups stop. The worker goes on with the group of the job that it has just
# finished.
# Needs micromamba, for Valkey.
#
# Affects: operators who pause a GroupMQ queue, and people who delay its jobs. Jobs start during the
# pause, and before they are due.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2> /dev/null || true; wait; rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --ignore-scripts --prefix . groupmq@1.1.0 ioredis@5.11.1
micromamba create -qy -p "$folder/valkey" -c conda-forge valkey-server=9.1.0 > /dev/null
valkey/bin/valkey-server --port 0 --unixsocket "$folder/socket" --save '' > log &
timeout 30 sh -c 'until [ -S socket ]; do sleep 0.1; done'

cat > try.mjs <<'END'
import Redis from "ioredis";
import { Queue, Worker } from "groupmq";
import { setTimeout as sleep } from "node:timers/promises";

const queue = new Queue({ redis: new Redis({ path: "socket", maxRetriesPerRequest: null }), namespace: "mail" });
for (const data of [1, 2, 3]) await queue.add({ groupId: "ann", data });
await queue.add({ groupId: "ann", data: "in an hour", delay: 3_600_000 });
await queue.add({ groupId: "bob", data: 1 });
let done = false;
async function handler({ groupId, data }) {
  console.log(`${groupId} ${data}, paused: ${await queue.isPaused()}`);
  if (groupId === "bob") done = true;
  else if (data === 1) await queue.pause();
}
new Worker({ queue, handler }).run();
await sleep(5000);
console.log("resume");
await queue.resume();
while (!done) await sleep(100);
process.exit();
END

diff <(timeout 60 node try.mjs) - <<'END'
ann 1, paused: false
ann 2, paused: true
ann 3, paused: true
ann in an hour, paused: true
resume
bob 1, paused: false
END
