// The options of a job, and their translation into those of a call.

import { createHash } from "node:crypto";
import { toText } from "../duration.js";
import { checkInteger } from "../options.js";
import { unsupported } from "./unsupported.js";

/** The priority of a job without one, which is the highest that a node has. */
export const PRIORITY_OF_OTHERS = 100;

/** BullMQ's priorities up to this number each have a level of their own. */
const EXACT_PRIORITY_MAX = 100;

/** The lowest priority of BullMQ 5. That of BullMQ 6 is one less. */
const PRIORITY_MAX = 2 ** 21;

/** Number of the levels that the priorities above `EXACT_PRIORITY_MAX` share. */
const SHARED_LEVELS = 100;

/** The most tries that a node allows. */
const ATTEMPTS_MAX = 1000;

/** A name that a node takes as it is. The length leaves room for a prefix. */
const PLAIN_NAME = /^[!-~]{1,128}$/;

/** Begins the key of a job with the option `deduplication`. No key of a `jobId` has a space. */
export const DEDUPLICATION_PREFIX = "deduplication ";

/** @internal BullMQ lets replacements postpone a job for ever, so this must be very long. */
export const REPLACEMENT_WAIT = "365d";

/** The options that make a job a part of a flow, or change its place in the queue. */
const REFUSED_OPTIONS = [
  "lifo",
  "parent",
  "failParentOnFailure",
  "continueParentOnFailure",
  "ignoreDependencyOnFailure",
  "removeDependencyOnFailure",
];

/** Which completed or failed jobs count as kept. A job must meet both limits. */
export interface KeepJobs {
  /** Maximum age in seconds, from the job's end. */
  age?: number;

  /** Number of the newest jobs that are kept. */
  count?: number;
}

/** The delay before a further attempt. */
export interface BackoffOptions {
  /** `"fixed"`, `"exponential"`, or a type that the worker's `backoffStrategy` knows. */
  type: string;

  /** The first delay, in milliseconds. */
  delay?: number;

  /** The share of each delay, from 0 to 1, by which chance may shorten it. */
  jitter?: number;
}

/** Makes further jobs with the same id duplicates, until the first has ended. */
export interface DeduplicationOptions {
  /** The id that duplicates share. */
  id: string;

  /** The first job also blocks others after its end, until it is this many milliseconds old. */
  ttl?: number;

  /** Whether a further job replaces the first while that has not started. */
  replace?: boolean;

  /** Whether each replacement starts `ttl` anew. It needs `replace`. */
  extend?: boolean;
}

/** The times of a job scheduler. It needs either `pattern` or `every`. */
export interface RepeatOptions {
  /** A cron expression with five fields, or six with the seconds first. */
  pattern?: string;

  /** An interval in milliseconds. */
  every?: number;

  /** Time zone of `pattern`. The default is the zone of this process. */
  tz?: string;

  /** No job runs before this time. */
  startDate?: Date | string | number;

  /** No job runs after this time. */
  endDate?: Date | string | number;

  /** Maximum number of jobs. */
  limit?: number;

  /** Whether a new or changed scheduler runs its first job at once. */
  immediately?: boolean;

  /** In the option `repeat` of a job, the id of the scheduler. */
  key?: string;

  /** In the option `repeat` of a job, sets apart schedulers that are otherwise equal. */
  jobId?: string;
}

/** Options of a job. Those that BullMQ does not know are stored for the processor. */
export interface JobsOptions {
  /** Time until the job is due, in milliseconds. The default is 0. */
  delay?: number;

  /** Time from which `delay` counts, in milliseconds since 1970. The default is now. */
  timestamp?: number;

  /**
   * From 1, the highest, to 2,097,152. Jobs with 0, the default, come before all others. Above 100,
   * priorities that differ by less than a tenth may count as equal.
   */
  priority?: number;

  /** Maximum number of attempts, up to 1,000. The default is one. */
  attempts?: number;

  /** Delay before a further attempt. A number means a fixed one in milliseconds, by default 0. */
  backoff?: number | BackoffOptions;

  /** The job's own id. A further job with this id is a duplicate, as long as the first is kept. */
  jobId?: string;

  /** Merges jobs that have the same id. It cannot be combined with `jobId`. */
  deduplication?: DeduplicationOptions;

  /** The older name of `deduplication`. */
  debounce?: DeduplicationOptions;

  /** `true` keeps no completed job, and a number keeps the newest. The default keeps all. */
  removeOnComplete?: boolean | number | KeepJobs;

  /** The same for failed jobs. */
  removeOnFail?: boolean | number | KeepJobs;

  /** Creates a job scheduler in place of a job, as in BullMQ 5. */
  repeat?: RepeatOptions;

