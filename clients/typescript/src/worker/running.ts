// Manages an attempt whose handler has started. This code runs in the application's thread.
// It sends output and progress to the *session* (`session.ts`), which talks to the cluster from
// another thread.
//
// JavaScript cannot kill a handler, so an attempt is stopped in stages:
//
// 1. Its child processes get SIGTERM, and the handler's abort signal fires.
// 2. After `KILL_DELAY_MS`, the child processes are killed.
// 3. If the handler's promise has become garbage by then, it can never settle, and `run` stops
//    waiting for it.
//
// An *exclusive* attempt is one that must never overlap another attempt of its run.

import type { ChildProcess } from "node:child_process";
import { realpathSync } from "node:fs";
import { basename, join } from "node:path";
import { inspect } from "node:util";
import { type Assignment, isExclusive } from "../api.js";
import { AttemptContext } from "../context.js";
import { now } from "../duration.js";
import { GiveUp, Retry, Snooze, Stopped } from "../errors.js";
import type { AnyJob } from "../job.js";
import { Interrupted, type StepHost } from "../steps.js";
import { describeFailure, shorten, UnfitArguments } from "../values.js";
import { Children } from "./children.js";
import { isGarbage } from "./garbage.js";
import { TAIL_BYTES_MAX } from "./output.js";
import { ignoringErrors } from "./processes.js";
import { type Scope, scopes } from "./scope.js";
import type { Ending, ToSession } from "./threads.js";

/**
 * Minimum interval between two identical progress reports, so that a tight loop does not flood the
 * session.
 */
const SAME_PROGRESS_MS = 50;

/**
 * Time between SIGTERM and SIGKILL for the processes of a stopped handler. It is short enough that
 * the processes are killed before even the shortest lease expires.
 */
const KILL_DELAY_MS = 1500;

/** A line of a stack trace, with the function if it has a name, the file and the line number. */
const FRAME = /^ +at (?:async )?(?:(.+?) \()?(.+):(\d+):\d+\)?$/gm;

const LIBRARY_FOLDER = join(__dirname, "../");

/** An attempt whose handler has started, with its context, its child processes and its outcome. */
export class RunningAttempt implements Scope {
  readonly context: AttemptContext;

  /** The report of how the attempt has ended. It says "finished" until `run` learns otherwise. */
  readonly ending: Ending;

  /** Whether `ending` was sent to the session. After that, no event can change the outcome. */
  isReported = false;

  #children: Children | undefined;

  /** The original working directory, saved if the handler changes directory. */
  #folder: string | undefined;

  #isStopped = false;

  /** The promise that the handler returned. This field is cleared when the attempt is stopped. */
  #handler: Promise<string | undefined> | undefined;

  /** Makes `run` go on without the handler's result. */
  #stopWaiting: (() => void) | undefined;

  #lastProgress: { progress: number; text: string | undefined; at: number } | undefined;

  constructor(
    readonly ticket: number,
    readonly hasNeighbours: boolean,
    assignment: Assignment,
    private readonly send: (message: ToSession) => void,
    host: StepHost,
  ) {
    const progress = (percent: number, text?: string) => this.#reportProgress(percent, text);
    this.context = new AttemptContext(assignment, progress, host);
    this.ending = { attempt: assignment.attempt, outcome: "finished", started_at_ms: Date.now() };
  }

  /**
   * Runs the handler, and fills in `ending`. The caller must make this attempt the current scope,
   * with `scopes.run`.
   */
  async run(
    job: AnyJob | undefined,
    execute: (context: AttemptContext) => Promise<string | undefined>,
  ): Promise<void> {
    try {
      this.#handler = execute(this.context);
      this.ending.result = await new Promise<string | undefined>((resolve, reject) => {
        this.#stopWaiting = reject;
        this.#handler?.then(resolve, reject);
      });
    } catch (error) {
      Object.assign(this.ending, describeError(error, this.context.label));
      this.ending.result = this.context.resultForNextTry;

      if (this.ending.outcome === "failed" && !this.#isStopped) {
        this.ending.retry = job ? job.mayRetry(error) : !(error instanceof GiveUp);
        this.#printFailure(Retry.causeOf(error));
      }
    }

    if (this.#isStopped) {
      this.ending.isDisturbed = this.context.hasReadSignal || this.#children !== undefined;
    }

    this.#cleanUp();
    this.ending.ended_at_ms = Date.now();
  }

  /** Kills or releases the handler's child processes, and restores the working folder. */
  #cleanUp(): void {
    // Kill the child processes only if the attempt was stopped, or if an exclusive attempt failed.
    // After an ordinary failure they keep running, because a child may be a helper that all jobs
    // share.
    const hasFailed = this.ending.outcome === "failed";
    if (this.#isStopped || (hasFailed && isExclusive(this.context.assignment))) {
      this.killProcesses();
    }
    this.#children?.release();

