// Manages the child processes that handlers start. It ends them when their attempt is stopped or
// the worker dies. It also relays their output, so that they are not harmed if the worker's log is
// closed or stalled.
//
// Node.js cannot adopt orphaned processes. So each child gets an environment variable as a marker.
// The child's descendants inherit the marker, so they can be found later.

import { type ChildProcess, execFileSync, spawn, type StdioOptions } from "node:child_process";
import { closeSync, constants, fstatSync, mkdtempSync, openSync, rmSync } from "node:fs";
import { constants as system, tmpdir } from "node:os";
import { join } from "node:path";
import { isatty } from "node:tty";
import { findProcesses, ignoringErrors, killAll, markOf, signalAll } from "./processes.js";
import { scopes } from "./scope.js";
import { warn } from "./threads.js";

/** Delay before replacing a supervisor that was killed or could not start. */
const RESTART_MS = 1000;

/**
 * A child process that has not started yet. Its `spawn` method is undocumented in Node.js. The
 * functions `spawn`, `exec` and `fork` call that method after they have announced the child on a
 * diagnostics channel.
 */
type Unstarted = ChildProcess & {
  spawn(options: { envPairs?: string[]; stdio?: unknown }): unknown;
};

/**
 * Starts and controls the supervisor process (`supervisor.ts`). The worker keeps both ends of the
 * output pipes open, so that child programs survive a restart of the supervisor.
 */
class Supervisor {
  #process: ChildProcess | undefined;
  readonly #watched = new Map<string, number[]>();
  /**
   * The pipes that replace stdout and stderr. If stdout and stderr go to the same log, they share
   * one pipe, so that their lines stay in order.
   */
  readonly #relays = (fstatSync(1).ino === fstatSync(2).ino ? [[1, 2]] : [[1], [2]])
    .filter((logs) => !logs.some(isatty))
    .flatMap((logs) => {
      try {
        return { logs, ...openPipe() };
      } catch (error) {
        warn(
          `the handlers' programs write directly to descriptor ${logs[0]}, so a closed or stalled log can harm them: ${error}`,
        );
        return [];
      }
    });

  constructor() {
    this.#start();
  }

  #start(): void {
    const stdio: StdioOptions = [
      "pipe",
      "ignore",
      "ignore",
      ...this.#relays.flatMap(({ exit, logs }) => [exit, logs[0]]),
    ];
    const options = { stdio, env: { ...process.env, NODE_OPTIONS: "" }, detached: true };
    this.#process = ignoringErrors(() =>
      spawn(
        process.execPath,
        [join(__dirname, "supervisor.js"), `${this.#relays.length}`],
        options,
      ),
    );
    if (!this.#process) return this.#handleEnd(null);
    this.#process.on("error", () => {}).on("close", (code) => this.#handleEnd(code));
    this.#process.stdin?.on("error", () => {});
    this.#process.unref();
    for (const [mark, pids] of this.#watched) this.watch(mark, pids);
  }

  /**
   * Handles the end of the supervisor process. `code` is `null` if a signal killed the process, and
   * a negative `errno` if the process could not start.
   */
  #handleEnd(code: number | null): void {
    if (code === null || code === -system.errno.EMFILE || code === -system.errno.EAGAIN) {
      return void setTimeout(() => this.#start(), RESTART_MS).unref();
    }
    warn(
      `the supervisor of the handlers' programs cannot run (code ${code}), so they can outlive this worker`,
    );
    for (const { exit, entry } of this.#relays.splice(0)) [exit, entry].forEach(closeSync);
  }

  /**
   * Calls `start` with a modified `stdio` option. Entries that point to the worker's stdout or
   * stderr are replaced by pipes to the supervisor.
   */
  withRelays<T>(stdio: unknown, start: (stdio: unknown) => T): T {
    const opened: number[] = [];
    const redirect = (target: any, index: number) => {
      const relay = this.#relays.find(({ logs }) =>
        logs.includes(target === "inherit" ? index : (target?.fd ?? target)),
      );
      // Reopen the pipe instead of sharing its descriptor. Otherwise a program that makes its
      // output non-blocking would also affect the other programs.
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

  /**
   * Tells the supervisor which processes of an attempt must not outlive the worker. If `pids` is
   * omitted, the supervisor forgets the attempt.
   */
  watch(mark: string, pids?: number[]): void {
    if (pids) this.#watched.set(mark, pids);
    else this.#watched.delete(mark);
    this.#process?.stdin?.write(`${JSON.stringify({ mark, pids })}\n`);
  }
}

/**
 * The supervisor of this worker's child programs. It is created only when a handler first starts a
 * program, so a worker without child programs needs no extra process.
 */
let supervisor: Supervisor | undefined;

/**
 * Creates a real pipe. The pipes of Node.js are sockets, and a script cannot open /dev/stderr if
 * that is a socket.
 */
function openPipe(): { exit: number; entry: number } {
  const folder = mkdtempSync(join(tmpdir(), "sched-"));
  const path = join(folder, "log");
  try {
    execFileSync("mkfifo", [path], { stdio: "ignore" });
    return {
      exit: openSync(path, constants.O_RDONLY | constants.O_NONBLOCK),
      entry: openSync(path, "w"),
    };
  } finally {
    rmSync(folder, { recursive: true });
  }
}

/** The processes of one attempt. */
export class Children {
  readonly #mark: string;
  readonly #pids = new Set<number>();
  /**
   * Processes that were sent SIGTERM. They are remembered for the later SIGKILL, because processes
   * are found through their parents, and the parents may have exited by then.
   */
  #terminated: number[] = [];
  #isReleased = false;

  constructor(attempt: string) {
    this.#mark = markOf(attempt);
  }

  /**
   * Tracks a child process that is about to start: marks its environment, and relays its output.
   */
  adopt(child: ChildProcess): void {
    const start = (child as Unstarted).spawn.bind(child);
    (child as Unstarted).spawn = (options) => {
      options.envPairs?.push(this.#mark);
      if (process.platform === "linux")
        supervisor ??= scopes.run(undefined, () => new Supervisor());
      const result = supervisor
        ? supervisor.withRelays(options.stdio, (stdio) => start({ ...options, stdio }))
        : start(options);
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

  /**
   * Lets the processes outlive the worker. Called once the handler that started them has returned.
   */
  release(): void {
    this.#isReleased = true;
    supervisor?.watch(this.#mark);
  }

  #updateSupervisor(): void {
    if (!this.#isReleased) supervisor?.watch(this.#mark, [...this.#pids]);
  }
}
