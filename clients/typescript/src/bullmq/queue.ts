import { ignoring } from "../cluster/transport.js";
import { SchedError } from "../errors.js";
import { Job } from "./job.js";
import { checkJob, type JobsOptions, type RepeatOptions } from "./options.js";
import {
  endOf,
  hasEnded,
  idOf,
  type JobArguments,
  type JobState,
  type RunView,
} from "./records.js";
import {
  idOfRepeatable,
  type JobSchedulerJson,
  type JobTemplate,
  Schedulers,
} from "./schedulers.js";
import { mapInGroups, QueueStore, type StoredJob } from "./store.js";
import { QueueBase, refuseMethods, unsupported, warnNotHonoured } from "./unsupported.js";

/**
 * A kind of jobs to count or list. `wait` is another name of `waiting`, which includes the jobs
 * with a priority and those of a paused queue. So `prioritized` and `paused` are always empty, as
 * are `waiting-children` and `repeat`.
 */
export type JobType = JobState | "wait" | "prioritized" | "paused" | "waiting-children" | "repeat";

/** The state of the jobs of each type, or `undefined` for a type that is always empty. */
const STATES: Record<JobType, JobState | undefined> = {
  active: "active",
  completed: "completed",
  delayed: "delayed",
  failed: "failed",
  waiting: "waiting",
  wait: "waiting",
  paused: undefined,
  prioritized: undefined,
  "waiting-children": undefined,
  repeat: undefined,
};

/** The types that a method takes if it gets none. */
const DEFAULT_TYPES: JobType[] = [
  "active",
  "completed",
  "delayed",
  "failed",
  "prioritized",
  "waiting",
  "waiting-children",
];

/** Options of a queue. Those that only tune Redis are accepted, and have no effect. */
export interface QueueOptions {
  /** Not used. `SCHED_ENDPOINT` and `SCHED_TOKEN` name the cluster. */
  connection?: unknown;

  /** Sets queues with the same name apart. The default is `"bull"`. */
  prefix?: string;

  /** Options of all jobs. A job's own options replace them key by key. */
  defaultJobOptions?: JobsOptions;
}

/** A job for `addBulk`. */
export interface BulkJob<Data = any, Name extends string = string> {
  /** Name of the job. */
  name: Name;

  /** Data of the job. */
  data: Data;

  /** Options of the job. */
  opts?: JobsOptions;
}

/**
 * Adds, finds and removes the jobs of a queue. In the cluster, the queue `mail` is the job
 * `bull-mail.process`.
 *
 * Each method that reaches the cluster throws `Refused` if it rejects the request, and
 * `Unreachable` if no node responds within 10 s. The queue emits `waiting`, `removed`, `cleaned`,
 * `paused` and `resumed` for what this object has done.
 */
export class Queue<Data = any, Result = any, Name extends string = string> extends QueueBase {
  /** Set once `close` has been called. */
  closing: Promise<void> | undefined;

  readonly #store: QueueStore;
  readonly #schedulers: Schedulers;

  /**
   * Creates a queue, without connecting to the cluster.
   *
   * @param name - Name of the queue, without a colon.
   * @param opts - Prefix, and defaults of the jobs.
   */
  constructor(
    name: string,
    /** The queue's options. */
    readonly opts: QueueOptions = {},
  ) {
    super(name, "Queue", ["progress"]);
    this.#store = new QueueStore(name, opts.prefix);
    this.#schedulers = new Schedulers(this.#store);

    const { settings, telemetry } = opts as { settings?: object; telemetry?: unknown };
    if (settings && "repeatStrategy" in settings) {
      throw unsupported("setting repeatStrategy");
    }
    if (telemetry) {
      warnNotHonoured("option telemetry");
    }
  }

  /** A copy of the option with this name. */
  get defaultJobOptions(): JobsOptions {
    return { ...this.opts.defaultJobOptions };
  }

  /** The queue's prefix and name, such as `bull:mail`. */
  get qualifiedName(): string {
    return `${this.#store.prefix}:${this.name}`;
  }

