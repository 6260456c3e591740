// What a run stores of a job, and how its state reads in BullMQ's terms.
//
// - The run's *arguments* are what the producer has given.
// - Its *result* has the notes of the newest attempt that has left any. A failed attempt leaves
//   them too, and the next attempt gets them as its `last_result`.
// - Its *steps* are the versions of the data that `job.updateData` has stored.

import type { components, Step } from "../api.js";
import { DEDUPLICATION_PREFIX, type JobsOptions, type KeepJobs, toKeepJobs } from "./options.js";

/** @internal A run as lists and events show it. */
export type RunView = components["schemas"]["RunView"];

/** The state of a job. Jobs with a priority, and those of a paused queue, are `waiting`. */
export type JobState = "waiting" | "delayed" | "active" | "completed" | "failed";

/** The progress of a job. It may have up to 1,000 characters as JSON. */
export type JobProgress = number | string | boolean | object;

/** @internal The arguments of a call. The name comes first, so that lists of calls show it. */
export interface JobArguments {
  name: string;
  data?: unknown;
  opts: JobsOptions;

  /** Time at which the job was added. The jobs of a scheduler have none. */
  timestamp?: number;
}

/** @internal The result of an attempt. */
export interface Notes {
  returnvalue?: unknown;

  /** Stands for a `returnvalue` that a node would refuse, such as half of a surrogate pair. */
  returnvalueJson?: string;

  attemptsMade?: number;

  /** Number of the attempt that has left the notes. */
  attemptsStarted?: number;

  progress?: JobProgress;
  failedReason?: string;
  stacktrace?: string[];

  /** The job's `removeOnComplete` or `removeOnFail`, or else that of its worker. */
  keep?: KeepJobs;

  /** The arguments without the data, because a finished call gives up large arguments. */
  job?: JobArguments;
}

/** @internal Returns the state of a run's job, or `undefined` if it was cancelled or dismissed. */
export function stateOf(run: RunView): JobState | undefined {
  switch (run.state) {
    case "PENDING":
      return run.delayed_until ? "delayed" : "waiting";
    case "ASSIGNED":
    case "RUNNING":
      return "active";
    case "FINISHED":
      return "completed";
    case "FAILED":
    case "LOST":
      return run.call?.cause ? "failed" : undefined;
    default:
      return undefined;
  }
}

/** @internal Whether a job in this state has ended. */
export function hasEnded(state: JobState | undefined): state is "completed" | "failed" {
  return state === "completed" || state === "failed";
}

/** @internal Returns the time at which a run has ended. For a LOST run it is the last start. */
export function endOf(run: RunView): number {
  return Date.parse(run.ended_at ?? run.started_at ?? run.scheduled_at);
}

/** @internal Returns the id of a job that has none of its own: the number of its run. */
export function generatedId(run: string): string {
  return run.slice(run.indexOf(":") + 1);
}

/** @internal Returns a job's id without its arguments. An unusual own id comes as its hash. */
export function idOf(run: RunView): string {
  const key = run.call?.external_id;
  return key && !key.startsWith(DEDUPLICATION_PREFIX) ? key : generatedId(run.run);
}

/** @internal Reads the result of a run, or the `last_result` of an assignment. */
export function readNotes(result: unknown): Notes {
  return typeof result === "object" && result ? result : {};
}

/** @internal Returns what the processor has returned, or `null`. */
export function returnValueOf({ returnvalue, returnvalueJson }: Notes): unknown {
  return returnvalueJson ? JSON.parse(returnvalueJson) : (returnvalue ?? null);
}

/**
 * @internal Reads the arguments of a call. A run that an operator has started by hand has none, and
 * becomes a job without a name.
 */
export function readArguments(args: unknown): JobArguments {
  const { name, opts, ...others } = (args ?? { data: {} }) as Partial<JobArguments>;
  return { name: name ?? "", opts: opts ?? {}, ...others };
}

/** @internal Returns a job's arguments with the newest data among the steps of its run. */
export function withUpdatedData(args: JobArguments, steps: Step[]): JobArguments {
  const json = steps.at(-1)?.value_json;
  return json ? { ...args, data: JSON.parse(json) } : args;
}

/** @internal Returns the limits within which a job that has ended counts as kept. */
export function retentionOf(state: "completed" | "failed", opts: JobsOptions): KeepJobs {
  return toKeepJobs(state === "completed" ? opts.removeOnComplete : opts.removeOnFail);
}
