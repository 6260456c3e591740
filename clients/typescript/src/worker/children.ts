// The programs that handlers start. They end with a stopped attempt or a dead worker, and a closed or stalled log does not harm them.
//
// Node.js cannot adopt orphans. So each program gets a mark in its environment, by which its descendants are found later.

import { type ChildProcess, execFileSync, spawn, type StdioOptions } from "node:child_process";
import { closeSync, constants, fstatSync, mkdtempSync, openSync, rmSync } from "node:fs";
import { constants as system, tmpdir } from "node:os";
import { join } from "node:path";
import { isatty } from "node:tty";
import { findProcesses, ignoringErrors, killAll, markOf, signalAll } from "./processes.js";
import { scopes } from "./scope.js";
import { warn } from "./threads.js";

/** Pause before a supervisor that was killed, or could not start, is replaced. */
const RESTART_MS = 1000;

/** The method that `spawn`, `exec` and `fork` call after they have announced the child. Node.js does not document it. */
type Unstarted = ChildProcess & { spawn(options: { envPairs?: string[]; stdio?: unknown }): unknown };

/** The worker's side of supervisor.ts. It holds both ends of the pipes, so programs outlast a restart of that process. */
class Supervisor {
  #process: ChildProcess | undefined;
  readonly #watched = new Map<string, number[]>();
  /** The pipes that replace stdout and stderr. If both go to the same log, they share a pipe, which keeps the order of lines. */
  readonly #relays = (fstatSync(1).ino === fstatSync(2).ino ? [[1, 2]] : [[1], [2]])
    .filter((logs) => !logs.some(isatty))
    .flatMap((logs) => {
      try {
        return { logs, ...openPipe() };
      } catch (error) {
        warn(`the handlers' programs write directly to descriptor ${logs[0]}, so a closed or stalled log can harm them: ${error}`);
        return [];
      }
    });

  constructor() {
    this.#start();
  }

  #start(): void {
    const stdio: StdioOptions = ["pipe", "ignore", "ignore", ...this.#relays.flatMap(({ exit, logs }) => [exit, logs[0]])];
    const options = { stdio, env: { ...process.env, NODE_OPTIONS: "" }, detached: true };
    this.#process = ignoringErrors(() => spawn(process.execPath, [join(__dirname, "supervisor.js"), `${this.#relays.length}`], options));
    if (!this.#process) return this.#handleEnd(null);
    this.#process.on("error", () => {}).on("close", (code) => this.#handleEnd(code));
    this.#process.stdin?.on("error", () => {});
    this.#process.unref();
    for (const [mark, pids] of this.#watched) this.watch(mark, pids);
  }

  /** `code` is absent after a signal, and a negative `errno` after a failed start. */
  #handleEnd(code: number | null): void {
    if (code === null || code === -system.errno.EMFILE || code === -system.errno.EAGAIN) {
      return void setTimeout(() => this.#start(), RESTART_MS).unref();
    }
    warn(`the supervisor of the handlers' programs cannot run (code ${code}), so they can outlive this worker`);
    for (const { exit, entry } of this.#relays.splice(0)) [exit, entry].forEach(closeSync);
  }

  /** Calls `start` with the option `stdio`, in which pipes to the supervisor replace the worker's log. */
  withRelays<T>(stdio: unknown, start: (stdio: unknown) => T): T {
    const opened: number[] = [];
    const redirect = (target: any, index: number) => {
      const relay = this.#relays.find(({ logs }) => logs.includes(target === "inherit" ? index : (target?.fd ?? target)));
      // Opened anew, because a program that makes its output non-blocking would also change all copies of the descriptor.
      const own = relay && ignoringErrors(() => openSync(`/proc/self/fd/${relay.entry}`, "w"));
      if (own) opened.push(own);
      return own ?? target;
    };
    const targets = stdio === "inherit" ? [0, 1, 2] : stdio;
    try {
      return start(Array.isArray(targets) ? targets.map(redirect) : stdio);
    } finally {
      opened.forEach(closeSync);
    }
  }

  /** Sets the processes of an attempt that must not outlive the worker. Without `pids`, it forgets the attempt. */
  watch(mark: string, pids?: number[]): void {
    if (pids) this.#watched.set(mark, pids);
    else this.#watched.delete(mark);
    this.#process?.stdin?.write(`${JSON.stringify({ mark, pids })}\n`);
  }
}

/** The supervisor starts when a handler first starts a program, so workers that start none do not pay for it. */
let supervisor: Supervisor | undefined;

/** Creates a real pipe. The pipes of Node.js are sockets, and a script cannot open /dev/stderr if that is a socket. */
function openPipe(): { exit: number; entry: number } {
  const folder = mkdtempSync(join(tmpdir(), "sched-"));
  const path = join(folder, "log");
  try {
    execFileSync("mkfifo", [path], { stdio: "ignore" });
    return { exit: openSync(path, constants.O_RDONLY | constants.O_NONBLOCK), entry: openSync(path, "w") };
  } finally {
    rmSync(folder, { recursive: true });
  }
}

/** The processes of one attempt. */
export class Children {
  readonly #mark: string;
  readonly #pids = new Set<number>();
  /** Processes that have got SIGTERM. Their parents may be gone by the time of SIGKILL. */
  #terminated: number[] = [];
  #isReleased = false;

  constructor(attempt: string) {
    this.#mark = markOf(attempt);
  }

  /** Tracks a child process that is about to start: marks its environment, and relays its output. */
  adopt(child: ChildProcess): void {
    const start = (child as Unstarted).spawn.bind(child);
    (child as Unstarted).spawn = (options) => {
      options.envPairs?.push(this.#mark);
      if (process.platform === "linux") supervisor ??= scopes.run(undefined, () => new Supervisor());
      const result = supervisor ? supervisor.withRelays(options.stdio, (stdio) => start({ ...options, stdio })) : start(options);
      if (child.pid) this.#pids.add(child.pid);
      this.#updateSupervisor();
      return result;
    };
    child.once("exit", () => this.#pids.delete(child.pid!) && this.#updateSupervisor());
  }

  terminate(): void {
    signalAll((this.#terminated = findProcesses([...this.#pids], [this.#mark])), "SIGTERM");
  }

  kill(): void {
    killAll([...this.#pids, ...this.#terminated.splice(0)], [this.#mark]);
  }

  /** Lets the processes outlive the worker, because their handler has returned. */
  release(): void {
    this.#isReleased = true;
    supervisor?.watch(this.#mark);
  }

  #updateSupervisor(): void {
    if (!this.#isReleased) supervisor?.watch(this.#mark, [...this.#pids]);
  }
}
