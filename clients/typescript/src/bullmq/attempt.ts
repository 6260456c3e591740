// Runs a processor as one attempt of a run.
//
// The layer counts a job's attempts itself, in its notes, because the node's count of tries starts
// anew after a step and after a retry by hand. A failure that gets a further attempt is a `Retry`.

import type { AttemptContext } from "../context.js";
import { Retry, SchedError, Snooze } from "../errors.js";
import { encode, shorten } from "../values.js";
import { scopes } from "../worker/scope.js";
import {
  DelayedError,
  isOfClass,
  messageOf,
  RateLimitError,
  UnrecoverableError,
  WaitingError,
} from "./errors.js";
import { Job, type JobAttempt } from "./job.js";
import { type BackoffOptions, toKeepJobs } from "./options.js";
import {
  type JobArguments,
  type JobProgress,
  type Notes,
  readArguments,
  readNotes,
  withUpdatedData,
} from "./records.js";
import type { QueueStore } from "./store.js";
import type { Processor, WorkerOptions } from "./worker-options.js";

/**
 * The notes of a failed attempt may have 16 KiB. Its stack traces get this many bytes of them, and
 * its progress and its reason 1,000 characters each.
 */
const STACKTRACE_BYTES_MAX = 8000;

const PROGRESS_CHARACTERS_MAX = 1000;

/** `JSON.stringify` escapes a surrogate only if it is alone. A node refuses such a value. */
const LONE_SURROGATE = /\\ud[89a-f]/;

/** The delay by which a `backoffStrategy` fails its job. */
const NO_RETRY = -1;

/** What an attempt needs of its worker. */
interface AttemptOwner {
  readonly opts: WorkerOptions;
  emit(event: string, ...args: unknown[]): boolean;
}

/** @internal One attempt of a job, from the start of its processor until its outcome is stored. */
export class ActiveAttempt implements JobAttempt {
  /** The time that `moveToDelayed` or `moveToWait` has set. */
  runAgainAt: number | undefined;

  /** Whether a failure of this attempt fails the job. */
  isLast = false;

  /** Emits the worker's event for the processor's end. It is called once that is stored. */
  announceEnd: ((outcome: string) => void) | undefined;

  readonly #worker: AttemptOwner;
  readonly #store: QueueStore;
  readonly #context: AttemptContext;

  /** The attempt's scope, which a callback of another library may have lost. */
  readonly #scope = scopes.getStore();

  #job!: Job;
  #args!: JobArguments;
  #updateCount = 0;
  #lineCount = 0;

  constructor(worker: AttemptOwner, store: QueueStore, context: AttemptContext) {
    this.#worker = worker;
    this.#store = store;
    this.#context = context;
  }

