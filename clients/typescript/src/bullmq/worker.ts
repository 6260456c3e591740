import { randomUUID } from "node:crypto";
import type { AttemptContext } from "../context.js";
import { SchedError, Snooze } from "../errors.js";
import { Job as Task, type JobOptions } from "../job.js";
import { checkInteger } from "../options.js";
import { Worker as Session, type WorkerObserver } from "../worker/worker.js";
import { ActiveAttempt } from "./attempt.js";
import { RateLimitError } from "./errors.js";
import { PRIORITY_OF_OTHERS } from "./options.js";
import { cluster, QueueStore, TASK_SUFFIX } from "./store.js";
import { QueueBase, refuseMethods, unsupported, warnNotHonoured } from "./unsupported.js";
import type { Processor, WorkerOptions } from "./worker-options.js";

/** `close` waits for the active jobs however long they take, as in BullMQ. */
const GRACE_MS = Number.MAX_SAFE_INTEGER;

/** BullMQ lets a processor delay its job without end, so this limit must be very long. */
const SNOOZE_MAX = "3650d";

/** The cluster's default lease. A shorter `lockDuration` would not outlast an election. */
const LEASE_MS_MIN = 10_000;

const UNSENT_EVENTS = ["stalled", "lockRenewalFailed", "locksRenewed"];

/** The job in sched that stands for a queue. */
class QueueTask extends Task<unknown, unknown> {
  /** A processor takes no steps of its own, so the worker need not search files for them. */
  override readonly file = undefined;
}

/**
 * Works on the jobs of a queue. It handles no signals, and never ends its process.
 *
 * It emits `ready`, `active`, `progress`, `completed`, `failed`, `drained`, `paused`, `resumed`,
 * `closing`, `closed` and `error`. `completed` and `failed` come once a majority of the nodes has
 * stored the outcome.
 */
export class Worker<Data = any, Result = any, Name extends string = string> extends QueueBase {
  /** A unique id. */
  readonly id: string = randomUUID();

  /** Set once `close` has been called. It resolves when the worker has stopped. */
  closing: Promise<void> | undefined;

  readonly #store: QueueStore;

  /** The attempts whose outcomes the cluster has not stored yet, by their ids. */
  readonly #attempts = new Map<string, ActiveAttempt>();

  /** Settles when the cluster has accepted the worker for the first time, or has refused it. */
  readonly #ready: Promise<void>;

  #markReady!: () => void;
  #markRefused!: (error: unknown) => void;

  /**
   * The worker's sessions with the cluster. A pause or a new `concurrency` stops the current one,
   * which stays here until its active jobs have ended.
   */
  readonly #sessions = new Set<Session>();

  /** Makes `run` look at the worker's settings again. */
  #wakeRun = () => {};

  /** Number of the processors that run, in all sessions. */
  #activeCount = 0;

  /** Wakes the attempts that wait, because jobs of a stopped session have their places. */
  #wakeAttempts: (() => void)[] = [];

  #concurrency: number;
  #isRunning = false;
  #isPaused = false;

  /** Whether `drained` was emitted since the last start of a job, or is about to be. */
  #isDrained = false;

