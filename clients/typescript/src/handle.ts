// The handle that `enqueue` returns. It is an interface because it has two implementations: one for a real cluster, and one for the fake
// queue in tests.

import type { Duration } from "./duration.js";

/** An enqueued call of a job. */
export interface Handle<Result> {
  /** Id of the call's run, such as `42:7`. Pass it to `job.handle(id)` to get a handle again later. */
  readonly id: string;
  /**
   * Waits for the job to end, and returns its result. By default there is no timeout. Throws `JobFailed`, `JobCancelled`, `ResultNotStored`
   * or `ResultTimeout`.
   */
  result(options?: { timeout?: Duration }): Promise<Result>;
  /**
   * Cancels the call. A waiting call never starts, and a running handler has its `signal` aborted. A call that has already ended keeps its
   * result.
   */
  cancel(): Promise<void>;
}
