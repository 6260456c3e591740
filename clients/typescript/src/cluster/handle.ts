import { setTimeout as sleep } from "node:timers/promises";
import type { RunDetails, TaskDetails } from "../api.js";
import { type Duration, now, toMilliseconds } from "../duration.js";
import { JobCancelled, JobFailed, Refused, ResultTimeout, Unreachable } from "../errors.js";
import type { Handle } from "../handle.js";
import type { AnyJob } from "../job.js";
import { checkOptions } from "../options.js";
import type { Transport } from "./transport.js";

/** Maximum duration of one long poll. The limit lets the client notice an unresponsive node, and gives other waiting calls their turn. */
const WAIT_MS_MAX = 5000;
/**
 * How much longer to wait for the last response after the caller's timeout has expired. With this extra time, `result` can return the
 * result of an ended job even if the timeout is 0.
 */
const LAST_ANSWER_MS = 2000;
/** Poll interval while the cluster is unreachable. `result` keeps waiting through an outage. */
const OUTAGE_PAUSE_MS = 500;
/** Longest delay that `setTimeout` accepts. If the delay is longer, the timer fires at once. */
const TIMER_MS_MAX = 2 ** 31 - 1;

/** @internal */
export class ClusterHandle implements Handle<unknown> {
  readonly #transport: Transport;
  readonly #job: AnyJob;

  constructor(
    transport: Transport,
    job: AnyJob,
    readonly id: number,
  ) {
    this.#transport = transport;
    this.#job = job;
  }

  async result(options: { timeout?: Duration } = {}): Promise<unknown> {
    checkOptions("result", options, ["timeout"]);
    const { timeout } = options;
    const timeoutMs = timeout === undefined ? Infinity : toMilliseconds("timeout", timeout);
    const subject = `${this.#job.name} (task ${this.id})`;
    const ended = await within(timeoutMs + LAST_ANSWER_MS, this.#waitForRun(now() + timeoutMs));
    if (!ended) throw new ResultTimeout(`${subject} has not ended within ${timeoutMs} ms; \`schedcli explain ${this.id}\` says why`);
    if (ended.state === "TERMINATED") throw new JobCancelled(`${subject} was cancelled`);
    if (!("run" in ended)) throw new JobFailed(`${subject} has ended without a run; see \`schedcli explain ${this.id}\``);
    if (ended.state !== "FINISHED") throw new JobFailed(`${subject} has failed: ${ended.reason}`);
    return this.#job.decodeResult(ended.result);
  }

  /**
   * Waits for the task's last run to end, and returns that run. If the task ends without any run, this returns the task. Waiting for the
   * task alone is not enough, because a dequeued task ends before its run does.
   */
  async #waitForRun(until: number): Promise<RunDetails | TaskDetails | undefined> {
    const task = await this.#waitForEnd<TaskDetails>(`/tasks/${this.id}`, until);
    return task?.runs_created ? this.#waitForEnd<RunDetails>(`/runs/${this.id}:${task.runs_created}`, until) : task;
  }

  async #waitForEnd<Subject extends RunDetails | TaskDetails>(path: string, until: number): Promise<Subject | undefined> {
    do {
      const waitMs = Math.max(0, Math.min(until - now(), WAIT_MS_MAX));
      const subject = await this.#read<Subject>(`${path}?wait=${waitMs}ms`, waitMs).catch((error: unknown) => {
        if (!(error instanceof Unreachable) || now() + OUTAGE_PAUSE_MS >= until) throw error;
        return sleep(OUTAGE_PAUSE_MS, undefined);
      });
      if (subject && hasEnded(subject)) return subject;
    } while (now() < until);
    return undefined;
  }

  /**
   * Reads a task or run. Throws if the task belongs to another job, so that a user-supplied id cannot be used to read or cancel unrelated
   * work.
   */
  async #read<Subject extends RunDetails | TaskDetails>(path: string, waitMs?: number): Promise<Subject> {
    const subject = await this.#transport.call<Subject>({ method: "GET", path }, { waitMs });
    const { document } = subject as { document?: { action?: { payload?: { job?: unknown } } } };
    if ("run" in subject || document?.action?.payload?.job === this.#job.name) return subject;
    throw new Refused({ status: 404, code: "not_found", title: "Not Found", detail: `task ${this.id} is not a call of ${this.#job.name}` });
  }

  async cancel(): Promise<void> {
    const path = `/tasks/${this.id}`;
    // Leave an ended task alone: a dequeue would change its state to TERMINATED.
    if (hasEnded(await this.#read(path))) return;
    await this.#transport.call({ method: "DELETE", path: `${path}?kill=true` });
  }
}

function hasEnded({ state }: RunDetails | TaskDetails): boolean {
  return state === "FINISHED" || state === "FAILED" || state === "TERMINATED" || state === "LOST";
}

/** Returns the value of a promise, or `undefined` if the promise is still pending after `ms`. */
function within<T>(ms: number, promise: Promise<T>): Promise<T | undefined> {
  if (ms > TIMER_MS_MAX) return promise;
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => resolve(undefined), ms);
    void promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