  /**
   * Creates a worker, and starts it unless `autorun` is false.
   *
   * @param name - Name of the queue.
   * @param processor - The function that works on each job. A path to a file is not supported.
   * @param opts - Concurrency, limits and defaults.
   */
  constructor(
    name: string,
    processor: Processor<Data, Result, Name>,
    /** The worker's options. */
    readonly opts: WorkerOptions = {},
  ) {
    super(name, "Worker", UNSENT_EVENTS);
    checkSupported(processor, opts);
    this.#store = new QueueStore(name, opts.prefix);
    this.#concurrency = checkConcurrency(opts.concurrency ?? 1);

    const { app } = this.#store;
    const handler = (payload: unknown, context: unknown) =>
      this.#process(processor as Processor, payload, context as AttemptContext);
    app.jobs.set(TASK_SUFFIX, new QueueTask(app, TASK_SUFFIX, toTaskOptions(opts), handler));

    this.#ready = new Promise((resolve, reject) => {
      this.#markReady = resolve;
      this.#markRefused = reject;
    });
    this.#ready.catch(() => {});

    if (opts.autorun ?? true) {
      this.run().catch((error) => this.emit("error", error));
    }
  }

  /**
   * Creates the error with which a processor puts its job back into the queue.
   *
   * @returns The error to throw.
   */
  static RateLimitError(): Error {
    return new RateLimitError();
  }

  /** Maximum number of jobs at once. The active jobs count against a new value. */
  get concurrency(): number {
    return this.#concurrency;
  }

  /** Changes the maximum number of jobs at once. */
  set concurrency(concurrency: number) {
    if (checkConcurrency(concurrency) !== this.#concurrency) {
      this.#concurrency = concurrency;
      void this.#endSessions();
    }
  }

  /**
   * Works until the worker is closed.
   *
   * @throws `Refused` if the cluster does not accept the worker's token or options.
   */
  async run(): Promise<void> {
    if (this.#isRunning) {
      throw new SchedError("Worker is already running.");
    }
    this.#isRunning = true;

    try {
      while (!this.closing) {
        await this.#workUntilChanged();
      }
      await this.closing;
    } catch (error) {
      this.#markRefused(error);
      throw error;
    } finally {
      this.#isRunning = false;
    }
  }

  /** Works with the current settings until they change, or the cluster refuses the worker. */
  #workUntilChanged(): Promise<void> {
    return new Promise((resolve, reject) => {
      this.#wakeRun = resolve;
      if (!this.#isPaused) {
        this.#runSession().catch(reject);
      }
    });
  }

  async #runSession(): Promise<void> {
    const options = {
      slots: this.#concurrency,
      labels: this.opts.name ? { "bullmq-name": this.opts.name } : undefined,
      grace: GRACE_MS,
      handleSignals: false,
      onStuck: "abandon",
    } as const;
    const observer: WorkerObserver = {
      onReady: () => this.#onReady(),
      onRecorded: (attempt, outcome) => this.#onRecorded(attempt, outcome),
    };

    const session = new Session(this.#store.app, cluster, options, observer);
    this.#sessions.add(session);
    try {
      await session.done;
    } finally {
      this.#sessions.delete(session);
      if (this.#sessions.size === 0) {
        this.#attempts.clear();
      }
    }
  }

  /** Stops the sessions, and resolves when their jobs have ended. `run` reports any error. */
  async #endSessions(): Promise<void> {
    const stopping = [...this.#sessions].map((session) => session.stop());
    this.#wakeRun();
    await Promise.allSettled(stopping);
  }

  async #process(
    processor: Processor,
    payload: unknown,
    context: AttemptContext,
  ): Promise<unknown> {
    while (this.#activeCount >= this.#concurrency) {
      await new Promise<void>((resolve) => this.#wakeAttempts.push(resolve));
      if (this.#isPaused || this.closing) {
        throw new Snooze(0, "its worker takes no more jobs");
      }
    }

    const attempt = new ActiveAttempt(this, this.#store, context);
    this.#attempts.set(context.assignment.attempt, attempt);
    this.#isDrained = false;

    this.#activeCount++;
    try {
      return await attempt.run(processor, payload);
    } finally {
      this.#activeCount--;
      for (const wake of this.#wakeAttempts.splice(0)) {
        wake();
      }
    }
  }

  #onReady(): void {
    this.#markReady();
    this.emit("ready");
    void this.#announceIfDrained();
  }

  #onRecorded(id: string, outcome: string): void {
    const attempt = this.#attempts.get(id);
    this.#attempts.delete(id);

    attempt?.announceEnd?.(outcome);
    void this.#announceIfDrained();
  }

  /** Emits `drained` if this worker has no job, and none waits. */
  async #announceIfDrained(): Promise<void> {
    if (this.#isDrained || this.#attempts.size > 0 || this.listenerCount("drained") === 0) {
      return;
    }
    this.#isDrained = true;

    try {
      const task = await this.#store.readTask();
      if (this.#isDrained && !task?.job?.waiting) {
        this.emit("drained");
      }
    } catch (error) {
      this.emit("error", error);
    }
  }

  /**
   * Waits until the cluster has accepted the worker. For a worker that is not running, it waits
   * until the cluster responds.
   *
   * @throws `Refused` if the cluster does not accept the worker's token or options.
   */
  async waitUntilReady(): Promise<void> {
    const isServing = this.#isRunning && !this.#isPaused && !this.closing;
    await (isServing ? this.#ready : this.#store.readTask());
  }

  /**
   * Takes no more jobs until `resume`. Other workers of the queue go on.
   *
   * @param doNotWaitActive - Whether to return before the active jobs have ended.
   */
  async pause(doNotWaitActive = false): Promise<void> {
    if (this.#isPaused) {
      return;
    }
    this.#isPaused = true;

    const ended = this.#endSessions();
    if (!doNotWaitActive) {
      await ended;
    }
    this.emit("paused");
  }

  /** Takes jobs again after `pause`. */
  resume(): void {
    if (this.#isPaused) {
      this.#isPaused = false;
      this.#wakeRun();
      this.emit("resumed");
    }
  }

  /**
   * Tells whether the worker is paused.
   *
   * @returns Whether `pause` was called, and `resume` was not called since.
   */
  isPaused(): boolean {
    return this.#isPaused;
  }

  /**
   * Tells whether `run` is in progress.
   *
   * @returns Whether the worker has started, and was neither closed nor refused.
   */
  isRunning(): boolean {
    return this.#isRunning;
  }

  /**
   * Stops the worker, once its active jobs have ended and their outcomes are stored.
   *
   * @param force - Whether to return at once. The active jobs are then aborted, and run again on
   *   another worker.
   */
  close(force = false): Promise<void> {
    if (!this.closing) {
      const ended = this.#endSessions();
      if (force) {
        this.#sessions.forEach((session) => session.abandon());
      }

      this.closing = (force ? Promise.resolve() : ended).then(() => void this.emit("closed"));
      this.emit("closing", "closing queue");
      this.#markRefused(new SchedError("the worker was closed before it was ready"));
    }
    return this.closing;
  }

  /** Stops the worker as `close(true)` does. */
  disconnect(): Promise<void> {
    return this.close(true);
  }
}

