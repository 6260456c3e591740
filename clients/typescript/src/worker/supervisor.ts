// A process beside a worker whose handlers start programs. children.ts starts it.
//
// It kills the programs of running attempts when its input closes, so they do not run beside the next attempt after a `kill -9` of the
// worker. And it passes their output to the worker's log, or drops it. The descriptors from 3 on are pairs of a pipe and its log.

import { fstatSync, writeFile } from "node:fs";
import { Socket } from "node:net";
import { createInterface } from "node:readline";
import { BackgroundWriter } from "./log.js";
import { killAll, signalAll } from "./processes.js";

/** How long to wait for a slow log to accept the remaining output, after the worker and its programs have ended. */
const FLUSH_MS = 10_000;

async function killAfterWorker(): Promise<void> {
  const watched = new Map<string, number[]>();
  try {
    for await (const line of createInterface({ input: process.stdin })) {
      const { mark, pids } = JSON.parse(line);
      if (pids) watched.set(mark, pids);
      else watched.delete(mark);
    }
  } finally {
    killAll([...watched.values()].flat(), [...watched.keys()]);
  }
}

async function relay(pipe: number): Promise<void> {
  const [log, isFile] = [new BackgroundWriter(pipe + 1), fstatSync(pipe + 1).isFile()];
  for await (const chunk of new Socket({ fd: pipe, writable: false })) {
    // A file cannot stall as the reader of a pipe can, so wait for each write and drop nothing.
    if (isFile) await new Promise((resolve) => writeFile(log.descriptor, chunk, resolve));
    else log.write(chunk);
  }
}

// Ignore stop signals: systemd sends them to every process of the service, but the handlers still have their grace period.
for (const signal of ["SIGTERM", "SIGHUP", "SIGINT"]) process.on(signal, () => {});
const relays = Array.from({ length: Number(process.argv[2]) }, (_, index) => relay(3 + 2 * index));
// The process ends itself with SIGKILL, because `process.exit` would wait for a blocked write.
void Promise.allSettled([killAfterWorker(), ...relays]).then(() => setTimeout(signalAll, FLUSH_MS, [process.pid], "SIGKILL").unref());
