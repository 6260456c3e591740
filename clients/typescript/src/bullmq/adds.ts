// Sends the jobs of a queue in the order in which they were added.
//
// BullMQ has one connection, so even adds that nobody awaits keep their order, and `close` comes
// after them. Here, one request is under way for each queue, and the adds that arrive meanwhile
// share the next.

import { BATCH_BYTES_MAX, BATCH_CALLS_MAX } from "../cluster/backend.js";
import { Refused } from "../errors.js";
import type { JobsOptions } from "./options.js";

/** The field `if_exists`, which is added when a call is sent, takes less than this many bytes. */
const CONDITION_BYTES_MAX = 32;

/** @internal A job that is about to be sent. */
export interface NewJob {
  opts: JobsOptions;

  /** The call as JSON, so that the application may go on to change its data. */
  call: string;
}

/** One call of `add` or `addBulk`. */
interface Add {
  jobs: NewJob[];
  resolve(runs: string[]): void;
  reject(error: unknown): void;
}

/** @internal The adds of one queue that the cluster has not answered yet. */
export class PendingAdds {
  /** Settles when all adds so far have been answered. It never rejects. */
  done: Promise<void> = Promise.resolve();

  readonly #send: (jobs: NewJob[]) => Promise<string[]>;
  #waiting: Add[] = [];
  #isSending = false;

  /** @param send - Stores jobs, and returns their runs. */
  constructor(send: (jobs: NewJob[]) => Promise<string[]>) {
    this.#send = send;
  }

  /** Stores jobs after all earlier ones, and returns their runs. */
  add(jobs: NewJob[]): Promise<string[]> {
    return new Promise((resolve, reject) => {
      this.#waiting.push({ jobs, resolve, reject });
      if (!this.#isSending) {
        this.done = this.#sendAll();
      }
    });
  }

  async #sendAll(): Promise<void> {
    this.#isSending = true;
    while (this.#waiting.length > 0) {
      await this.#sendTogether(this.#takeBatch());
    }
    this.#isSending = false;
  }

  /** Takes the first add, and as many more as fit into the same request. */
  #takeBatch(): Add[] {
    let addCount = 0;
    let jobCount = 0;
    let bytes = 0;

    for (const { jobs } of this.#waiting) {
      jobCount += jobs.length;
      for (const { call } of jobs) {
        bytes += Buffer.byteLength(call) + CONDITION_BYTES_MAX;
      }

      if (addCount > 0 && (jobCount > BATCH_CALLS_MAX || bytes > BATCH_BYTES_MAX)) {
        break;
      }
      addCount++;
    }
    return this.#waiting.splice(0, addCount);
  }

  async #sendTogether(adds: Add[]): Promise<void> {
    try {
      const runs = await this.#send(adds.flatMap((add) => add.jobs));
      for (const add of adds) {
        add.resolve(runs.splice(0, add.jobs.length));
      }
    } catch (error) {
      await this.#handleFailure(adds, error);
    }
  }

  async #handleFailure(adds: Add[], error: unknown): Promise<void> {
    // The cluster has stored none of these jobs, and only one of the adds may be to blame.
    const isInvalid = error instanceof Refused && error.httpError.code === "invalid";
    if (isInvalid && adds.length > 1) {
      for (const add of adds) {
        await this.#sendTogether([add]);
      }
      return;
    }

    // In an outage, the adds that wait would each add their own deadline to those before them.
    const failed = error instanceof Refused ? adds : [...adds, ...this.#waiting.splice(0)];
    for (const add of failed) {
      add.reject(error);
    }
  }
}
