// Reads and changes the runs of one queue.
//
// `removeOnComplete` and `removeOnFail` delete nothing here, so that the dashboard and the alerts
// still have the runs. A job that BullMQ would have deleted is *hidden* instead: it is not found or
// listed, and its id is free again.

import type { components, RunDetails, Step } from "../api.js";
import { App } from "../app.js";
import { ClusterBackend } from "../cluster/backend.js";
import { ignoring } from "../cluster/transport.js";
import { Refused } from "../errors.js";
import { type NewJob, PendingAdds } from "./adds.js";
import {
  deduplicationOf,
  hash,
  isGeneratedId,
  type JobsOptions,
  type KeepJobs,
  keyOf,
  REPLACEMENT_WAIT,
  toCallFields,
  toKeepJobs,
  toName,
} from "./options.js";
import {
  endOf,
  generatedId,
  hasEnded,
  type JobArguments,
  type JobState,
  type Notes,
  readArguments,
  readNotes,
  retentionOf,
  type RunView,
  stateOf,
  withUpdatedData,
} from "./records.js";

/** Name of the job in sched that stands for a queue, without that of its application. */
export const TASK_SUFFIX = "process";

const DEFAULT_PREFIX = "bull";

/** The same deadline as an `App` has by default. */
const DEADLINE_MS = 10_000;

/** Maximum number of entries in a page of a list. */
const PAGE_SIZE = "1000";

/** Number of runs that are read or changed at once. */
const REQUESTS_AT_ONCE = 100;

/**
 * A list of ended jobs stops after this many hidden ones in a row. With `removeOnComplete: true`,
 * it would otherwise read a week of runs to find nothing.
 */
const HIDDEN_IN_A_ROW_MAX = 100;

/** The states of the runs that stand for the jobs in a state. */
const RUN_STATES: Record<JobState, string[]> = {
  waiting: ["pending"],
  delayed: ["pending"],
  active: ["assigned", "running"],
  completed: ["finished"],
  failed: ["failed", "lost"],
};

export type TaskDetails = components["schemas"]["TaskDetails"];
type Query = Record<string, string | string[]>;

/** A job as the cluster has it. */
export interface StoredJob {
  run: RunDetails;
  id: string;
  state: JobState;
  args: JobArguments;
  notes: Notes;
}

/** All queues of a process share their connections. The environment names the cluster. */
export const cluster = new ClusterBackend({ deadlineMs: DEADLINE_MS });

/** The runs of one queue. */
export class QueueStore {
  /** Each queue is an application of its own, because each has its own workers. */
  readonly app: App;

  /** Name of the queue's task, such as `bull-mail.process`. */
  readonly taskName: string;

  readonly #adds = new PendingAdds((jobs) => this.#send(jobs));

  constructor(
    readonly name: string,
    readonly prefix = DEFAULT_PREFIX,
  ) {
    if (!name) {
      throw new TypeError("Queue name must be provided");
    }
    if (name.includes(":")) {
      throw new RangeError("Queue name cannot contain :");
    }

    this.app = new App(nameApp(prefix, name));
    this.app.backend = cluster;
    this.taskName = `${this.app.name}.${TASK_SUFFIX}`;
  }

  /** Sends a request in the application's namespace, which the id of a run does not need. */
  request<Reply>(method: string, path: string, query: Query = {}, body?: object): Promise<Reply> {
    const { transport } = cluster;
    const target = path.startsWith("/runs/") ? path : transport.inNamespace(path, query);
    return transport.call(method, target, JSON.stringify(body));
  }

  /** Yields the pages of a list, such as `/runs`. The list of a task that is missing is empty. */
  async *listPages<Entry>(kind: string, query: Query): AsyncGenerator<Entry[]> {
    type Page = Record<string, Entry[]> & { next_cursor?: string };

    let position = {};
    while (true) {
      const pageQuery = { limit: PAGE_SIZE, ...query, ...position };
      const page = await this.request<Page>("GET", `/${kind}`, pageQuery).catch(ignoring(404));
      yield page?.[kind] ?? [];

      if (!page?.next_cursor) {
        return;
      }
      position = { cursor: page.next_cursor };
    }
  }

  /** Reads a task. The queue's own exists once it has had a job or a worker. */
  readTask(name = this.taskName): Promise<TaskDetails | undefined> {
    const path = `/tasks/${encodeURIComponent(name)}`;
    return this.request<TaskDetails>("GET", path).catch(ignoring(404));
  }