  /** Runs the processor. Returns the run's result, or throws what the attempt must end with. */
  async run(processor: Processor, payload: unknown): Promise<Notes> {
    const context = this.#context;
    this.#args = await this.#readArguments(payload);
    this.#job = this.#createJob();
    context.label = this.#job.name;

    this.#job.setAttempt(this);
    this.#worker.emit("active", this.#job, "waiting");

    try {
      if (context.attemptNumber > (this.#worker.opts.maxStartedAttempts || Infinity)) {
        throw new UnrecoverableError("job started more than allowable limit");
      }

      // Reading the signal would tell the worker that an abort may have cut the work short.
      const signal = processor.length >= 3 ? context.signal : undefined;
      const value = await processor(this.#job, context.assignment.attempt, signal);

      if (this.runAgainAt !== undefined) {
        throw new DelayedError();
      }
      return await this.#complete(value);
    } catch (error) {
      throw await this.#chooseEnding(error);
    } finally {
      this.#job.setAttempt(undefined);
    }
  }

  async #readArguments(payload: unknown): Promise<JobArguments> {
    const { attemptNumber, run, scheduledAt } = this.#context;
    const args = readArguments(payload);
    args.timestamp ??= scheduledAt.getTime();
    if (attemptNumber === 1) {
      return args;
    }

    try {
      return withUpdatedData(args, await this.#store.readSteps(run));
    } catch (error) {
      // An outage must not use up the job's attempts.
      throw new Snooze(1000, `cannot read the job's data: ${messageOf(error)}`);
    }
  }

  #createJob(): Job {
    const { assignment, attemptNumber, run, tryNumber } = this.#context;

    // The processor may change its job's options, which must not change what is stored.
    const job = new Job(this.#store, run, { ...this.#args, opts: { ...this.#args.opts } });
    job.applyNotes(readNotes(assignment.last_result));

    // A try that has ended with an uncaught error has left no notes.
    job.attemptsMade = Math.max(job.attemptsMade, tryNumber - 1);
    job.attemptsStarted = attemptNumber;
    job.processedOn = Date.now();
    job.token = assignment.attempt;
    return job;
  }

  /** Returns the result of the run. Throws if the processor's value is not JSON, as BullMQ does. */
  async #complete(value: unknown): Promise<Notes> {
    const job = this.#job;
    const returnvalueJson = JSON.stringify(value) ?? "null";

    job.returnvalue = value;
    job.attemptsMade++;
    job.finishedOn = Date.now();
    this.#announceIf("finished", "completed", value);

    const keep = toKeepJobs(job.opts.removeOnComplete ?? this.#worker.opts.removeOnComplete);
    const { data: _data, ...argsWithoutData } = this.#args;
    const notes = { ...this.#takeNotes(), keep, job: argsWithoutData };

    // The worker refuses a result that JSON would change, such as one with a date.
    return this.#addReturnValue(JSON.parse(JSON.stringify(notes)), returnvalueJson);
  }

  /** Adds the processor's value in a form that can be stored. The notes must be stored anyway. */
  async #addReturnValue(notes: Notes, returnvalueJson: string): Promise<Notes> {
    let cause: unknown;
    for (const form of [{ returnvalue: JSON.parse(returnvalueJson) }, { returnvalueJson }]) {
      try {
        const result = { ...form, ...notes };
        await encode("result", result, undefined);
        return result;
      } catch (error) {
        cause ??= error;
      }
    }

    const message = `job ${this.#job.id} has completed, but its result is not stored`;
    this.#worker.emit("error", new SchedError(`${message}: ${messageOf(cause)}`));
    return notes;
  }

  /** Returns the error that ends the attempt as BullMQ would, and leaves the attempt's notes. */
  async #chooseEnding(error: unknown): Promise<unknown> {
    const job = this.#job;

    const isPutBack = isOfClass(error, [DelayedError, WaitingError, RateLimitError]);
    if (!isPutBack && this.runAgainAt !== undefined) {
      this.#worker.emit("error", error);
    }
    if (isPutBack || this.runAgainAt !== undefined) {
      this.#context.resultForNextTry = JSON.stringify(this.#takeNotes());
      return new Snooze((this.runAgainAt ?? 0) - Date.now(), "the processor has put its job back");
    }

    job.failedReason = messageOf(error);
    job.stacktrace = addStackTrace(job.stacktrace, error, job.opts.stackTraceLimit);
    const delayMs = await this.#chooseRetryDelay(error);

    job.attemptsMade++;
    if (delayMs === NO_RETRY) {
      job.finishedOn = Date.now();
    }
    this.#announceIf("failed", "failed", error);

    const keep = toKeepJobs(job.opts.removeOnFail ?? this.#worker.opts.removeOnFail);
    this.#context.resultForNextTry = JSON.stringify({ ...this.#takeNotes(), keep });
    return delayMs === NO_RETRY ? error : new Retry(delayMs, error);
  }

  /** Returns the delay before the next attempt in milliseconds, or `NO_RETRY`. */
  async #chooseRetryDelay(error: unknown): Promise<number> {
    const job = this.#job;
    const { settings } = this.#worker.opts;
    const attemptsMade = job.attemptsMade + 1;

    const hasAttemptLeft = attemptsMade < (job.opts.attempts ?? 0);
    if (!hasAttemptLeft || this.isLast || isOfClass(error, [UnrecoverableError])) {
      return NO_RETRY;
    }

    const backoff = job.opts.backoff as BackoffOptions | undefined;
    if (!backoff || backoff.type === "fixed" || backoff.type === "exponential") {
      return builtInDelay(backoff, attemptsMade);
    }
    if (!settings?.backoffStrategy) {
      throw new SchedError(`the worker has no backoffStrategy for the type ${backoff.type}`, {
        cause: error,
      });
    }
    return (await settings.backoffStrategy(attemptsMade, backoff.type, error as Error, job)) || 0;
  }

  /** Has an event emitted if the cluster stores this outcome. A cancel can replace the outcome. */
  #announceIf(expectedOutcome: string, event: string, detail: unknown): void {
    this.announceEnd = (outcome) => {
      if (outcome === expectedOutcome) {
        this.#worker.emit(event, this.#job, detail, "active");
      }
    };
  }

  #takeNotes(): Notes {
    const { attemptsMade, attemptsStarted, progress, failedReason, stacktrace } = this.#job;
    const progressJson = JSON.stringify(progress) ?? "0";
    const isProgressStorable =
      progressJson.length <= PROGRESS_CHARACTERS_MAX && !LONE_SURROGATE.test(progressJson);

    return {
      attemptsMade,
      attemptsStarted,
      progress: isProgressStorable ? progress : undefined,
      failedReason: failedReason && shorten(failedReason),
      stacktrace,
    };
  }

  /** Stores a version of the job's data as a step, and returns once a majority has it. */
  async storeData(data: unknown): Promise<void> {
    const { assignment, attemptNumber, run } = this.#context;
    this.#updateCount++;

    const name = `data ${attemptNumber}.${this.#updateCount}`;
    const step = { attempt: assignment.attempt, name, value: data ?? {} };
    const path = `/runs/${run}/steps`;
    const reply = await this.#store.request<{ needs_room?: boolean }>("POST", path, {}, step);

    if (reply.needs_room) {
      throw new SchedError("the job's data is not stored, because its namespace is full");
    }
  }

  reportProgress(progress: JobProgress): void {
    this.#context.progress(typeof progress === "number" ? progress : 0, JSON.stringify(progress));
    this.#worker.emit("progress", this.#job, progress);
  }

  log(line: string): number {
    this.#scope?.write(`${line}\n`);
    this.#lineCount++;
    return this.#lineCount;
  }
}

/** Returns the delay of BullMQ's own kinds of backoff, in milliseconds. */
function builtInDelay(backoff: BackoffOptions | undefined, attemptsMade: number): number {
  const { type = "fixed", delay = 0, jitter = 0 } = backoff ?? {};

  const longest = type === "exponential" ? delay * 2 ** (attemptsMade - 1) : delay;
  return Math.round(longest * (1 - jitter * Math.random()));
}

/** Returns the newest stack traces that fit, with that of `error` as the last. */
function addStackTrace(earlier: string[], error: unknown, countMax = Infinity): string[] {
  const stack = (error as Error | undefined)?.stack;
  const all = stack ? [...earlier, shorten(String(stack))] : [...earlier];

  const isTooLarge = () => Buffer.byteLength(JSON.stringify(all)) > STACKTRACE_BYTES_MAX;
  while (all.length > countMax || isTooLarge()) {
    all.shift();
  }
  return all;
}
