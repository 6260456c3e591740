// Manages an attempt whose handler has started. This code runs in the application's thread.

import type { ChildProcess } from "node:child_process";
import { realpathSync } from "node:fs";
import { basename, join } from "node:path";
import { inspect } from "node:util";
import { type Assignment, isExclusive } from "../api.js";
import { AttemptContext } from "../context.js";
import { now } from "../duration.js";
import { Retry, Snooze, Stopped } from "../errors.js";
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

export class RunningAttempt implements Scope {
  readonly context: AttemptContext;
  readonly ending: Ending;
  /** Whether `ending` was sent to the session. After that, no event can change the outcome. */
  isReported = false;
  #children: Children | undefined;
  /** The original working directory, saved if the handler changes directory. */
  #folder: string | undefined;
  #isStopped = false;
  /** The promise that the handler returned. This field is cleared when the attempt is stopped. */
  #handler: Promise<string | undefined> | undefined;
  #stopWaiting: (() => void) | undefined;
  #lastProgress: { progress: number; text: string | undefined; at: number } | undefined;

  constructor(
    readonly ticket: number,
    readonly hasNeighbours: boolean,
    assignment: Assignment,
    private readonly send: (message: ToSession) => void,
    host: StepHost,
  ) {
    this.context = new AttemptContext(
      assignment,
      (percent, text) => this.#reportProgress(percent, text),
      host,
    );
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
      Object.assign(this.ending, describeError(error));
      if (this.ending.outcome === "failed" && !this.#isStopped) {
        this.ending.retry = job?.mayRetry(error);
        this.#printFailure(Retry.causeOf(error));
      }
    }
    if (this.#isStopped)
      this.ending.isDisturbed = this.context.hasReadSignal || this.#children !== undefined;
    // Kill the child processes only if the attempt was stopped, or if an exclusive attempt failed.
    // After an ordinary failure they keep running, because a child may be a helper that all jobs
    // share.
    if (
      this.#isStopped ||
      (isExclusive(this.context.assignment) && this.ending.outcome === "failed")
    )
      this.killProcesses();
    this.#children?.release();
    if (this.#folder) ignoringErrors(() => process.chdir(this.#folder!));
    this.ending.ended_at_ms = Date.now();
  }

  stop(reason: string): void {
    if (this.#isStopped) return;
    this.#isStopped = true;
    // Terminate the child processes before the abort signal fires. The signal can end a shell, and
    // the shell's children would then be harder to find.
    this.#children?.terminate();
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
    if (!this.isReported && handler && isGarbage(handler)) this.#stopWaiting?.();
  }

  killProcesses(): void {
    this.#children?.kill();
  }

  adopt(child: ChildProcess): void {
    (this.#children ??= new Children(this.ending.attempt)).adopt(child);
    if (this.ending.ended_at_ms) this.#children.release();
  }

  prepareFolderChange(target: string): void {
    // Avoid `process.cwd`: graceful-fs would cache its result, and still return it after the folder
    // has changed.
    const folder = ignoringErrors(() => realpathSync.native("."));
    if (target === folder) return;
    if (this.hasNeighbours || this.ending.ended_at_ms) {
      throw new Error(
        "process.chdir would also move other jobs; use absolute paths and the option `cwd`, or a worker with one slot",
      );
    }
    this.#folder ??= folder;
  }

  write(text: string): void {
    if (this.isReported) return;
    this.send({
      kind: "output",
      attempt: this.ending.attempt,
      text: text.slice(-TAIL_BYTES_MAX),
      bytes: Buffer.byteLength(text),
    });
  }

  contain(error: unknown): void {
    if (this.isReported)
      return console.error(
        "sched: uncaught error in what run %s has left behind:",
        this.context.run,
        formatError(error),
      );
    if (this.#isStopped) return;
    this.#printFailure(error);
    const reason = `uncaught ${describeError(error).reason}`;
    this.send({ kind: "failed", attempt: this.ending.attempt, reason });
    this.stop(reason);
  }

  #printFailure(error: unknown): void {
    console.error(
      "sched: try %d of run %s has failed:",
      this.context.tryNumber,
      this.context.run,
      formatError(error),
    );
  }

  #reportProgress(percent: number, text: string | undefined): void {
    const [progress, last] = [
      Math.min(Math.max(Math.round(percent) || 0, 0), 100),
      this.#lastProgress,
    ];
    if (last?.progress === progress && last.text === text && now() < last.at + SAME_PROGRESS_MS)
      return;
    this.#lastProgress = { progress, text, at: now() };
    this.send({
      kind: "progress",
      attempt: this.ending.attempt,
      progress,
      message: text === undefined ? text : shorten(String(text)),
    });
  }
}

/**
 * Formats an error, and omits the stack frames of this library and of Node.js. An alert quotes only
 * a few lines of output, and these frames would crowd out the useful lines.
 */
export function formatError(error: unknown): string {
  const isForeign = (line: string) =>
    /^\s+at .*[^{]$/.test(line) &&
    (line.includes(LIBRARY_FOLDER) || /[ (]node:|at (new|async) Promise\b/.test(line));
  const lines = inspect(error).split("\n");
  return lines.filter((line) => !isForeign(line)).join("\n");
}

function describeError(error: unknown): Omit<Ending, "attempt"> {
  if (error instanceof Interrupted) return { outcome: "stopped", reason: shorten(error.message) };
  if (error instanceof Snooze)
    return { outcome: "snoozed", delay: `${error.delayMs}ms`, reason: shorten(error.message) };
  if (error instanceof UnfitArguments) return { outcome: "unfit", reason: shorten(String(error)) };
  const delay = error instanceof Retry ? `${error.delayMs}ms` : undefined;
  error = Retry.causeOf(error);
  return {
    outcome: "failed",
    delay,
    reason: describeFailure(error, error instanceof Error ? findPlace(error) : ""),
  };
}

/** Returns the innermost place of an error in the application's own code. */
function findPlace(error: Error): string {
  for (const [, name = "<anonymous>", file = "", line] of String(error.stack).matchAll(FRAME)) {
    if (!file.includes(LIBRARY_FOLDER) && !/^node:|\bnode_modules\b/.test(file))
      return ` in ${name} (${basename(file)}:${line})`;
  }
  return "";
}