  /** Creates the queue's task, unless it exists. */
  async createTask(): Promise<void> {
    if (await this.readTask()) {
      return;
    }

    const task = {
      name: this.taskName,
      labels: { app: this.app.name },
      schedule: { manual: true },
      action: { queue: this.app.name, job: true },
    };
    await this.request("POST", "/tasks", {}, task).catch(ignoring(409));
  }

  /** Adds jobs, and returns the run of each. That of a duplicate is the run of the earlier job. */
  add(jobs: JobArguments[]): Promise<string[]> {
    const encode = (args: JobArguments) => {
      const call = JSON.stringify({ job: this.taskName, ...toCallFields(args.opts), args });
      return { opts: args.opts, call };
    };
    return this.#adds.add(jobs.map(encode));
  }

  /** Waits until the cluster has answered all adds so far. */
  flush(): Promise<void> {
    return this.#adds.done;
  }

  async #send(jobs: NewJob[]): Promise<string[]> {
    const conditions = await mapInGroups(jobs, ({ opts }) => this.#chooseIfExists(opts));

    const calls = jobs.map(({ call }, index) => {
      const condition = conditions[index];
      if (!condition) {
        return call;
      }

      const maxWait = condition === "replace" ? REPLACEMENT_WAIT : undefined;
      const fields = JSON.stringify({ if_exists: condition, max_wait: maxWait });
      return `${fields.slice(0, -1)},${call.slice(1)}`;
    });
    return cluster.sendInBatches(calls);
  }

  /**
   * Returns the field `if_exists` of a job's call. The node decides what is a duplicate, so callers
   * that race agree. But it knows nothing of hidden jobs, so one that is in the way is removed
   * first.
   */
  async #chooseIfExists(opts: JobsOptions): Promise<string | undefined> {
    const key = keyOf(opts);
    if (!key) {
      return undefined;
    }

    const deduplication = deduplicationOf(opts);
    if (deduplication?.replace) {
      // The node would also replace a job that waits for its next attempt, and BullMQ does not.
      const newest = (opts.attempts ?? 1) > 1 ? await this.#readNewest(key) : undefined;
      const hasStarted = newest && !hasEnded(newest.state) && newest.run.attempts > 0;
      return hasStarted ? undefined : "replace";
    }

    const isNeverKept = [opts.removeOnComplete, opts.removeOnFail].every(
      (option) => toKeepJobs(option).count === 0,
    );
    const isFreeAtEnd = deduplication ? !deduplication.ttl : isNeverKept;
    if (isFreeAtEnd) {
      return "join";
    }

    const earlier = await this.#readNewest(key);
    if (!earlier || !hasEnded(earlier.state) || (await this.#blocksOthers(earlier))) {
      return "reuse";
    }

    // After its `ttl`, a deduplicated job is not hidden, so it must stay.
    if (deduplication) {
      return "join";
    }
    await this.remove(earlier.run);
    return "reuse";
  }

  /** Whether a job that has ended still makes others with its key duplicates. */
  async #blocksOthers(job: StoredJob): Promise<boolean> {
    const deduplication = deduplicationOf(job.args.opts);
    if (!deduplication) {
      return this.#isKept(job);
    }