  /**
   * Adds a job, and returns when a majority of the nodes has stored it.
   *
   * @param name - Name of the job.
   * @param data - Data of the job, with up to 1 MiB as JSON.
   * @param opts - Options of the job.
   * @returns The job. For a duplicate, it has the id of the earlier job, and the new data.
   * @throws `SchedError` for an option that is not supported.
   */
  async add(name: Name, data: Data, opts?: JobsOptions): Promise<Job<Data, Result, Name>> {
    if (opts?.repeat) {
      return this.#addRepeatable(name, data, opts.repeat, opts);
    }

    const [job] = await this.addBulk([{ name, data, opts }]);
    this.emit("waiting", job);
    return job!;
  }

  /**
   * Adds jobs. Up to 500 jobs and 1 MiB are stored together, or not at all.
   *
   * @param jobs - The jobs. If any is invalid, none is added.
   * @returns The jobs, in the same order.
   * @throws `SchedError` for an option that is not supported.
   */
  async addBulk(jobs: BulkJob<Data, Name>[]): Promise<Job<Data, Result, Name>[]> {
    const argsList = jobs.map(({ name, data, opts }) => this.#toArguments(name, data, opts));
    const runs = await this.#store.add(argsList);
    return argsList.map((args, index) => new Job(this.#store, runs[index], args));
  }

  #toArguments(name: string, givenData: unknown, ownOptions?: JobsOptions): JobArguments {
    const data = givenData === undefined ? {} : givenData;
    const opts = { ...this.opts.defaultJobOptions, ...ownOptions };

    if (opts.repeat) {
      throw unsupported("option repeat in addBulk or defaultJobOptions");
    }
    checkJob(name, data, opts);
    return { name, data, opts, timestamp: opts.timestamp || Date.now() };
  }

  /**
   * Reads a job.
   *
   * @param id - Id of the job.
   * @returns The job, or `undefined` if the queue has none with this id.
   */
  async getJob(id: string): Promise<Job<Data, Result, Name> | undefined> {
    const stored = id ? await this.#store.find(String(id)) : undefined;
    return stored && this.#toJob(stored);
  }

  #toJob(stored: StoredJob): Job<Data, Result, Name> {
    return Job.fromStored(this.#store, stored) as Job<Data, Result, Name>;
  }

  /**
   * Reads the state of a job.
   *
   * @param id - Id of the job.
   * @returns The state, or `"unknown"` if the queue has no such job.
   */
  async getJobState(id: string): Promise<JobState | "unknown"> {
    const stored = await this.#store.find(String(id));
    return stored?.state ?? "unknown";
  }

  /**
   * Lists jobs, in the order in which they were added or have ended. Each job costs a request.
   *
   * @param types - The types of jobs. The default is all.
   * @param start - Position of the first job of each type, from 0.
   * @param end - Position of the last job of each type. The default, -1, means the end.
   * @param asc - Whether the oldest job comes first.
   * @returns The jobs, one type after the other.
   */
  async getJobs(
    types: JobType | JobType[] = [],
    start = 0,
    end = -1,
    asc = false,
  ): Promise<Job<Data, Result, Name>[]> {
    const jobs: Job<Data, Result, Name>[] = [];
    for (const state of statesOf([types].flat())) {
      const range = { start, end, asc };
      const stored = hasEnded(state)
        ? await takeRange(this.#store.listJobs(state), range)
        : await this.#readUnfinished(state, range);
      jobs.push(...stored.map((job) => this.#toJob(job)));
    }
    return jobs;
  }

  /** No unfinished job is hidden, so only the jobs in the range are read. */
  async #readUnfinished(state: JobState, range: Range): Promise<StoredJob[]> {
    const runs = await takeRange(this.#store.listRuns(state), range);
    const jobs = await mapInGroups(runs, (run) => this.#store.read(run.run));
    return jobs.filter((job) => job !== undefined);
  }

  /**
   * Lists the waiting jobs, the oldest first.
   *
   * @param start - Position of the first job, from 0.
   * @param end - Position of the last job. The default, -1, means the end.
   * @returns The jobs.
   */
  getWaiting(start = 0, end = -1): Promise<Job<Data, Result, Name>[]> {
    return this.getJobs("waiting", start, end, true);
  }

  /**
   * Lists the jobs that workers have, the oldest first.
   *
   * @param start - Position of the first job, from 0.
   * @param end - Position of the last job. The default, -1, means the end.
   * @returns The jobs.
   */
  getActive(start = 0, end = -1): Promise<Job<Data, Result, Name>[]> {
    return this.getJobs("active", start, end, true);
  }

  /**
   * Lists the delayed jobs, the oldest first.
   *
   * @param start - Position of the first job, from 0.
   * @param end - Position of the last job. The default, -1, means the end.
   * @returns The jobs.
   */
  getDelayed(start = 0, end = -1): Promise<Job<Data, Result, Name>[]> {
    return this.getJobs("delayed", start, end, true);
  }

  /**
   * Lists the completed jobs, the newest first.
   *
   * @param start - Position of the first job, from 0.
   * @param end - Position of the last job. The default, -1, means the end.
   * @returns The jobs.
   */
  getCompleted(start = 0, end = -1): Promise<Job<Data, Result, Name>[]> {
    return this.getJobs("completed", start, end);
  }

  /**
   * Lists the failed jobs, the newest first.
   *
   * @param start - Position of the first job, from 0.
   * @param end - Position of the last job. The default, -1, means the end.
   * @returns The jobs.
   */
  getFailed(start = 0, end = -1): Promise<Job<Data, Result, Name>[]> {
    return this.getJobs("failed", start, end);
  }

  /**
   * Counts jobs. The counts of completed and failed jobs include those that `removeOnComplete` and
   * `removeOnFail` hide.
   *
   * @param types - The types of jobs. The default is all.
   * @returns The number of jobs of each type.
   */
  async getJobCounts(...types: JobType[]): Promise<Record<string, number>> {
    const task = await this.#store.readTask();
    const { waiting = 0, scheduled = 0, running = 0, finished = 0, failed = 0 } = task?.job ?? {};
    const counts = { waiting, delayed: scheduled, active: running, completed: finished, failed };

    const entries = (types.length > 0 ? types : DEFAULT_TYPES).map((type) => {
      const state = stateOfType(type);
      return [type, state ? counts[state] : 0];
    });
    return Object.fromEntries(entries);
  }

  /**
   * Counts the jobs of some types together.
   *
   * @param types - The types of jobs. The default is all.
   * @returns The sum.
   */
  async getJobCountByTypes(...types: JobType[]): Promise<number> {
    const counts = await this.getJobCounts(...types);
    return Object.values(counts).reduce((sum, count) => sum + count, 0);
  }

  /**
   * Counts the jobs that have not started.
   *
   * @returns The number of waiting and delayed jobs.
   */
  count(): Promise<number> {
    return this.getJobCountByTypes("waiting", "delayed");
  }

  /**
   * Counts the waiting jobs.
   *
   * @returns Their number, with the jobs that have a priority.
   */
  getWaitingCount(): Promise<number> {
    return this.getJobCountByTypes("waiting");
  }

  /**
   * Counts the jobs that workers have.
   *
   * @returns Their number, with the jobs that are only prefetched.
   */
  getActiveCount(): Promise<number> {
    return this.getJobCountByTypes("active");
  }

  /**
   * Counts the delayed jobs.
   *
   * @returns Their number, without the next job of each scheduler.
   */
  getDelayedCount(): Promise<number> {
    return this.getJobCountByTypes("delayed");
  }

  /**
   * Counts the completed jobs.
   *
   * @returns Their number, with the jobs that `removeOnComplete` hides.
   */
  getCompletedCount(): Promise<number> {
    return this.getJobCountByTypes("completed");
  }

  /**
   * Counts the failed jobs.
   *
   * @returns Their number, with the jobs that `removeOnFail` hides.
   */
  getFailedCount(): Promise<number> {
    return this.getJobCountByTypes("failed");
  }

  /**
   * Exists for code that adds this count to that of the waiting jobs, which includes it here.
   *
   * @returns 0.
   */
  getPrioritizedCount(): Promise<number> {
    return this.getJobCountByTypes("prioritized");
  }

  /**
   * Counts the workers that can take the queue's jobs.
   *
   * @returns Their number.
   */
  async getWorkersCount(): Promise<number> {
    const task = await this.#store.readTask();
    return task?.job?.workers ?? 0;
  }

  /** Lets no further job start on any worker, until `resume`. Active jobs go on. */
  async pause(): Promise<void> {
    await this.#store.createTask();
    await this.#store.request("POST", `/tasks/${this.#store.taskName}/pause`, {}, {});
    this.emit("paused");
  }

  /** Lets jobs start again. */
  async resume(): Promise<void> {
    await this.#store.request("POST", `/tasks/${this.#store.taskName}/resume`).catch(ignoring(404));
    this.emit("resumed");
  }

  /**
   * Reads whether the queue is paused.
   *
   * @returns Whether the application or an operator has paused it.
   */
  async isPaused(): Promise<boolean> {
    const task = await this.#store.readTask();
    return task?.paused ?? false;
  }

  /**
   * Removes a job, which frees its id.
   *
   * @param id - Id of the job.
   * @returns 0 if a worker has the job, and otherwise 1.
   */
  async remove(id: string): Promise<number> {
    const stored = await this.#store.find(String(id));
    if (stored && !(await this.#store.remove(stored.run))) {
      return 0;
    }

    this.emit("removed", id);
    return 1;
  }

  /**
   * Removes the waiting jobs.
   *
   * @param delayed - Whether to remove the delayed jobs too.
   */
  async drain(delayed = false): Promise<void> {
    // A delayed job can come due meanwhile, so the waiting jobs go last.
    if (delayed) {
      await this.#removeAll("delayed");
    }
    await this.#removeAll("waiting");
  }

  /**
   * Removes old jobs of one type.
   *
   * @param grace - Jobs that have ended or come due within this many milliseconds stay.
   * @param limit - Maximum number of jobs, the oldest first. 0 means no limit.
   * @param type - The type of jobs, except `active`.
   * @returns The ids of the removed jobs.
   */
  async clean(grace: number, limit: number, type: JobType = "completed"): Promise<string[]> {
    const state = stateOfType(type);
    if (state === "active") {
      throw unsupported("Queue.clean of active jobs");
    }

    const ids = state ? await this.#removeOld(state, Date.now() - grace, limit || Infinity) : [];
    this.emit("cleaned", ids, type);
    return ids;
  }

  async #removeOld(state: JobState, until: number, limit: number): Promise<string[]> {
    const oldRuns: RunView[] = [];
    for await (const run of this.#store.listRuns(state)) {
      if (await this.#isOlder(run, state, until)) {
        oldRuns.push(run);
      }
    }

    const oldest = oldRuns.reverse().slice(0, limit);
    const areRemoved = await mapInGroups(oldest, (run) => this.#store.remove(run));
    return oldest.filter((_, index) => areRemoved[index]).map(idOf);
  }

  async #isOlder(run: RunView, state: JobState, until: number): Promise<boolean> {
    if (state !== "delayed") {
      return endOf(run) <= until;
    }

    // The times of a delayed run lie ahead. Only its arguments say when it was added.
    const job = await this.#store.read(run.run);
    return (job?.args.timestamp ?? 0) <= until;
  }

  async #removeAll(state: JobState): Promise<void> {
    for await (const runs of this.#store.listRunPages(state)) {
      await mapInGroups(runs, (run) => this.#store.remove(run));
    }
  }

  /**
   * Removes all jobs and schedulers. The queue's page in the dashboard stays.
   *
   * @param options - What happens to active jobs.
   * @throws `Error` if jobs are active and `force` is not set. The queue then stays paused.
   */
  async obliterate(
    options: {
      /** Whether to cancel the active jobs. */
      force?: boolean;
    } = {},
  ): Promise<void> {
    await this.pause();
    if (!options.force && (await this.getActiveCount()) > 0) {
      throw new Error("Cannot obliterate queue with active jobs");
    }

    for (const { key } of await this.#schedulers.list()) {
      await this.#schedulers.remove(key);
    }
    for await (const { run } of this.#store.listRuns("active")) {
      await this.#store.request("POST", `/runs/${run}/cancel`).catch(ignoring(409));
    }
    for (const state of ["delayed", "waiting", "failed", "completed"] as const) {
      await this.#removeAll(state);
    }
    await this.resume();
  }

  /**
   * Gives each failed job one more attempt.
   *
   * @param options - Which jobs.
   * @throws `SchedError` with the ids of the jobs that stay failed, because an unfinished job has
   *   their deduplication id or their scheduler. All other jobs are retried.
   */
  async retryJobs(
    options: {
      /** Only `"failed"` is supported. */
      state?: string;

      /** Only jobs that have failed by this time, in milliseconds since 1970. */
      timestamp?: number;
    } = {},
  ): Promise<void> {
    const { state = "failed", timestamp = Infinity } = options;
    if (state !== "failed") {
      throw unsupported("Queue.retryJobs of completed jobs");
    }

    // List them all first, because a retried job can fail again at once.
    const failedJobs = await takeRange(this.#store.listJobs("failed"), ALL_OLDEST_FIRST);
    const jobs = failedJobs.filter((job) => endOf(job.run) <= timestamp);

    const outcomes = await mapInGroups(jobs, (job) => this.#retryIfFailed(job));
    const leftIds = jobs.filter((_, index) => !outcomes[index]).map((job) => job.id);
    if (leftIds.length > 0) {
      const cause = "an unfinished job has their deduplication id or their scheduler";
      throw new SchedError(`some jobs were not retried, because ${cause}: ${leftIds.join(", ")}`);
    }
  }

  /** Retries a job. Returns false if the cluster has refused that, and the job is still failed. */
  async #retryIfFailed({ run }: StoredJob): Promise<boolean> {
    const reply = await this.#store.request("POST", `/runs/${run.run}/retry`).catch(ignoring(409));
    if (reply) {
      return true;
    }

    const current = await this.#store.read(run.run);
    return current?.state !== "failed";
  }

  /**
   * Creates or changes a job scheduler. An equal upsert changes nothing. A scheduler skips its
   * times while one of its jobs waits, and its jobs never overlap.
   *
   * @param id - Id of the scheduler.
   * @param repeat - Its times.
   * @param template - Name, data and options of its jobs. They also get the queue's defaults.
   * @returns A description of its jobs, which is not itself in the queue.
   */
  async upsertJobScheduler(
    id: string,
    repeat: RepeatOptions,
    template: JobTemplate<Data> = {},
  ): Promise<Job<Data, Result, Name>> {
    const job = this.#toTemplate(template.name ?? id, template.data, template.opts);
    const args = await this.#schedulers.upsert({ id, repeat, job, isAligned: false });
    return new Job(this.#store, undefined, args);
  }

  async #addRepeatable(
    name: Name,
    data: Data,
    repeat: RepeatOptions,
    { jobId, repeat: _repeat, ...opts }: JobsOptions,
  ): Promise<Job<Data, Result, Name>> {
    const id = idOfRepeatable(name, repeat, jobId);
    const job = this.#toTemplate(name, data, opts);

    const args = await this.#schedulers.upsert({ id, repeat, job, jobId, isAligned: true });
    return new Job(this.#store, undefined, args);
  }

  #toTemplate(name: string, data: unknown = {}, ownOptions?: JobsOptions): JobArguments {
    // The times of a scheduler replace any delay, as in BullMQ.
    const { delay: _delay, ...opts } = { ...this.opts.defaultJobOptions, ...ownOptions };
    return { name, data, opts };
  }

  /**
   * Removes a job scheduler.
   *
   * @param id - Id of the scheduler.
   * @returns Whether it has existed.
   */
  removeJobScheduler(id: string): Promise<boolean> {
    return this.#schedulers.remove(id);
  }

  /**
   * Reads a job scheduler.
   *
   * @param id - Id of the scheduler.
   * @returns The scheduler, or `undefined` if there is none with this id.
   */
  getJobScheduler(id: string): Promise<JobSchedulerJson<Data> | undefined> {
    return this.#schedulers.get(id);
  }

  /**
   * Lists the job schedulers.
   *
   * @param start - Position of the first scheduler, from 0.
   * @param end - Position of the last scheduler. The default, -1, means the end.
   * @param asc - Whether the scheduler that is due next comes first, and not last.
   * @returns The schedulers.
   */
  async getJobSchedulers(start = 0, end = -1, asc = false): Promise<JobSchedulerJson<Data>[]> {
    const schedulers = await this.#schedulers.list();
    return takeRange(schedulers.reverse(), { start, end, asc });
  }

  /**
   * Counts the job schedulers.
   *
   * @returns Their number.
   */
  async getJobSchedulersCount(): Promise<number> {
    const schedulers = await this.#schedulers.list();
    return schedulers.length;
  }

  /**
   * Lists the repeatable jobs of BullMQ 5, and the job schedulers.
   *
   * @param start - Position of the first one, from 0.
   * @param end - Position of the last one. The default, -1, means the end.
   * @param asc - Whether the one that is due next comes first, and not last.
   * @returns The same as `getJobSchedulers`.
   */
  getRepeatableJobs(start = 0, end = -1, asc = false): Promise<JobSchedulerJson<Data>[]> {
    return this.getJobSchedulers(start, end, asc);
  }

  /**
   * Removes a repeatable job of BullMQ 5.
   *
   * @param name - Name with which it was added.
   * @param repeat - Its option `repeat`.
   * @param jobId - Its option `jobId`.
   * @returns Whether it has existed.
   */
  removeRepeatable(name: Name, repeat: RepeatOptions, jobId?: string): Promise<boolean> {
    return this.#schedulers.remove(idOfRepeatable(name, repeat, jobId));
  }

  /**
   * Removes a repeatable job of BullMQ 5.
   *
   * @param key - Its `key` from `getRepeatableJobs`.
   * @returns Whether it has existed.
   */
  removeRepeatableByKey(key: string): Promise<boolean> {
    return this.#schedulers.remove(key);
  }

  /** Waits until the cluster has responded, and has accepted the token. */
  async waitUntilReady(): Promise<void> {
    await this.#store.readTask();
  }

  /** Waits until the cluster has answered all adds. A queue keeps no process alive after that. */
  close(): Promise<void> {
    this.closing ??= this.#store.flush();
    return this.closing;
  }

  /** The same as `close`. */
  disconnect(): Promise<void> {
    return this.close();
  }
}

/** A part of a list, as Redis counts: both ends are included, and -1 is the last position. */
interface Range {
  start: number;
  end: number;

  /** Whether positions count from the oldest entry. */
  asc: boolean;
}

const ALL_OLDEST_FIRST: Range = { start: 0, end: -1, asc: true };

/** Returns a range of entries that come with the newest first. Reads no more than it needs. */
async function takeRange<Entry>(
  newestFirst: AsyncIterable<Entry> | Entry[],
  { start, end, asc }: Range,
): Promise<Entry[]> {
  const needsAll = asc || start < 0 || end < 0;

  const entries: Entry[] = [];
  for await (const entry of newestFirst) {
    entries.push(entry);
    if (!needsAll && entries.length > end) {
      break;
    }
  }

  const ordered = asc ? entries.reverse() : entries;
  return ordered.slice(start, end === -1 ? undefined : end + 1);
}

function stateOfType(type: JobType): JobState | undefined {
  if (!Object.hasOwn(STATES, type)) {
    throw new RangeError(`type: ${type}; expected one of ${Object.keys(STATES).join(", ")}`);
  }
  return STATES[type];
}

function statesOf(types: JobType[]): Set<JobState> {
  const states = (types.length > 0 ? types : DEFAULT_TYPES).map(stateOfType);
  return new Set(states.filter((state) => state !== undefined));
}

refuseMethods(Queue.prototype, "Queue", [
  "addJobLog",
  "exportPrometheusMetrics",
  "getCountsPerPriority",
  "getDebounceJobId",
  "getDeduplicationJobId",
  "getDependencies",
  "getGlobalConcurrency",
  "getGlobalRateLimit",
  "getJobLogs",
  "getMeta",
  "getMetrics",
  "getPrioritized",
  "getQueueEvents",
  "getRanges",
  "getRateLimitTtl",
  "getVersion",
  "getWaitingChildren",
  "getWaitingChildrenCount",
  "getWorkers",
  "isMaxed",
  "promoteJobs",
  "rateLimit",
  "recordJobCountsMetric",
  "removeDebounceKey",
  "removeDeduplicationKey",
  "removeDeprecatedPriorityKey",
  "removeGlobalConcurrency",
  "removeGlobalRateLimit",
  "removeOrphanedJobs",
  "removeRateLimitKey",
  "setGlobalConcurrency",
  "setGlobalRateLimit",
  "trimEvents",
  "updateJobProgress",
]);
