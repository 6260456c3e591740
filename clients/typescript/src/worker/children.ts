// Manages the child processes that handlers start. It ends them when their attempt is stopped or
// the worker dies. It also relays their output, so that they are not harmed if the worker's log is
// closed or stalled.
//
// Node.js cannot adopt orphaned processes. So each child gets an environment variable as a *mark*.
// The child's descendants inherit the mark, so they can be found later.
//
// The *supervisor* (supervisor.ts) is a helper process that outlives the worker, and then kills the
// marked processes of the attempts that were still running. A *relay* is a pipe through which it
// copies the children's output to the worker's stdout or stderr.

import { type ChildProcess, execFileSync, spawn, type StdioOptions } from "node:child_process";
import { closeSync, constants, fstatSync, mkdtempSync, openSync, rmSync } from "node:fs";
import { constants as osConstants, tmpdir } from "node:os";
import { join } from "node:path";
import { isatty } from "node:tty";
import { findProcesses, ignoringErrors, killAll, markOf, signalAll } from "./processes.js";
import { scopes } from "./scope.js";
import type { ToSupervisor } from "./supervisor.js";
import { warn } from "./threads.js";

/** Delay before replacing a supervisor that was killed or could not start. */
const RESTART_MS = 1000;

const STDIN = 0;
const STDOUT = 1;
const STDERR = 2;

/**
 * A child process that has not started yet. Its `spawn` method is undocumented in Node.js. The
 * functions `spawn`, `exec` and `fork` call that method after they have announced the child on a
 * diagnostics channel.
 */
type Unstarted = ChildProcess & {
  spawn(options: { envPairs?: string[]; stdio?: unknown }): unknown;
};

/** A pipe that takes the output of child programs. The supervisor copies it to the worker's log. */
interface Relay {
  /** The worker's descriptors that the pipe replaces: stdout, stderr, or both. */
  logs: number[];

  readEnd: number;
  writeEnd: number;
}

/**
 * Starts and controls the supervisor process (`supervisor.ts`). The worker keeps both ends of the
 * output pipes open, so that child programs survive a restart of the supervisor.
 */
class Supervisor {
  #process: ChildProcess | undefined;

  /** The process ids of each attempt, by the attempt's mark. */
  readonly #watched = new Map<string, number[]>();

  /** The pipes that replace stdout and stderr. */
  readonly #relays = openRelays();

  constructor() {
    this.#start();
  }