function checkSupported(processor: unknown, opts: object): void {
  if (typeof processor !== "function") {
    throw unsupported(processor ? "sandboxed processors" : "workers without a processor");
  }

  for (const [option, value] of Object.entries(opts)) {
    if (value && ["metrics", "telemetry"].includes(option)) {
      warnNotHonoured(`option ${option}`);
    }
  }
}

function checkConcurrency(concurrency: number): number {
  return checkInteger("concurrency", concurrency, 1, 1000);
}

/** Returns the options of the job in sched that stands for a worker's queue. */
function toTaskOptions({ limiter, lockDuration, maxStalledCount }: WorkerOptions): JobOptions {
  return {
    priority: PRIORITY_OF_OTHERS,
    // The attempt decides which errors are retried.
    retryOn: [],
    rate: limiter && `${limiter.max}/${limiter.duration}ms`,
    lease: lockDuration && Math.max(lockDuration, LEASE_MS_MIN),
    policy: {
      delivery: maxStalledCount === 0 ? "at-most-once" : "at-least-once",
      snooze_max: SNOOZE_MAX,
    },
  };
}

refuseMethods(Worker.prototype, "Worker", [
  "cancelAllJobs",
  "cancelJob",
  "delay",
  "extendJobLocks",
  "getNextJob",
  "processJob",
  "rateLimit",
  "startStalledCheckTimer",
]);
