// The handle that `enqueue` returns. It is an interface because it has two implementations: one for
// a real cluster, and one for the fake queue in tests.

import type { Duration } from "./duration.js";

/** The state of a call at one moment. */
export interface Status {
  /**
   * State of the call's run. It is `PENDING` while it waits, and `TERMINATED` after a cancel.
   * `FINISHED`, `FAILED`, `TERMINATED` and `LOST` end the wait of `handle.result`.
   */
  state: "PENDING" | "ASSIGNED" | "RUNNING" | "LOST" | "FINISHED" | "FAILED" | "TERMINATED";

  /** The percentage that the running attempt has last reported, from 0 to 100, or else `null`. */
  progress: number | null;

  /** The message that was reported together with `progress`, or else an empty text. */
  message: string;

  /** Why the call has failed, or why it waits. It is empty if there is no reason. */
  reason: string;

  /** Name of the step for which a suspended call waits, or else `null`. */
  step: string | null;
}

/**
 * An enqueued call of a job.
 *
 * @example
 * ```ts
 * const double = app.job("double", (number: number) => 2 * number);
 * const handle = await double.enqueue(21);
 *
 * console.log(await handle.result({ timeout: "1m" })); // 42
 * const { state } = await handle.status();
 * console.log(state); // FINISHED
 * ```
 */
export interface Handle<Result> {
  /**
   * Id of the call's run, such as `42:7`. Pass it to `job.handle(id)` to get a handle again later.
   */
  readonly id: string;

  /**
   * Waits for the call to end. It keeps waiting through an outage of the cluster.
   *
   * @param options - How long to wait.
   * @returns The handler's result, as the output of the job's `result` schema if it has one.
   * @throws `JobFailed` if the call has failed for good, or is lost.
   * @throws `JobCancelled` if the call was cancelled.
   * @throws `ResultNotStored` if the call has finished, but its result could not be stored.
   * @throws `InvalidValue` if the result does not match this program's `result` schema.
   * @throws `ResultTimeout` if the call has not ended within `timeout`.
   * @throws `Unreachable` if requests are failing when `timeout` ends.
   * @throws `Refused` if the cluster has no such call of this job.
   */
  result(options?: {
    /**
     * Longest wait. The call goes on after it. With 0, only an ended call returns its result.
     *
     * @defaultValue No limit.
     */
    timeout?: Duration;
  }): Promise<Result>;

  /**
   * Reads the call's state, without waiting for its end.
   *
   * @returns The state, the progress and the reason.
   * @throws `Refused` if the cluster has no such call of this job.
   * @throws `Unreachable` if no node responds within the application's `deadline`.
   */
  status(): Promise<Status>;

  /**
   * Answers a `steps.wait` of the call. An early answer is kept until a wait takes it.
   *
   * @param name - Name of the step.
   * @param value - The answer, with up to 1 MiB as JSON.
   * @throws `InvalidValue` if JSON cannot carry the value.
   * @throws `Refused` if the answer is late, too large or differs from an earlier one, or if the
   *   cluster has no such call of this job.
   * @throws `Unreachable` if no node responds within the application's `deadline`.
   */
  answer(name: string, value: unknown): Promise<void>;

  /**
   * Cancels the call. A waiting call never starts, and a running handler has its `signal` aborted.
   * A call that has already ended keeps its result.
   *
   * @throws `Refused` if the cluster has no such call of this job.
   * @throws `Unreachable` if no node responds within the application's `deadline`.
   *
   * @example
   * ```ts
   * const remind = app.job("remind", () => {});
   * const handle = await remind.enqueue(undefined, { delay: "1h" });
   *
   * await handle.cancel();
   * const { state } = await handle.status();
   * console.log(state); // TERMINATED
   * ```
   */
  cancel(): Promise<void>;
}
