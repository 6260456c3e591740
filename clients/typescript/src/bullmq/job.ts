import { JobCancelled, JobFailed, ResultTimeout, SchedError } from "../errors.js";
import { deduplicationOf, type JobsOptions } from "./options.js";
import {
  endOf,
  generatedId,
  hasEnded,
  type JobArguments,
  type JobProgress,
  type JobState,
  type Notes,
  readNotes,
  returnValueOf,
} from "./records.js";
import { type QueueStore, type StoredJob, TASK_SUFFIX } from "./store.js";
import { refuseMethods, unsupported } from "./unsupported.js";

/** @internal What a job can ask of the attempt that works on it. */
export interface JobAttempt {
  runAgainAt: number | undefined;
  isLast: boolean;
  storeData(data: unknown): Promise<void>;
  reportProgress(progress: JobProgress): void;
  log(line: string): number;
}

/** A job of a queue. Its fields show it as it was when this object was created. */
export class Job<Data = any, Result = any, Name extends string = string> {
  /** The option `jobId`, or else a number that the cluster has given. */
  id: string;

  /** The name with which the job was added. */
  name: Name;

  /** The job's data. A completed job has none if data and options exceeded 1 KiB. */
  data: Data;

  /** The job's options, with the defaults of its queue. */
  opts: JobsOptions;

  /** Time at which the job was added, in milliseconds since 1970. */
  timestamp: number;

  /** The option `delay`, in milliseconds. */
  delay: number;

  /** The option `priority`. */
  priority: number;

  /** The newest value of `updateProgress`. */
  progress: JobProgress = 0;

  /** What the processor has returned, or `null` until the job has completed. */
  returnvalue = null as Result;

  /** The message of the last failure, cut off after 1,000 characters. */
  failedReason?: string;

  /** The stack traces of the newest failures, the oldest first. */
  stacktrace: string[] = [];

  /** Number of attempts that have completed or failed. */
  attemptsMade = 0;

  /** Number of attempts that have started. It also counts those that were delayed or lost. */
  attemptsStarted = 0;

  /** Start of the newest attempt, in milliseconds since 1970. */
  processedOn?: number;

  /** Time at which the job has completed or failed for good, in milliseconds since 1970. */
  finishedOn?: number;

  /** Id of the scheduler that has created the job. */
  repeatJobKey?: string;

  /** The id in the option `deduplication`. */
  deduplicationId?: string;

  /** Id of the attempt, in the job that a processor gets. */
  token?: string;

  readonly #store: QueueStore;

  /** The job's run. The job that `add` returns for the option `repeat` has none. */
  readonly #run: string | undefined;

  /** Set while a processor works on this object. */
  #attempt: JobAttempt | undefined;

  /** @internal */
  constructor(store: QueueStore, run: string | undefined, args: JobArguments) {
    const { opts } = args;
    this.#store = store;
    this.#run = run;

    this.id = String(opts.jobId || (run ? generatedId(run) : `repeat:${opts.repeatJobKey}`));
    this.name = args.name as Name;
    this.data = args.data as Data;
    this.timestamp = args.timestamp ?? Date.now();

    // BullMQ stores these two options in their long forms.
    const { attempts = 0, backoff } = opts;
    const longBackoff = typeof backoff === "number" ? { type: "fixed", delay: backoff } : backoff;
    this.opts = { ...opts, attempts, backoff: longBackoff };

    this.delay = opts.delay ?? 0;
    this.priority = opts.priority ?? 0;
    this.repeatJobKey = opts.repeatJobKey;
    this.deduplicationId = deduplicationOf(opts)?.id;
  }

  /** @internal */
  static fromStored(store: QueueStore, { run, state, args, notes }: StoredJob): Job {
    const timestamp = args.timestamp ?? Date.parse(run.scheduled_at);
    const job = new Job(store, run.run, { ...args, timestamp });

    job.applyNotes(notes);
    job.attemptsStarted = run.attempts;
    job.processedOn = run.started_at ? Date.parse(run.started_at) : undefined;
    job.finishedOn = hasEnded(state) ? endOf(run) : undefined;

    if (run.progress) {
      job.progress = parseProgress(run.progress.message) ?? run.progress.percent ?? 0;
    }

    // An attempt that has crashed or was lost has left no notes.
    if (state === "failed" && notes.attemptsStarted !== run.attempts) {
      job.failedReason = run.reason;
    }
    return job;
  }

