import type { Assignment } from "./api.js";

/** The second argument of a handler. */
export interface Context {
  /**
   * A signal that is aborted if the run is cancelled, exceeds a time limit or loses its lease, or if the worker's grace period for shutdown
   * ends. Once the signal is aborted, the handler's result is ignored.
   */
  readonly signal: AbortSignal;
  /** Name of the job, without that of its application. */
  readonly job: string;
  /** Values from the hooks around the call's enqueue. */
  readonly headers: Readonly<Record<string, string>>;
  /** Id of the run, such as `42:1`. It is the same in all attempts, so it can be an idempotency key for other systems. */
  readonly run: string;
  /** Number of this try, from 1. It grows only when the job fails. */
  readonly tryNumber: number;
  /** Number of this attempt, from 1. Unlike `tryNumber`, it also grows after a snooze or a lost worker. */
  readonly attemptNumber: number;
  /** The time for which the run was scheduled. */
  readonly scheduledAt: Date;
  /** The complete assignment that the node sent, including `traceparent`, `params` and `inputs`. */
  readonly assignment: Assignment;
  /** Reports progress, from 0 to 100. */
  readonly progress: (percent: number, message?: string) => void;
}

/** @internal */
export class AttemptContext implements Context {
  // The controller is created on first use, because creating it costs more than all the other work of running an empty job.
  #controller: AbortController | undefined;
  hasReadSignal = false;

  constructor(
    readonly assignment: Assignment,
    readonly progress: Context["progress"],
  ) {}

  get signal(): AbortSignal {
    this.hasReadSignal = true;
    return (this.#controller ??= new AbortController()).signal;
  }

  get job(): string {
    return this.assignment.name?.replace(/^[^.]*\./, "") ?? "";
  }

  get headers(): Record<string, string> {
    return this.assignment.headers ?? {};
  }

  get run(): string {
    return this.assignment.run;
  }

  get tryNumber(): number {
    return this.assignment.try_number;
  }

  get attemptNumber(): number {
    return this.assignment.attempt_number;
  }

  get scheduledAt(): Date {
    return new Date(this.assignment.scheduled_at_ms);
  }

  abort(reason: unknown): void {
    (this.#controller ??= new AbortController()).abort(reason);
  }
}