    if (this.#folder) {
      ignoringErrors(() => process.chdir(this.#folder!));
    }
  }

  /** Asks the handler and its processes to stop. Only the first request has an effect. */
  stop(reason: string): void {
    if (this.#isStopped) {
      return;
    }
    this.#isStopped = true;

    // Terminate the child processes before the abort signal fires. The signal can end a shell, and
    // the shell's children would then be harder to find.
    this.#children?.terminate();

    // Keep only a weak reference, so that a promise that can never settle becomes garbage.
    const handler = this.#handler && new WeakRef(this.#handler);
    this.#handler = undefined;
    setTimeout(() => this.#enforceStop(handler), KILL_DELAY_MS).unref();

    // Abort within this attempt's scope, so that an error thrown by a listener of the signal is
    // attributed to this attempt.
    scopes.run(this, () => this.context.abort(new Stopped(reason)));
  }

  /**
   * Kills the attempt's processes. Also stops waiting for the handler if its promise was
   * garbage-collected, because that promise can never settle.
   */
  #enforceStop(handler: WeakRef<object> | undefined): void {
    this.killProcesses();
    if (!this.isReported && handler && isGarbage(handler)) {
      this.#stopWaiting?.();
    }
  }

  killProcesses(): void {
    this.#children?.kill();
  }

  adopt(child: ChildProcess): void {
    this.#children ??= new Children(this.ending.attempt);
    this.#children.adopt(child);

    // A callback can start a program after the handler has returned.
    if (this.ending.ended_at_ms) {
      this.#children.release();
    }
  }

  prepareFolderChange(target: string): void {
    // Avoid `process.cwd`: graceful-fs would cache its result, and still return it after the folder
    // has changed.
    const folder = ignoringErrors(() => realpathSync.native("."));
    if (target === folder) {
      return;
    }

    if (this.hasNeighbours || this.ending.ended_at_ms) {
      throw new Error(
        "process.chdir would also move other jobs; " +
          "use absolute paths and the option `cwd`, or a worker with one slot",
      );
    }
    this.#folder ??= folder;
  }

  write(text: string): void {
    if (this.isReported) {
      return;
    }

    this.send({
      kind: "output",
      attempt: this.ending.attempt,
      text: text.slice(-TAIL_BYTES_MAX),
      bytes: Buffer.byteLength(text),
    });
  }

  /** Fails the attempt with an uncaught error. If the attempt is reported, only logs the error. */
  contain(error: unknown): void {
    if (this.isReported) {
      console.error(
        "sched: uncaught error in what run %s has left behind:",
        this.context.run,
        formatError(error),
      );
      return;
    }
    if (this.#isStopped) {
      return;
    }

    this.#printFailure(error);

    // The report has no error type, because the hooks around the attempt have not seen the error.
    const reason = `uncaught ${describeError(error).reason}`;
    this.send({ kind: "failed", attempt: this.ending.attempt, reason });
    this.stop(reason);
  }

  #printFailure(error: unknown): void {
    const { tryNumber, run } = this.context;
    console.error("sched: try %d of run %s has failed:", tryNumber, run, formatError(error));
  }

  #reportProgress(percent: number, text: string | undefined): void {
    const wholePercent = Math.round(percent) || 0;
    const progress = Math.min(Math.max(wholePercent, 0), 100);

    const previous = this.#lastProgress;
    const isUnchanged = previous?.progress === progress && previous.text === text;
    if (isUnchanged && now() < previous.at + SAME_PROGRESS_MS) {
      return;
    }
    this.#lastProgress = { progress, text, at: now() };

    const message = text === undefined ? undefined : shorten(String(text));
    this.send({ kind: "progress", attempt: this.ending.attempt, progress, message });
  }
}

/**
 * Formats an error, and omits the stack frames of this library and of Node.js. An alert quotes only
 * a few lines of output, and these frames would crowd out the useful lines.
 */
export function formatError(error: unknown): string {
  const lines = inspect(error).split("\n");
  return lines.filter((line) => !isForeignFrame(line)).join("\n");
}

/** Whether a line is a stack frame of this library or of Node.js. */
function isForeignFrame(line: string): boolean {
  // A frame that ends with a brace stays, because the brace opens the error's properties.
  const isFrame = /^\s+at .*[^{]$/.test(line);
  if (!isFrame) {
    return false;
  }
  return line.includes(LIBRARY_FOLDER) || /[ (]node:|at (new|async) Promise\b/.test(line);
}

/** Returns how an attempt ends whose handler has thrown `error`. */
function describeError(error: unknown, label?: string): Omit<Ending, "attempt"> {
  if (error instanceof Interrupted) {
    return { outcome: "stopped", reason: shorten(error.message) };
  }
  if (error instanceof Snooze) {
    return { outcome: "snoozed", delay: `${error.delayMs}ms`, reason: shorten(error.message) };
  }
  if (error instanceof UnfitArguments) {
    return { outcome: "unfit", reason: shorten(String(error)) };
  }

  const delay = error instanceof Retry ? `${error.delayMs}ms` : undefined;
  const cause = Retry.causeOf(error);
  const place = cause instanceof Error ? findPlace(cause) : undefined;
  const labelledPlace = label ? shorten([label, place].filter(Boolean).join(", ")) : place;
  return { outcome: "failed", delay, ...describeFailure(cause, labelledPlace) };
}

/** Returns the innermost place of an error in the application's own code. */
function findPlace(error: Error): string | undefined {
  for (const [, name = "<anonymous>", file = "", line] of String(error.stack).matchAll(FRAME)) {
    if (!file.includes(LIBRARY_FOLDER) && !/^node:|\bnode_modules\b/.test(file)) {
      return shorten(`${name} (${basename(file)}:${line})`);
    }
  }
  return undefined;
}