  /**
   * Reads a job, as `queue.getJob` does.
   *
   * @param queue - The job's queue.
   * @param id - Id of the job.
   * @returns The job, or `undefined` if the queue has none with this id.
   */
  static fromId<Data = any, Result = any>(
    queue: {
      /**
       * The queue's own method.
       *
       * @param id - Id of the job.
       * @returns The job.
       */
      getJob(id: string): Promise<Job<Data, Result> | undefined>;
    },
    id: string,
  ): Promise<Job<Data, Result> | undefined> {
    return queue.getJob(id);
  }

  /** @internal Takes over what earlier attempts have left. */
  applyNotes(notes: Notes): void {
    this.returnvalue = returnValueOf(notes) as Result;
    this.attemptsMade = notes.attemptsMade ?? 0;
    this.progress = notes.progress ?? 0;
    this.failedReason = notes.failedReason;
    this.stacktrace = notes.stacktrace ?? [];
  }

  /** @internal */
  setAttempt(attempt: JobAttempt | undefined): void {
    this.#attempt = attempt;
  }

  /** Name of the job's queue. */
  get queueName(): string {
    return this.#store.name;
  }

  /** The option `prefix` of the job's queue. */
  get prefix(): string {
    return this.#store.prefix;
  }

  /** The queue's prefix and name, such as `bull:mail`. */
  get queueQualifiedName(): string {
    return `${this.prefix}:${this.queueName}`;
  }

  /**
   * Returns the job's fields as a plain object.
   *
   * @returns The fields, for `JSON.stringify`.
   */
  toJSON(): object {
    return { ...this };
  }

  /**
   * Reads the job's state.
   *
   * @returns The state, or `"unknown"` if the job was removed.
   */
  async getState(): Promise<JobState | "unknown"> {
    const stored = await this.#store.find(this.id);
    return stored?.state ?? "unknown";
  }

  /**
   * Reads whether the job has completed.
   *
   * @returns Whether its state is `"completed"`.
   */
  async isCompleted(): Promise<boolean> {
    return (await this.getState()) === "completed";
  }

  /**
   * Reads whether the job has failed for good.
   *
   * @returns Whether its state is `"failed"`.
   */
  async isFailed(): Promise<boolean> {
    return (await this.getState()) === "failed";
  }

  /**
   * Reads whether the job waits for its time, or for that of its next attempt.
   *
   * @returns Whether its state is `"delayed"`.
   */
  async isDelayed(): Promise<boolean> {
    return (await this.getState()) === "delayed";
  }

  /**
   * Reads whether a worker has the job. It may only have prefetched it.
   *
   * @returns Whether its state is `"active"`.
   */
  async isActive(): Promise<boolean> {
    return (await this.getState()) === "active";
  }

  /**
   * Reads whether the job waits for a worker.
   *
   * @returns Whether its state is `"waiting"`.
   */
  async isWaiting(): Promise<boolean> {
    return (await this.getState()) === "waiting";
  }

  /**
   * Waits until the job has completed or failed for good. It goes on waiting through an outage.
   *
   * @param _queueEvents - Not needed, because the cluster answers when the job has ended.
   * @param ttl - Timeout in milliseconds. The default is none.
   * @returns What the processor has returned.
   * @throws `Error` with the job's `failedReason`, or if the job is removed or the time is over.
   */
  async waitUntilFinished(_queueEvents?: unknown, ttl?: number): Promise<Result> {
    const run = this.#requireRun("waitUntilFinished");
    const handle = this.#store.app.declare(TASK_SUFFIX).handle(run);

    try {
      const result = await handle.result({ timeout: ttl || undefined });
      return returnValueOf(readNotes(result)) as Result;
    } catch (error) {
      throw await this.#translateWaitError(error, run, ttl);
    }
  }

  async #translateWaitError(error: unknown, run: string, ttl?: number): Promise<unknown> {
    if (error instanceof ResultTimeout) {
      return new Error(
        `Job wait ${this.name} timed out before finishing, ` +
          `no finish notification arrived after ${ttl}ms (id=${this.id})`,
      );
    }
    if (error instanceof JobCancelled) {
      return new Error(`Job ${this.id} was removed`);
    }

