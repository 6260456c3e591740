// The handle that `enqueue` returns. It is an interface because it has two implementations: one for
// a real cluster, and one for the fake queue in tests.

import type { Duration } from "./duration.js";

/** The state of a call at one moment. */
export interface Status {
  state: "PENDING" | "ASSIGNED" | "RUNNING" | "LOST" | "FINISHED" | "FAILED" | "TERMINATED";

  /** The percentage that the running attempt has last reported, together with `message`. */
  progress: number | null;

  message: string;

  /** Why the call has failed, or waits for another attempt. */
  reason: string;
}

/** An enqueued call of a job. */
export interface Handle<Result> {
  /**
   * Id of the call's run, such as `42:7`. Pass it to `job.handle(id)` to get a handle again later.
   */
  readonly id: string;

  /**
   * Waits for the job to end, and returns its result. By default there is no timeout. Throws
   * `JobFailed`, `JobCancelled`, `ResultNotStored` or `ResultTimeout`.
   */
  result(options?: { timeout?: Duration }): Promise<Result>;

  /** Returns the call's state and progress, without waiting. */
  status(): Promise<Status>;

  /**
   * Answers the call's `steps.wait` with this name. An early answer is kept. A late or conflicting
   * answer throws `Refused`.
   */
  answer(name: string, value: unknown): Promise<void>;

  /**
   * Cancels the call. A waiting call never starts, and a running handler has its `signal` aborted.
   * A call that has already ended keeps its result.
   */
  cancel(): Promise<void>;
}
