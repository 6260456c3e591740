import type { Assignment } from "./api.js";
import type { AnyJob } from "./job.js";
import { type StepHost, Steps } from "./steps.js";

/**
 * @internal The header with which a schedule gives its call the time of the occurrence, in
 * milliseconds since 1970.
 */
export const OCCURRENCE_HEADER = "sched-occurrence";

/**
 * The second argument of a handler. It describes the attempt, and gives access to its steps.
 *
 * @example
 * ```ts
 * const sum = app.job("sum", (numbers: number[], context) => {
 *   let total = 0;
 *   for (const [index, number] of numbers.entries()) {
 *     context.signal.throwIfAborted();
 *     context.progress((100 * index) / numbers.length, "adding");
 *     total += number;
 *   }
 *   return total;
 * });
 *
 * console.log(await runJob(sum, [1, 2, 3])); // 6
 * ```
 */
export interface Context {
  /**
   * A signal that is aborted if the run is cancelled, exceeds a time limit or loses its lease, or
   * if the worker's grace period for shutdown ends. Its `reason` is then a `Stopped`. What a
   * handler returns after it may have seen the signal does not count.
   */
  readonly signal: AbortSignal;

  /** Name of the job, without that of its application. */
  readonly job: string;

  /** Values from the hooks around the call's enqueue. */
  readonly headers: Readonly<Record<string, string>>;

  /** Id of the run, such as `42:1`. */
  readonly run: string;

  /**
   * The run's idempotency key, for systems that must act once. It is the same in all attempts. A
   * subtask keeps it even if it gets a new run.
   */
  readonly key: string;

  /** Number of this try, from 1. It grows only when the job fails. */
  readonly tryNumber: number;

  /**
   * Number of this attempt, from 1. Unlike `tryNumber`, it also grows after a snooze or a lost
   * worker.
   */
  readonly attemptNumber: number;

  /** The time for which the run was scheduled. */
  readonly scheduledAt: Date;

  /** The complete assignment that the node sent, including `traceparent`, `params` and `inputs`. */
  readonly assignment: Assignment;

  /**
   * Stores the handler's progress, sleeps, and waits for answers and subtasks.
   *
   * @throws `TypeError` if a hook around the attempt reads it before the handler has started.
   */
  readonly steps: Steps;

  /**
   * Reports progress, which `handle.status` shows. Each report restarts the `progressTimeout`.
   *
   * @param percent - Progress from 0 to 100. It is rounded, and limited to this range.
   * @param message - What the handler is doing. It is cut off after 1,000 characters.
   */
  readonly progress: (percent: number, message?: string) => void;
}

/** @internal */
export class AttemptContext implements Context {
  // The controller is created on first use, because creating it costs more than all the other work
  // of running an empty job.
  #controller: AbortController | undefined;

  /** Whether `signal` was read. If not, an abort cannot have cut the handler's work short. */
  hasReadSignal = false;

  /** Makes `supervise` stop waiting for the handler. */
  interrupt!: (cause: unknown) => void;

  /** The first snooze that the job's code has created. */
  snooze: Error | undefined;

  /**
   * The JSON that an attempt stores if it fails or snoozes, with up to 16 KiB. The next attempt
   * gets it as the `last_result` of its assignment.
   */
  resultForNextTry: string | undefined;

  /** Names the kind of work in a job that does several kinds. Failures are grouped by it. */
  label: string | undefined;

  readonly startedAt = Date.now();

  #job: AnyJob | undefined;
  #steps: Steps | undefined;

  constructor(
    readonly assignment: Assignment,
    readonly progress: Context["progress"],
    readonly host: StepHost,
  ) {}

  get steps(): Steps {
    if (!this.#job) {
      throw new TypeError("only a handler can use steps");
    }

    this.#steps ??= new Steps(this, this.#job);
    return this.#steps;
  }

  /**
   * Runs a handler until it ends or one of its steps ends the attempt, and then waits for the
   * running steps.
   */
  async supervise(job: AnyJob, handler: () => unknown): Promise<unknown> {
    this.#job = job;

    try {
      const result = await new Promise((resolve, reject) => {
        this.interrupt = reject;
        Promise.resolve(handler()).then(resolve, reject);
      });

      // A framework may have caught a snooze that the handler has thrown.
      if (this.snooze) {
        throw this.snooze;
      }
      return result;
    } catch (error) {
      this.#steps?.halt(error);
      throw error;
    } finally {
      if (this.#steps || this.assignment.has_newer_steps) {
        await this.steps.close();
      }
    }
  }

  get signal(): AbortSignal {
    this.hasReadSignal = true;
    this.#controller ??= new AbortController();
    return this.#controller.signal;
  }

  get job(): string {
    return this.assignment.name?.replace(/^[^.]*\./, "") ?? "";
  }

  get headers(): Record<string, string> {
    const { [OCCURRENCE_HEADER]: _occurrence, ...headers } = this.assignment.headers ?? {};
    return headers;
  }

  get run(): string {
    return this.assignment.run;
  }

  get key(): string {
    return this.assignment.key ?? this.run;
  }

  get tryNumber(): number {
    return this.assignment.try_number;
  }

  get attemptNumber(): number {
    return this.assignment.attempt_number;
  }

  get scheduledAt(): Date {
    const occurrence = Number(this.assignment.headers?.[OCCURRENCE_HEADER]);
    return new Date(occurrence || this.assignment.scheduled_at_ms);
  }

  abort(reason: unknown): void {
    // The worker ends a stopped attempt whose promise has become garbage. From now on, only the
    // handler may keep that promise alive.
    const weakInterrupt = this.interrupt && new WeakRef(this.interrupt);
    if (!this.#controller?.signal.aborted) {
      this.interrupt = (cause) => weakInterrupt?.deref()?.(cause);
    }

    this.#controller ??= new AbortController();
    this.#controller.abort(reason);
  }
}
