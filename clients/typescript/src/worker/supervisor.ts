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

/** The first file descriptor after stdin, stdout and stderr. */
const FIRST_RELAY_DESCRIPTOR = 3;

/** A message from the worker. Each is one line of JSON on stdin. */
export interface ToSupervisor {
  /** The environment entry that marks the programs of an attempt. */
  mark: string;

  /** The attempt's child processes. Without this field, the supervisor forgets the attempt. */
  pids?: number[];
}

/** Reads the worker's messages until stdin closes, and then kills the watched programs. */
async function killAfterWorker(): Promise<void> {
  const pidsByMark = new Map<string, number[]>();

  try {
    for await (const line of createInterface({ input: process.stdin })) {
      const { mark, pids }: ToSupervisor = JSON.parse(line);
      if (pids) {
        pidsByMark.set(mark, pids);
      } else {
        pidsByMark.delete(mark);
      }
    }
  } finally {
    const roots = [...pidsByMark.values()].flat();
    const marks = [...pidsByMark.keys()];
    killAll(roots, marks);
  }
}

/** Copies the pipe of the relay with this index to its log, until the pipe closes. */
async function relay(index: number): Promise<void> {
  const pipe = FIRST_RELAY_DESCRIPTOR + 2 * index;
  const log = new BackgroundWriter(pipe + 1);
  const isFile = fstatSync(log.descriptor).isFile();

  for await (const chunk of new Socket({ fd: pipe, writable: false })) {
    // If the log is a file, wait for each write, so that no output is dropped. Unlike a pipe, a
    // file has no reader that could stall.
    if (isFile) {
      await new Promise((resolve) => writeFile(log.descriptor, chunk, resolve));
    } else {
      log.write(chunk);
    }
  }
}

// Ignore stop signals. systemd sends them to every process of the service, but this supervisor must
// keep running during the job handlers' grace period.
for (const signal of ["SIGTERM", "SIGHUP", "SIGINT"]) {
  process.on(signal, () => {});
}

const relayCount = Number(process.argv[2]);
const relays = Array.from({ length: relayCount }, (_, index) => relay(index));

void Promise.allSettled([killAfterWorker(), ...relays]).then(() => {
  // The process ends itself with SIGKILL, because `process.exit` would wait for a blocked write.
  setTimeout(() => signalAll([process.pid], "SIGKILL"), FLUSH_MS).unref();
});
