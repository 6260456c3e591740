import type { Assignment } from "./api.js";

/** The second argument of a handler. */
export interface Context {
  /** Aborts at a cancel, a time limit, a lost lease, or the end of the worker's grace. The handler's result no longer counts then. */
  readonly signal: AbortSignal;
  /** The run, such as `42:1`. It is the same in all attempts, so it can be an idempotency key for other systems. */
  readonly run: string;
  /** From 1. A failure uses a try. */
  readonly tryNumber: number;
  /** From 1. A snooze or a lost worker also uses an attempt. */
  readonly attemptNumber: number;
  /** When the run was to start. */
  readonly scheduledAt: Date;
  /** All that the node has sent, such as `traceparent`, `params` and `inputs`. */
  readonly assignment: Assignment;
  /** Reports progress, from 0 to 100. */
  readonly progress: (percent: number, message?: string) => void;
}

/** @internal */
export class AttemptContext implements Context {
  // Made on demand: it costs more than the rest of an empty job.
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
