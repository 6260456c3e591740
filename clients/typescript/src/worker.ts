// The part of a worker that runs handlers, in the application's thread. threads.ts describes the whole.

import { randomBytes } from "node:crypto";
import { hostname } from "node:os";
import { join } from "node:path";
import { inspect } from "node:util";
import { Worker as Thread } from "node:worker_threads";
import type { Assignment } from "./api.js";
import type { App } from "./app.js";
import { AttemptContext } from "./context.js";
import { type Duration, now, toMilliseconds } from "./duration.js";
import { GiveUp, Refused, SchedError, Snooze, Stopped } from "./errors.js";
import { checkInteger, checkOptions } from "./options.js";
import { captureOutput } from "./output.js";
import { type Ending, type FromSession, type Offer, type SessionOptions, SharedState, type ToSession } from "./threads.js";
import type { TransportOptions } from "./transport.js";

/** During a deployment, a newer worker may know the job by then. */
const UNKNOWN_JOB_DELAY = "5s";
/** Keeps reasons and progress messages below the node's 4 KiB. */
const TEXT_CHARACTERS_MAX = 1000;
/** Unchanged progress is passed on no more often, so a tight loop can report it. */
const SAME_PROGRESS_MS = 50;
/** How often the event loop shows that it runs. */
const PULSE_MS = 500;

export interface WorkerOptions {
  /** Handlers at once; 10 by default. */
  slots?: number;
  /** Further runs that wait at the worker. By default it takes some while jobs end quickly. */
  prefetch?: number;
  /** By default those of all jobs. */
  queues?: readonly string[];
  /** Unique among the workers. By default the host's name with a random suffix. */
  name?: string;
  /** For the policies `require` and `prefer`. */
  labels?: Record<string, string>;
  /** Time for running handlers after `stop`, before their signals abort; 20 s by default. */
  grace?: Duration;
  /** Whether SIGTERM and SIGINT stop the worker; true by default. */
  handleSignals?: boolean;
  /** What happens when a handler ignores its signal: it runs on and keeps its slot (the default), or the whole process is killed. */
  onStuck?: "abandon" | "kill";
}

/** Runs the jobs of an application. `app.work` starts one. */
export class Worker {
  readonly name: string;
  /** Resolves when the worker has stopped. Rejects if the cluster refuses its token or its periodic jobs. */
  readonly done: Promise<void>;
  readonly #app: App;
  readonly #slots: number;
  readonly #shared = new SharedState();
  readonly #thread: Thread;
  readonly #running = new Map<string, AttemptContext>();
  #offers: Offer[] = [];
  #endings: Ending[] = [];

  /** @internal */
  constructor(app: App, transport: TransportOptions, options: WorkerOptions) {
    const session = { ...readOptions(app, options), transport, memory: this.#shared.memory } satisfies SessionOptions;
    this.name = session.name;
    this.#app = app;
    this.#slots = session.slots;
    this.#shared.responsiveAt = now();
    // The thread needs none of the application's loaders.
    this.#thread = new Thread(join(__dirname, "session.js"), { workerData: session, execArgv: [] });
    this.done = this.#run(options.handleSignals ?? true);
  }

  /** Takes no more runs, waits for the running handlers, and delivers their results. Returns `done`. */
  stop(): Promise<void> {
    this.#send({ kind: "drain" });
    return this.done;
  }

  async #run(handleSignals: boolean): Promise<void> {
    const stop = () => void this.stop();
    // A second Ctrl-C has its usual effect. SIGTERM can come twice for one stop: from systemd, and passed on by a launcher.
    if (handleSignals) process.on("SIGTERM", stop).once("SIGINT", stop);
    const pulse = setInterval(() => (this.#shared.responsiveAt = now()), PULSE_MS);
    try {
      await this.#receiveUntilClosed();
    } finally {
      clearInterval(pulse);
      this.#offers = [];
      for (const context of this.#running.values()) context.abort(new Stopped("the worker has stopped"));
      await this.#thread.terminate();
      process.off("SIGTERM", stop).off("SIGINT", stop);
    }
  }

  #receiveUntilClosed(): Promise<void> {
    return new Promise((resolve, reject) => {
      this.#thread.on("error", reject).on("exit", () => reject(new SchedError("the thread of the worker has ended")));
      this.#thread.on("message", (message: FromSession) => {
        switch (message.kind) {
          case "offer":
            this.#offers = this.#offers.filter(({ ticket }) => this.#shared.isOpen(ticket)).concat(message.offers);
            return this.#advance();
          case "abort":
            return this.#running.get(message.attempt)?.abort(new Stopped(message.reason));
          case "closed":
            return message.problem ? reject(new Refused(message.problem)) : resolve();
        }
      });
    });
  }