    const { timestamp = 0 } = job.args;
    return Date.now() < timestamp + (deduplication.ttl ?? 0);
  }

  async #readNewest(key: string): Promise<StoredJob | undefined> {
    const query = { task: this.taskName, external_id: key, limit: "1" };
    for await (const [newest] of this.listPages<RunView>("runs", query)) {
      if (newest) {
        return this.read(newest.run);
      }
    }
    return undefined;
  }

  /** Reads the job with an id, unless it is hidden. */
  async find(id: string): Promise<StoredJob | undefined> {
    const job = await this.#readById(id);
    return job?.id === id && (await this.#isKept(job)) ? job : undefined;
  }

  async #readById(id: string): Promise<StoredJob | undefined> {
    if (!isGeneratedId(id)) {
      return this.#readNewest(toName(id));
    }

    const task = await this.readTask();
    return task && Number.isSafeInteger(Number(id)) ? this.read(`${task.id}:${id}`) : undefined;
  }

  /** Reads the job of a run, also if it is hidden. */
  async read(runId: string): Promise<StoredJob | undefined> {
    const run = await this.request<RunDetails>("GET", `/runs/${runId}`).catch(ignoring(404));
    const state = run && stateOf(run);
    if (!run || !state) {
      return undefined;
    }

    const notes = readNotes(run.result);
    const firstArgs = readArguments(run.args ?? notes.job);
    const args = run.steps ? withUpdatedData(firstArgs, await this.readSteps(runId)) : firstArgs;
    return { run, id: String(args.opts.jobId || generatedId(runId)), state, args, notes };
  }

  async readSteps(runId: string): Promise<Step[]> {
    const path = `/runs/${runId}/steps`;
    const page = await this.request<{ steps: Step[] }>("GET", path).catch(ignoring(404));
    return page?.steps ?? [];
  }

  /**
   * Whether BullMQ would still have a job.
   *
   * @param newerCount - Number of the jobs that have ended in the same state since, if it is known.
   */
  async #isKept(job: StoredJob, newerCount?: number): Promise<boolean> {
    if (!hasEnded(job.state)) {
      return true;
    }

    const { age = Infinity, count = -1 } = limitsOf(job, job.state);
    if (Date.now() > endOf(job.run) + 1000 * age) {
      return false;
    }
    if (count < 0) {
      return true;
    }
    return (newerCount ?? (await this.#countNewer(job, count))) < count;
  }

  /** Counts the jobs that have ended in the same state since a job, up to `countMax`. */
  async #countNewer(job: StoredJob, countMax: number): Promise<number> {
    if (countMax === 0) {
      return 0;
    }

    let count = 0;
    for await (const run of this.listRuns(job.state)) {
      if (run.run === job.run.run || count === countMax) {
        break;
      }
      count++;
    }
    return count;
  }

  /** Yields the runs of the jobs in a state, also hidden ones, the newest first. */
  async *listRuns(state: JobState): AsyncGenerator<RunView> {
    for await (const runs of this.listRunPages(state)) {
      yield* runs;
    }
  }

  /** Yields the same runs as `listRuns`, a page at a time. */
  async *listRunPages(state: JobState): AsyncGenerator<RunView[]> {
    const query = { task: this.taskName, state: RUN_STATES[state] };
    for await (const page of this.listPages<RunView>("runs", query)) {
      yield page.filter((run) => stateOf(run) === state);
    }
  }

  /** Yields the jobs in a state that are not hidden, the newest first. */
  async *listJobs(state: JobState): AsyncGenerator<StoredJob> {
    let newerCount = 0;
    let hiddenInARow = 0;

    for await (const run of this.listRuns(state)) {
      const job = await this.read(run.run);
      if (job?.state !== state) {
        continue;
      }

      if (await this.#isKept(job, newerCount)) {
        hiddenInARow = 0;
        yield job;
      } else {
        hiddenInARow++;
      }

      newerCount++;
      if (hiddenInARow === HIDDEN_IN_A_ROW_MAX) {
        return;
      }
    }
  }

  /**
   * Removes the job of a run: cancels it if it waits, dismisses it if it has failed, and deletes it
   * if it has completed. Returns false if the job is active, or has left its state meanwhile.
   */
  async remove(run: RunView): Promise<boolean> {
    const path = `/runs/${run.run}`;

    try {
      switch (stateOf(run)) {
        case "active":
          return false;
        case "completed":
          await this.request("DELETE", path);
          return true;
        case "failed":
          await this.request("POST", `${path}/cancel`);
          return true;
        default:
          await this.request("POST", `${path}/cancel?only_pending=true`);
          return true;
      }
    } catch (error) {
      const status = error instanceof Refused ? error.httpError.status : undefined;
      if (status !== 404 && status !== 409) {
        throw error;
      }
      return status === 404;
    }
  }
}

function limitsOf({ args, notes, run }: StoredJob, state: "completed" | "failed"): KeepJobs {
  // An attempt that has crashed has left no notes, and those of an earlier one do not apply.
  const isFromLastAttempt = notes.attemptsStarted === run.attempts;
  return isFromLastAttempt && notes.keep ? notes.keep : retentionOf(state, args.opts);
}

/** Returns the name of a queue's application, such as `bull-mail`. No two queues share one. */
export function nameApp(prefix: string, queue: string): string {
  const name = `${prefix}-${queue}`;
  const isUnambiguous = /^\w{1,30}$/.test(prefix) && /^[\w-]{1,60}$/.test(queue);
  if (isUnambiguous) {
    return name;
  }

  const readablePart = name.replace(/[^\w-]/g, "_").slice(0, 60);
  return `${readablePart}-${hash(`${prefix}:${queue}`).slice(0, 12)}`;
}

/** Does some work for each item, `REQUESTS_AT_ONCE` at a time, and returns the results in order. */
export async function mapInGroups<Item, Result>(
  items: Item[],
  work: (item: Item) => Promise<Result>,
): Promise<Result[]> {
  const results: Result[] = [];
  for (let start = 0; start < items.length; start += REQUESTS_AT_ONCE) {
    const group = items.slice(start, start + REQUESTS_AT_ONCE);
    results.push(...(await Promise.all(group.map(work))));
  }
  return results;
}
