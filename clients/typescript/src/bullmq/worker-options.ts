// What an application gives to a `Worker`.

import type { Job } from "./job.js";
import type { KeepJobs } from "./options.js";

/**
 * The function that works on a job. If it throws, the attempt fails.
 *
 * @param job - The job.
 * @param token - Id of the attempt.
 * @param signal - Aborted if the run is cancelled, or has moved to another worker. Only a function
 *   that declares three parameters gets it.
 * @returns The job's `returnvalue`, with up to 1 MiB as JSON.
 */
export type Processor<Data = any, Result = any, Name extends string = string> = (
  job: Job<Data, Result, Name>,
  token?: string,
  signal?: AbortSignal,
) => Promise<Result>;

/** Options of a worker. Those that only tune Redis are accepted, and have no effect. */
export interface WorkerOptions {
  /** Not used. `SCHED_ENDPOINT` and `SCHED_TOKEN` name the cluster. */
  connection?: unknown;

  /** Sets queues with the same name apart. The default is `"bull"`. */
  prefix?: string;

  /** A name that the dashboard shows as the worker's label `bullmq-name`. */
  name?: string;

  /** Whether the worker starts by itself, which is the default. Otherwise call `run`. */
  autorun?: boolean;

  /** Maximum number of jobs at once, from 1, the default, to 1,000. */
  concurrency?: number;

  /** Limits the starts of all workers of the queue together. */
  limiter?: {
    /** Maximum number of starts in any window. */
    max: number;

    /** Length of the window, in milliseconds. */
    duration: number;
  };

  /** How long the cluster waits for a silent worker, in milliseconds. It is at least 10,000. */
  lockDuration?: number;

  /** With 0, a job fails if its worker is lost. Otherwise it fails at the fifth loss. */
  maxStalledCount?: number;

  /** A job that has started this often fails in place of a further start. */
  maxStartedAttempts?: number;

  /** The default of the jobs' option with this name. */
  removeOnComplete?: KeepJobs;

  /** The default of the jobs' option with this name. */
  removeOnFail?: KeepJobs;

  /** Further settings. */
  settings?: {
    /**
     * Computes the delays of a `backoff` with an own type.
     *
     * @param attemptsMade - Number of the failed attempts, with the current one.
     * @param type - The type in the job's `backoff`.
     * @param error - What the processor has thrown.
     * @param job - The job.
     * @returns The delay in milliseconds, or -1 to fail the job.
     */
    backoffStrategy?(
      attemptsMade: number,
      type?: string,
      error?: Error,
      job?: Job,
    ): number | Promise<number>;
  };
}
