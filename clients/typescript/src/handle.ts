// The handle that `enqueue` returns. It is an interface because it has two implementations: one for a real cluster, and one for the fake
// queue in tests.

import type { Duration } from "./duration.js";

/** An enqueued call of a job. */
export interface Handle<Result> {
  /** Id of the task that was created for this call. Pass it to `job.handle(id)` to get a handle again later. */
  readonly id: number;
  /**
   * Waits for the job to end, and returns its result. By default there is no timeout. Throws `JobFailed`, `JobCancelled`, `ResultNotStored`
   * or `ResultTimeout`.
   */
  result(options?: { timeout?: Duration }): Promise<Result>;
  /**
   * Cancels the call. A waiting call is removed, and a running handler has its `signal` aborted. A call that has already ended keeps its
   * result.
   */
  cancel(): Promise<void>;
}