  /** In a job that a scheduler has created, the id of that scheduler. */
  repeatJobKey?: string;

  /** Maximum size of the job's data as JSON, in bytes. No job can exceed 1 MiB. */
  sizeLimit?: number;

  /** Maximum number of stack traces that the job keeps. */
  stackTraceLimit?: number;
}

/** @internal Throws if BullMQ would refuse a job, or if it has an option that is not supported. */
export function checkJob(name: string, data: unknown, opts: JobsOptions): void {
  for (const option of REFUSED_OPTIONS) {
    if (opts[option as keyof JobsOptions]) {
      throw unsupported(`option ${option}`);
    }
  }

  checkInteger("priority", opts.priority ?? 0, 0, PRIORITY_MAX);
  checkInteger("attempts", Number(opts.attempts ?? 0), 0, ATTEMPTS_MAX);
  if (opts.jobId && isGeneratedId(String(opts.jobId))) {
    throw new RangeError("Custom Id cannot be integers");
  }
  checkDeduplication(opts);

  if (opts.sizeLimit && Buffer.byteLength(JSON.stringify(data)) > opts.sizeLimit) {
    throw new RangeError(`The size of job ${name} exceeds the limit ${opts.sizeLimit} bytes`);
  }
}

function checkDeduplication(opts: JobsOptions): void {
  const deduplication = deduplicationOf(opts);
  if (!deduplication) {
    return;
  }

  if (!deduplication.id) {
    throw new TypeError("Deduplication id must be provided");
  }
  if (opts.jobId) {
    throw unsupported("option deduplication beside jobId");
  }
  if (deduplication.extend && !deduplication.replace) {
    throw unsupported("option deduplication.extend without replace");
  }
  for (const [option, value] of Object.entries(deduplication)) {
    if (value && !["id", "ttl", "replace", "extend"].includes(option)) {
      throw unsupported(`option deduplication.${option}`);
    }
  }
}

/** @internal */
export function deduplicationOf(opts: JobsOptions): DeduplicationOptions | undefined {
  return opts.deduplication ?? opts.debounce;
}

/** @internal Whether an id is the number of a run, and not a job's own. */
export function isGeneratedId(id: string): boolean {
  return /^(0|[1-9]\d*)$/.test(id);
}

/** @internal Returns a text as it is if a node takes it as a name, and otherwise its hash. */
export function toName(text: string): string {
  return PLAIN_NAME.test(text) ? text : `~${hash(text)}`;
}

/** @internal Returns 32 hexadecimal digits. */
export function hash(text: string): string {
  return createHash("sha256").update(text).digest("hex").slice(0, 32);
}

/** @internal Returns the key by which a job's duplicates are recognised, if it can have any. */
export function keyOf(opts: JobsOptions): string | undefined {
  if (opts.jobId) {
    return toName(String(opts.jobId));
  }

  const deduplication = deduplicationOf(opts);
  return deduplication && DEDUPLICATION_PREFIX + toName(String(deduplication.id));
}

/** @internal Returns the fields of `POST /calls` that follow from a job's options. */
export function toCallFields(opts: JobsOptions): object {
  const key = keyOf(opts);

  return {
    ...toStart(opts),
    priority: opts.priority ? convertPriority(opts.priority) : undefined,
    tries: Number(opts.attempts) || undefined,
    key,
    // The index of external ids finds a call at once, also long after its end.
    external_id: key,
  };
}

function toStart({ delay = 0, timestamp }: JobsOptions): { delay?: string; at?: string } {
  if (!(delay > 0)) {
    return {};
  }

  // A plain delay counts by the cluster's clock, which may differ from this machine's.
  return timestamp ? { at: new Date(timestamp + delay).toISOString() } : { delay: toText(delay) };
}

/** @internal Returns a node's priority, from 99 down to -100, for one from 1 to `PRIORITY_MAX`. */
export function convertPriority(priority: number): number {
  if (priority <= EXACT_PRIORITY_MAX) {
    return PRIORITY_OF_OTHERS - priority;
  }

  const position = Math.log(priority / EXACT_PRIORITY_MAX);
  const lastPosition = Math.log(PRIORITY_MAX / EXACT_PRIORITY_MAX);
  return -Math.ceil(SHARED_LEVELS * (position / lastPosition));
}

/** @internal Converts `removeOnComplete` or `removeOnFail` to its long form. */
export function toKeepJobs(option: JobsOptions["removeOnComplete"]): KeepJobs {
  if (typeof option === "number") {
    return { count: option };
  }
  if (option === true) {
    return { count: 0 };
  }
  return option || {};
}
