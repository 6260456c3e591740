import { setTimeout as sleep } from "node:timers/promises";
import type { RunDetails } from "../api.js";
import { type Duration, now, toMilliseconds } from "../duration.js";
import {
  JobCancelled,
  JobFailed,
  Refused,
  ResultNotStored,
  ResultTimeout,
  Unreachable,
} from "../errors.js";
import type { Handle, Status } from "../handle.js";
import type { AnyJob } from "../job.js";
import { checkOptions } from "../options.js";
import { encodeValue } from "../values.js";
import { jobsOfHandles } from "../tags.js";
import { ignoring, type Transport } from "./transport.js";

/**
 * Maximum duration of one long poll. The limit lets the client notice an unresponsive node, and
 * gives other waiting calls their turn.
 */
const WAIT_MS_MAX = 5000;

/**
 * How much longer to wait for the last response after the caller's timeout has expired. With this
 * extra time, `result` can return the result of an ended job even if the timeout is 0.
 */
const LAST_REPLY_MS = 2000;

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
    readonly id: string,
  ) {
    this.#transport = transport;
    this.#job = job;
    jobsOfHandles.set(this, job);
  }

  async result(options: { timeout?: Duration } = {}): Promise<unknown> {
    checkOptions("result", options, ["timeout"]);
    const { timeout } = options;
    const timeoutMs = timeout === undefined ? Infinity : toMilliseconds("timeout", timeout);

    const until = now() + timeoutMs;
    const endedRun = await within(timeoutMs + LAST_REPLY_MS, this.#waitForEnd(until));

    const subject = `${this.#job.name} (run ${this.id})`;
    if (!endedRun) {
      throw new ResultTimeout(
        `${subject} has not ended within ${timeoutMs} ms; \`schedcli explain ${this.id}\` says why`,
      );
    }
    if (endedRun.state === "TERMINATED") {
      throw new JobCancelled(`${subject} was cancelled`);
    }
    if (endedRun.state !== "FINISHED") {
      throw new JobFailed(`${subject} has failed: ${endedRun.reason}`);
    }
    if (endedRun.reason_code === "result_dropped") {
      throw new ResultNotStored(`${subject} has finished, but ${endedRun.reason}`);
    }

    return this.#job.decodeResult(endedRun.result);
  }

  /** Polls the run until it has ended. Returns `undefined` if the time `until` comes first. */
  async #waitForEnd(until: number): Promise<RunDetails | undefined> {
    do {
      const timeLeftMs = Math.max(0, until - now());
      try {
        const run = await this.#read(Math.min(timeLeftMs, WAIT_MS_MAX));
        if (hasEnded(run)) {
          return run;
        }
      } catch (error) {
        const mayRetry = error instanceof Unreachable && now() + OUTAGE_PAUSE_MS < until;
        if (!mayRetry) {
          throw error;
        }
        await sleep(OUTAGE_PAUSE_MS);
      }
    } while (now() < until);

    return undefined;
  }

  /**
   * Reads the run. Throws if it belongs to another job, so that a user-supplied id cannot be used
   * to read or cancel unrelated work.
   */
  async #read(waitMs?: number): Promise<RunDetails> {
    const path = `/runs/${this.id}?wait=${waitMs ?? 0}ms`;
    const run = await this.#transport.call<RunDetails>("GET", path, undefined, waitMs);

    if (run.name !== this.#job.taskName) {
      throw new Refused({
        status: 404,
        code: "not_found",
        title: "Not Found",
        detail: `run ${this.id} is not a call of ${this.#job.name}`,
      });
    }
    return run;
  }

  async status(): Promise<Status> {
    const { state, progress, reason, awaited_step } = await this.#read();
    return {
      state: state as Status["state"],
      progress: progress?.percent ?? null,
      message: progress?.message ?? "",
      reason: reason ?? "",
      step: awaited_step ?? null,
    };
  }

  async answer(name: string, value: unknown): Promise<void> {
    const body = await encodeValue(JSON.stringify({ name }), value);

    // Reading the run checks that it belongs to this job.
    await this.#read();
    await sendAnswer(this.#transport, `/runs/${this.id}/answer`, body);
  }

  async cancel(): Promise<void> {
    // Leave an ended call alone: a cancel would dismiss its failure.
    const run = await this.#read();
    if (hasEnded(run)) {
      return;
    }

    // Status 409 means that the call has ended meanwhile.
    await this.#transport.call("POST", `/runs/${this.id}/cancel`).catch(ignoring(409));
  }
}

/**
 * @internal Sends an answer, and logs the node's warnings. The node warns if the run has no such
 * open wait, because the name may be mistyped.
 */
export async function sendAnswer(transport: Transport, path: string, body: string): Promise<void> {
  const { warnings = [] } = await transport.call<{ warnings?: string[] }>("POST", path, body);
  for (const warning of warnings) {
    console.error("sched: %s", warning);
  }
}

function hasEnded({ state }: RunDetails): boolean {
  return ["FINISHED", "FAILED", "TERMINATED", "LOST"].includes(state);
}

/** Returns the value of a promise, or `undefined` if the promise is still pending after `ms`. */
function within<T>(ms: number, promise: Promise<T>): Promise<T | undefined> {
  if (ms > TIMER_MS_MAX) {
    return promise;
  }

  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => resolve(undefined), ms);
    void promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
