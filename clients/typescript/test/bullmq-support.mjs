// A node and a Valkey for the tests of the layer for BullMQ.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after } from "node:test";
import { App } from "sched-client";
import { startNode } from "sched-client/testing";
import { eventually, REPOSITORY } from "./support.mjs";

const VALKEY = join(REPOSITORY, ".tools/conda/valkey/bin/valkey-server");

/**
 * Starts both servers until the tests of the file have ended, and gives this process the token of
 * an application. Returns an operator's `App`, and BullMQ's option `connection`.
 */
export async function startServers() {
  const node = await startNode();
  const folder = mkdtempSync(join(tmpdir(), "sched-valkey-"));
  const socket = join(folder, "socket");
  const flags = ["--port", "0", "--unixsocket", socket, "--save", ""];
  const valkey = spawn(VALKEY, flags, { cwd: folder, stdio: "ignore" });

  after(async () => {
    valkey.kill("SIGKILL");
    await Promise.all([once(valkey, "exit"), node.stop()]);
    rmSync(folder, { recursive: true });
  });
  await eventually(() => existsSync(socket));

  const operator = new App("operator", { endpoints: node.endpoint, token: node.token });
  const { token } = await operator.request("POST", "/tokens", { name: "shop", role: "app" });
  Object.assign(process.env, { SCHED_ENDPOINT: node.endpoint, SCHED_TOKEN: token });

  return { operator, connection: { path: socket } };
}

let queueCount = 0;

/** A new queue with the classes of `library`. What it opens is closed when the test ends. */
export class Lab {
  name = `queue${++queueCount}`;
  #opened = [];

  constructor(t, library, connection) {
    this.library = library;
    this.connection = connection;
    this.queue = this.openQueue();

    t.after(async () => {
      for (const opened of this.#opened.reverse()) {
        await opened.close();
      }
    });
  }

  #keep(opened) {
    this.#opened.push(opened);
    return opened;
  }

  openQueue(options) {
    const { library, name, connection } = this;
    return this.#keep(new library.Queue(name, { connection, ...options }));
  }

  work(processor, options) {
    const { library, name, connection } = this;
    return this.#keep(new library.Worker(name, processor, { connection, ...options }));
  }

  async listen() {
    const { library, name, connection } = this;
    const events = this.#keep(new library.QueueEvents(name, { connection }));
    await events.waitUntilReady();
    return events;
  }

  /** Waits until a job has a state, and returns the job as it is then. */
  async reach({ id }, state) {
    await eventually(async () => (await this.queue.getJobState(id)) === state);
    return this.queue.getJob(id);
  }

  /** Waits until no job waits or runs. */
  async settle() {
    const types = ["waiting", "prioritized", "delayed", "active"];
    await eventually(async () => (await this.queue.getJobCountByTypes(...types)) === 0);
  }
}

/** Returns a list to which the arguments of each such event are added, as `pick` returns them. */
export function record(emitter, event, pick = (first) => first) {
  const seen = [];
  emitter.on(event, (...args) => seen.push(pick(...args)));
  return seen;
}

/** Returns a promise with the method `open`, which resolves it. */
export function createGate() {
  let open;
  const opened = new Promise((resolve) => (open = resolve));
  return Object.assign(opened, { open });
}
