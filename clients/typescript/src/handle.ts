// The handle that `enqueue` returns. It is an interface, because a real cluster and the fake queue of tests each implement it.

import type { Duration } from "./duration.js";

/** An enqueued call of a job. */
export interface Handle<Result> {
  /** Id of its task. `job.handle(id)` makes a handle from it. */
  readonly id: number;
  /** Waits for the end, by default without a limit. Throws `JobFailed`, `JobCancelled`, `ResultNotStored` or `ResultTimeout`. */
  result(options?: { timeout?: Duration }): Promise<Result>;
  /** Removes the call, or aborts the signal of its handler. A call that has ended keeps its result. */
  cancel(): Promise<void>;
}
