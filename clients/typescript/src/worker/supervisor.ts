// The supervisor, a helper process for workers whose handlers start child programs. `children.ts`
// starts it.
//
// When its stdin closes, the supervisor kills the programs of the running attempts. So even after a
// `kill -9` of the worker, these programs do not overlap with the next attempt. The supervisor also
// relays the programs' output to the worker's log, and drops output if the log cannot keep up. File
// descriptors from 3 upwards come in pairs: a pipe to read, and the log to write to.

import { fstatSync, writeFile } from "node:fs";
import { Socket } from "node:net";
import { createInterface } from "node:readline";
import { BackgroundWriter } from "./log.js";
import { killAll, signalAll } from "./processes.js";

/**
 * How long to wait for a slow log to accept the remaining output, after the worker and its programs
 * have ended.
 */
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
    // If the log is a file, wait for each write, so that no output is dropped. Unlike a pipe, a
    // file has no reader that could stall.
    if (isFile) await new Promise((resolve) => writeFile(log.descriptor, chunk, resolve));
    else log.write(chunk);
  }
}

// Ignore stop signals. systemd sends them to every process of the service, but this supervisor must
// keep running during the job handlers' grace period.
for (const signal of ["SIGTERM", "SIGHUP", "SIGINT"]) process.on(signal, () => {});
const relays = Array.from({ length: Number(process.argv[2]) }, (_, index) => relay(3 + 2 * index));
// The process ends itself with SIGKILL, because `process.exit` would wait for a blocked write.
void Promise.allSettled([killAfterWorker(), ...relays]).then(() =>
  setTimeout(signalAll, FLUSH_MS, [process.pid], "SIGKILL").unref(),
);