  #send(message: ToSession): void {
    this.#thread.postMessage(message);
  }

  /** Passes results on, and then fills the free slots. In this order, because the next handler may block. */
  #advance(): void {
    if (this.#endings.length > 0) this.#send({ kind: "ended", endings: this.#endings.splice(0) });
    while (this.#running.size < this.#slots && this.#offers.length > 0 && this.#shared.hasContact) {
      const { ticket, assignment } = this.#offers.shift()!;
      if (this.#shared.take(ticket)) void this.#runAttempt(assignment);
    }
  }

  async #runAttempt(assignment: Assignment): Promise<void> {
    const { attempt } = assignment;
    const context = new AttemptContext(assignment, this.#createProgressReporter(attempt));
    const write = (text: string) => this.#running.has(attempt) && this.#send({ kind: "output", attempt, text });
    const ending: Ending = { attempt, outcome: "finished", started_at_ms: Date.now() };
    this.#running.set(attempt, context);
    try {
      ending.result = await captureOutput(write, () => this.#execute(context));
    } catch (error) {
      Object.assign(ending, describeError(error));
      if (ending.outcome === "failed" && !context.signal.aborted) {
        captureOutput(write, () =>
          console.error("sched: try %d of run %s has failed:", context.tryNumber, context.run, formatError(error)),
        );
      }
    }
    ending.ended_at_ms = Date.now();
    this.#running.delete(attempt);
    if (this.#endings.push(ending) === 1) setImmediate(() => this.#advance());
  }

  #execute(context: AttemptContext): Promise<string | undefined> {
    const { job: name, args } = (context.assignment.payload ?? {}) as { job?: unknown; args?: unknown };
    if (typeof name !== "string") throw new GiveUp('the payload names no job; expected {"job": NAME, "args": …}');
    const job = this.#app.jobs.get(name);
    if (!job) throw new Snooze(UNKNOWN_JOB_DELAY, `worker ${this.name} does not know the job "${name}"`);
    return job.execute(args, context);
  }

  #createProgressReporter(attempt: string): AttemptContext["progress"] {
    let last: { progress: number; text: string | undefined; at: number } | undefined;
    return (percent, text) => {
      const progress = Math.min(Math.max(Math.round(percent) || 0, 0), 100);
      if (last?.progress === progress && last.text === text && now() < last.at + SAME_PROGRESS_MS) return;
      last = { progress, text, at: now() };
      this.#send({ kind: "progress", attempt, progress, message: text === undefined ? text : shorten(String(text)) });
    };
  }
}

function readOptions(app: App, options: WorkerOptions): Omit<SessionOptions, "transport" | "memory"> {
  checkOptions("work", options, ["slots", "prefetch", "queues", "name", "labels", "grace", "handleSignals", "onStuck"]);
  const { slots = 10, prefetch, labels = {}, grace = "20s", onStuck = "abandon" } = options;
  if (onStuck !== "abandon" && onStuck !== "kill") throw new RangeError(`onStuck: ${onStuck}; expected abandon or kill`);
  if (app.jobs.size === 0) throw new RangeError(`${app.name} has no jobs; define them before the worker starts`);
  // Sorted, so that the application's version does not depend on the order of its imports.
  const jobs = [...app.jobs.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
  return {
    app: app.name,
    periodicTasks: jobs.flatMap((job) => job.toPeriodicTask() ?? []),
    name: options.name ?? `${hostname()}-${randomBytes(4).toString("hex")}`,
    queues: [...new Set(options.queues ?? jobs.map((job) => job.queue))],
    labels,
    slots: checkInteger("slots", slots, 1, 1000),
    prefetch: prefetch === undefined ? undefined : checkInteger("prefetch", prefetch, 0, 1000),
    graceMs: toMilliseconds("grace", grace),
    onStuck,
  };
}

/** Leaves out the frames of this library and of Node.js. Alerts quote the last lines of the output, and those would fill them. */
function formatError(error: unknown): string {
  const isForeign = (line: string) => /^\s+at .*[^{]$/.test(line) && (line.includes(join(__dirname, "/")) || /[ (]node:/.test(line));
  const lines = inspect(error).split("\n");
  return lines.filter((line) => !isForeign(line)).join("\n");
}

function describeError(error: unknown): Omit<Ending, "attempt"> {
  if (error instanceof Snooze) return { outcome: "snoozed", delay: `${error.delayMs}ms`, reason: shorten(error.message) };
  if (error instanceof GiveUp) return { outcome: "failed", retry: false, reason: shorten(error.message) };
  return { outcome: "failed", reason: shorten(error instanceof Error ? String(error) : inspect(error)) };
}

/** The node cannot read a request that has half of a surrogate pair. */
function shorten(text: string): string {
  return text.slice(0, TEXT_CHARACTERS_MAX).toWellFormed();
}