  /** Starts the supervisor process, and tells it about all watched attempts. */
  #start(): void {
    const args = [join(__dirname, "supervisor.js"), String(this.#relays.length)];
    const relayDescriptors = this.#relays.flatMap(({ readEnd, logs }) => [readEnd, logs[0]]);
    const stdio: StdioOptions = ["pipe", "ignore", "ignore", ...relayDescriptors];
    const options = { stdio, env: { ...process.env, NODE_OPTIONS: "" }, detached: true };

    this.#process = ignoringErrors(() => spawn(process.execPath, args, options));
    if (!this.#process) {
      this.#handleEnd(null);
      return;
    }

    // An error event without a listener would end the worker. The listeners can be empty, because
    // "close" also fires if the supervisor could not start or has died.
    this.#process.on("error", () => {});
    this.#process.on("close", (code) => this.#handleEnd(code));
    this.#process.stdin?.on("error", () => {});
    this.#process.unref();

    for (const [mark, pids] of this.#watched) {
      this.watch(mark, pids);
    }
  }

  /**
   * Handles the end of the supervisor process. `code` is `null` if a signal killed the process, and
   * a negative `errno` if the process could not start.
   */
  #handleEnd(code: number | null): void {
    const { EMFILE, EAGAIN } = osConstants.errno;
    const isTemporary = code === null || code === -EMFILE || code === -EAGAIN;
    if (isTemporary) {
      setTimeout(() => this.#start(), RESTART_MS).unref();
      return;
    }

    warn(
      `the supervisor of the handlers' programs cannot run (code ${code}), ` +
        "so they can outlive this worker",
    );
    for (const { readEnd, writeEnd } of this.#relays.splice(0)) {
      closeSync(readEnd);
      closeSync(writeEnd);
    }
  }

  /**
   * Calls `start` with a modified `stdio` option. Entries that point to the worker's stdout or
   * stderr are replaced by pipes to the supervisor.
   */
  withRelays<T>(stdio: unknown, start: (stdio: unknown) => T): T {
    const targets = stdio === "inherit" ? [STDIN, STDOUT, STDERR] : stdio;
    if (!Array.isArray(targets)) {
      return start(stdio);
    }

    const pipes = targets.map((target, index) => this.#openRelayFor(target, index));
    try {
      return start(targets.map((target, index) => pipes[index] ?? target));
    } finally {
      for (const pipe of pipes) {
        if (pipe) {
          closeSync(pipe);
        }
      }
    }
  }

  /** Opens the pipe that replaces an entry of a `stdio` option, if there is such a pipe. */
  #openRelayFor(target: any, index: number): number | undefined {
    const descriptor = target === "inherit" ? index : (target?.fd ?? target);
    const relay = this.#relays.find(({ logs }) => logs.includes(descriptor));
    if (!relay) {
      return undefined;
    }

    // Reopen the pipe instead of sharing its descriptor. Otherwise a program that makes its output
    // non-blocking would also affect the other programs.
    return ignoringErrors(() => openSync(`/proc/self/fd/${relay.writeEnd}`, "w"));
  }

  /**
   * Tells the supervisor which processes of an attempt must not outlive the worker. If `pids` is
   * omitted, the supervisor forgets the attempt.
   */
  watch(mark: string, pids?: number[]): void {
    if (pids) {
      this.#watched.set(mark, pids);
    } else {
      this.#watched.delete(mark);
    }

    const message: ToSupervisor = { mark, pids };
    this.#process?.stdin?.write(`${JSON.stringify(message)}\n`);
  }
}

/**
 * The supervisor of this worker's child programs. It is created only when a handler first starts a
 * program, so a worker without child programs needs no extra process.
 */
let supervisor: Supervisor | undefined;

/**
 * Creates the pipes that replace stdout and stderr, except for a terminal. If both go to the same
 * log, they share one pipe, so that their lines stay in order.
 */
function openRelays(): Relay[] {
  const isSameLog = fstatSync(STDOUT).ino === fstatSync(STDERR).ino;
  const logGroups = isSameLog ? [[STDOUT, STDERR]] : [[STDOUT], [STDERR]];

  const relays: Relay[] = [];
  for (const logs of logGroups) {
    if (logs.some(isatty)) {
      continue;
    }

    try {
      relays.push({ logs, ...openPipe() });
    } catch (error) {
      warn(
        `the handlers' programs write directly to descriptor ${logs[0]}, ` +
          `so a closed or stalled log can harm them: ${error}`,
      );
    }
  }
  return relays;
}

/**
 * Creates a real pipe. The pipes of Node.js are sockets, and a script cannot open /dev/stderr if
 * that is a socket.
 */
function openPipe(): { readEnd: number; writeEnd: number } {
  const folder = mkdtempSync(join(tmpdir(), "sched-"));
  const path = join(folder, "log");

  try {
    execFileSync("mkfifo", [path], { stdio: "ignore" });
    return {
      readEnd: openSync(path, constants.O_RDONLY | constants.O_NONBLOCK),
      writeEnd: openSync(path, "w"),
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
    const unstarted = child as Unstarted;
    const start = unstarted.spawn.bind(child);

    unstarted.spawn = (options) => {
      options.envPairs?.push(this.#mark);

      // Start the supervisor outside of the attempt's scope, which would otherwise adopt it.
      if (process.platform === "linux") {
        supervisor ??= scopes.run(undefined, () => new Supervisor());
      }

      const result = supervisor
        ? supervisor.withRelays(options.stdio, (stdio) => start({ ...options, stdio }))
        : start(options);

      if (child.pid) {
        this.#pids.add(child.pid);
      }
      this.#updateSupervisor();
      return result;
    };

    child.once("exit", () => {
      const wasTracked = this.#pids.delete(child.pid!);
      if (wasTracked) {
        this.#updateSupervisor();
      }
    });
  }

  terminate(): void {
    this.#terminated = findProcesses([...this.#pids], [this.#mark]);
    signalAll(this.#terminated, "SIGTERM");
  }

  kill(): void {
    const roots = [...this.#pids, ...this.#terminated];
    this.#terminated = [];
    killAll(roots, [this.#mark]);
  }

  /**
   * Lets the processes outlive the worker. Called once the handler that started them has returned.
   */
  release(): void {
    this.#isReleased = true;
    supervisor?.watch(this.#mark);
  }

  #updateSupervisor(): void {
    if (!this.#isReleased) {
      supervisor?.watch(this.#mark, [...this.#pids]);
    }
  }
}