    const stored = error instanceof JobFailed ? await this.#store.read(run) : undefined;
    return stored ? new Error(Job.fromStored(this.#store, stored).failedReason) : error;
  }

  /**
   * Removes the job, which frees its id.
   *
   * @throws `Error` if a worker has the job.
   */
  async remove(): Promise<void> {
    this.#requireRun("remove");

    const stored = await this.#store.find(this.id);
    if (stored && !(await this.#store.remove(stored.run))) {
      throw new Error(`Job ${this.id} could not be removed because it is locked by another worker`);
    }
  }

  /**
   * Gives a failed job one more attempt.
   *
   * @param state - Only `"failed"` is supported.
   * @param options - Must be empty. BullMQ's options that reset the counts are not supported.
   * @throws `Error` if the job has not failed.
   */
  async retry(state = "failed", options: object = {}): Promise<void> {
    if (state !== "failed" || Object.values(options).some(Boolean)) {
      throw unsupported("Job.retry of a completed job, or with options");
    }
    await this.#startAgain("failed");
  }

  /**
   * Makes a delayed job due now.
   *
   * @throws `Error` if the job is not delayed.
   */
  async promote(): Promise<void> {
    await this.#startAgain("delayed");
    this.delay = 0;
  }

  async #startAgain(expectedState: JobState): Promise<void> {
    const stored = await this.#store.find(this.id);
    if (stored?.state !== expectedState) {
      throw new Error(`Job ${this.id} is not in the ${expectedState} state`);
    }
    await this.#store.request("POST", `/runs/${stored.run.run}/retry`);
  }

  /**
   * Replaces the job's data, also for its further attempts. Only its processor may do so.
   *
   * @param data - The new data, with up to 1 MiB as JSON.
   */
  async updateData(data: Data): Promise<void> {
    await this.#requireAttempt("updateData").storeData(data);
    this.data = data;
  }

  /**
   * Reports progress, which `queue.getJob` and the dashboard show. Only its processor may do so.
   *
   * @param progress - A percentage, or any value with up to 1,000 characters as JSON.
   */
  async updateProgress(progress: JobProgress): Promise<void> {
    const attempt = this.#requireAttempt("updateProgress");
    this.progress = progress;
    attempt.reportProgress(progress);
  }

  /**
   * Adds a line to the output of the job's run. Only its processor may do so.
   *
   * @param line - The text.
   * @returns Number of the lines that this attempt has added.
   */
  async log(line: string): Promise<number> {
    return this.#requireAttempt("log").log(line);
  }

  /**
   * Sets the time at which the job runs again. Its processor must then throw `DelayedError`.
   *
   * @param timestamp - The time, in milliseconds since 1970.
   * @param _token - Not needed.
   */
  async moveToDelayed(timestamp: number, _token?: string): Promise<void> {
    this.#requireAttempt("moveToDelayed").runAgainAt = timestamp;
  }

  /**
   * Puts the job back into the queue. Its processor must then throw `WaitingError`.
   *
   * @param _token - Not needed.
   */
  async moveToWait(_token?: string): Promise<void> {
    this.#requireAttempt("moveToWait").runAgainAt = Date.now();
  }

  /** Fails the job if this attempt fails, as in BullMQ 5. Only its processor may do so. */
  discard(): void {
    this.#requireAttempt("discard").isLast = true;
  }

  #requireAttempt(method: string): JobAttempt {
    if (!this.#attempt) {
      throw unsupported(`Job.${method} outside of the job's processor`);
    }
    return this.#attempt;
  }

  #requireRun(method: string): string {
    if (!this.#run) {
      throw new SchedError(`${method}: ${this.id} stands for a scheduler, and is not a job`);
    }
    return this.#run;
  }
}

/** Reads the message of a progress report. A long one was cut off, and is no JSON any more. */
function parseProgress(message: string | undefined): JobProgress | undefined {
  try {
    return JSON.parse(message ?? "");
  } catch {
    return undefined;
  }
}

refuseMethods(Job, "Job", ["addJobLog", "create", "createBulk", "fromJSON", "optsFromJSON"]);
refuseMethods(Job.prototype, "Job", [
  "addJob",
  "asJSON",
  "asJSONSandbox",
  "changeDelay",
  "changePriority",
  "clearLogs",
  "extendLock",
  "getChildrenValues",
  "getDependencies",
  "getDependenciesCount",
  "getFailedChildrenValues",
  "getIgnoredChildrenFailures",
  "isWaitingChildren",
  "moveToCompleted",
  "moveToFailed",
  "moveToWaitingChildren",
  "removeChildDependency",
  "removeDeduplicationKey",
  "removeUnprocessedChildren",
  "toFlowEntry",
]);
