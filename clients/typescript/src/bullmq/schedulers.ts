// Job schedulers, and the repeatable jobs of BullMQ 5.
//
// A scheduler is a schedule of the queue's task, as `call.schedule` makes one: a task of its own
// whose runs any worker of the queue turns into calls. Its payload also keeps what the application
// has given, so that an equal upsert can leave it alone.
//
// The calls are detached from those runs, so that they outlive their scheduler. They share a key,
// so that at most one of them runs and one waits.

import { isDeepStrictEqual } from "node:util";
import type { TaskDocument } from "../api.js";
import { ignoring } from "../cluster/transport.js";
import { SCHEDULE_TRIES } from "../job.js";
import {
  checkJob,
  type JobsOptions,
  keyOf,
  PRIORITY_OF_OTHERS,
  type RepeatOptions,
  toCallFields,
  toName,
} from "./options.js";
import type { JobArguments } from "./records.js";
import { cluster, mapInGroups, type QueueStore, TASK_SUFFIX, type TaskDetails } from "./store.js";
import { unsupported } from "./unsupported.js";

/** BullMQ runs the job that was due in an outage, however late that is. */
const GRACE = "365d";

const REPEAT_OPTIONS = [
  "pattern",
  "every",
  "tz",
  "startDate",
  "endDate",
  "limit",
  "immediately",
  "key",
  "jobId",
];

/** What a scheduler makes its jobs of. */
export interface JobTemplate<Data = any> {
  /** Name of the jobs. The default is the id of the scheduler. */
  name?: string;

  /** Data of the jobs, with up to 30 KiB as JSON. */
  data?: Data;

  /** Options of the jobs, without `jobId` and `deduplication`. */
  opts?: JobsOptions;
}

/** A job scheduler. All times are in milliseconds since 1970. */
export interface JobSchedulerJson<Data = any> {
  /** Id of the scheduler. */
  key: string;

  /** Name of its jobs. */
  name: string;

  /** The option `jobId` of a repeatable job. */
  id?: string;

  /** Time of its next job. */
  next?: number;

  /** Its cron expression. */
  pattern?: string;

  /** Its interval, in milliseconds. */
  every?: number;

  /** Time zone of `pattern`. */
  tz?: string;

  /** No job runs before this time. */
  startDate?: number;

  /** No job runs after this time. */
  endDate?: number;

  /** Maximum number of its jobs. */
  limit?: number;

  /** Data and options of its jobs. */
  template?: JobTemplate<Data>;
}

/** @internal A scheduler as the application has given it. */
export interface Definition {
  id: string;
  repeat: RepeatOptions;
  job: JobArguments;

  /** The option `jobId` of a repeatable job. */
  jobId?: string;

  /** Whether `every` counts from 1970, as for a repeatable job, and not from the upsert. */
  isAligned: boolean;
}

/** @internal Returns the id that BullMQ 5 gives to a repeatable job. */
export function idOfRepeatable(name: string, repeat: RepeatOptions, ownId?: string): string {
  const jobId = ownId || repeat.jobId || "";
  const endDate = toMilliseconds(repeat.endDate) ?? "";
  const times = repeat.pattern ?? repeat.every;
  return repeat.key ?? [name, jobId, endDate, repeat.tz ?? "", times].join(":");
}

/** @internal The schedulers of one queue. */
export class Schedulers {
  readonly #store: QueueStore;

  /** The beginning of the names of the schedulers' tasks. */
  readonly #prefix: string;

  constructor(store: QueueStore) {
    this.#store = store;
    this.#prefix = `${store.app.name}/${TASK_SUFFIX}/`;
  }

  /** Creates or changes a scheduler. Returns the arguments of its jobs. */
  async upsert(given: Definition): Promise<JobArguments> {
    checkDefinition(given);

    // Compare what JSON leaves of the definition, because that is what is stored.
    const definition: Definition = JSON.parse(JSON.stringify(given));
    const { id, repeat, job } = definition;
    const args = { ...job, opts: { ...job.opts, repeat, repeatJobKey: id } };

    if (hasEnded(repeat)) {
      await this.remove(id);
      return args;
    }

    const stored = await this.#read(this.#nameOf(id));
    if (stored?.isActive && isDeepStrictEqual(stored.definition, definition)) {
      // An outage or a crash may have come between the two requests of an earlier upsert.
      if (stored.lacksFirstJob) {
        await this.#startFirstJob(stored.taskId);
      }
      return args;
    }

    // New data or options leave the times as they are. A task that has ended cannot be changed, and
    // one with a limit would go on counting, so both make way for a new task.
    const hasSameTimes = stored?.isActive && isDeepStrictEqual(stored.definition.repeat, repeat);
    const isReplaced = stored && !hasSameTimes && (!stored.isActive || repeat.limit);
    if (isReplaced) {
      await this.remove(id);
    }

    const schedule = hasSameTimes ? stored.schedule : toSchedule(definition);
    const task = this.#toTask(definition, args, schedule);

    const path = this.#pathOf(id);
    type Reply = { id: number; result: string };
    const reply = await this.#store.request<Reply>("PUT", path, {}, task);
    if (!runsAtOnce(definition)) {
      return args;
    }

    if (reply.result === "created") {
      await this.#startFirstJob(reply.id);
    } else if (stored && !isReplaced && !hasSameTimes) {
      await this.#store.request("POST", `${path}/run`).catch(ignoring(409));
    }
    return args;
  }

  /** Starts the first job of a new scheduler once, also if several processes ask for it. */
  async #startFirstJob(taskId: number): Promise<void> {
    const { transport } = cluster;
    const path = transport.inNamespace(`/tasks/${taskId}/run`);

    // With this prefix, the key holds for all tokens of the namespace.
    const key = `outbox:first-job-of-task-${taskId}`;
    await transport.call("POST", path, undefined, undefined, key).catch(ignoring(409));
  }

  #toTask(definition: Definition, args: JobArguments, schedule: Schedule): TaskDocument {
    const { app, taskName } = this.#store;
    const key = `scheduler ${toName(definition.id)}`;
    const call = JSON.stringify({ job: taskName, ...toCallFields(args.opts), key, args });

    return {
      schedule,
      action: { queue: app.name, payload: { call, isDetached: true, definition } },
      policy: {
        require: { app: app.name },
        tries: SCHEDULE_TRIES,
        priority: PRIORITY_OF_OTHERS,
        grace: GRACE,
      },
    };
  }

  /** Removes a scheduler, and returns whether it has existed. */
  async remove(id: string): Promise<boolean> {
    const existing = await this.#read(this.#nameOf(id));
    if (existing) {
      await this.#store.request("DELETE", this.#pathOf(id)).catch(ignoring(404));
    }
    return existing?.isActive ?? false;
  }

  async get(id: string): Promise<JobSchedulerJson | undefined> {
    const scheduler = await this.#read(this.#nameOf(id));
    return scheduler?.isActive ? toJson(scheduler) : undefined;
  }

  /** Returns all schedulers, the one that is due first at the beginning. */
  async list(): Promise<JobSchedulerJson[]> {
    const schedulers: JobSchedulerJson[] = [];

    const query = { name: this.#prefix };
    for await (const tasks of this.#store.listPages<{ id: number }>("tasks", query)) {
      const found = await mapInGroups(tasks, (task) => this.#read(String(task.id)));
      schedulers.push(
        ...found.flatMap((scheduler) => (scheduler?.isActive ? [toJson(scheduler)] : [])),
      );
    }
    return schedulers.sort((a, b) => (a.next ?? 0) - (b.next ?? 0));
  }

  /** Reads a scheduler by the name or id of its task, unless it was removed. */
  async #read(taskRef: string): Promise<StoredScheduler | undefined> {
    const task = await this.#store.readTask(taskRef);
    const document = task?.document as TaskDocument | undefined;
    const payload = document?.action?.payload as { definition?: Definition } | undefined;

    if (!task || task.state === "TERMINATED" || !payload?.definition) {
      return undefined;
    }

    const next = task.next_run ? Date.parse(task.next_run) : undefined;
    const { definition } = payload;
    const schedule = document?.schedule;

    const isActive = schedule?.manual ? isManualTaskActive(task, definition) : !task.ended_at;

    // A start date may have passed since the upsert, and its schedule then has the first job.
    const createdAt = Date.parse(task.created_at);
    const lacksFirstJob = task.runs_created === 0 && runsAtOnce(definition, createdAt);

    return { taskId: task.id, definition, schedule, next, isActive, lacksFirstJob };
  }

  #nameOf(id: string): string {
    // The name of a task must not look like the id of a run, or like a list.
    return this.#prefix + toName(encodeURIComponent(id));
  }

  #pathOf(id: string): string {
    return `/tasks/${encodeURIComponent(this.#nameOf(id))}`;
  }
}

type Schedule = TaskDocument["schedule"];

interface StoredScheduler {
  taskId: number;
  definition: Definition;
  schedule: Schedule;
  next: number | undefined;

  /** False once the scheduler has reached its limit or its end date. */
  isActive: boolean;

  /** Whether its first job was due at once, and has not been started. */
  lacksFirstJob: boolean;
}

/**
 * Whether a scheduler whose only job starts at once still exists. It has a manual task, which never
 * ends by itself.
 */
function isManualTaskActive(task: TaskDetails, { repeat }: Definition): boolean {
  const hasRun = task.runs_created > 0 && task.live.length === 0;
  if (!hasRun) {
    return true;
  }
  return repeat.limit !== 1 && !hasEnded(repeat);
}

function hasEnded({ endDate }: RepeatOptions): boolean {
  return (toMilliseconds(endDate) ?? Infinity) < Date.now();
}

function checkDefinition({ repeat, job }: Definition): void {
  for (const [option, value] of Object.entries(repeat)) {
    if (value && !REPEAT_OPTIONS.includes(option)) {
      throw unsupported(`option ${option} of a job scheduler`);
    }
  }
  if (Boolean(repeat.pattern) === Boolean(repeat.every)) {
    throw new TypeError("a job scheduler needs either pattern or every");
  }
  if (repeat.immediately && repeat.startDate) {
    throw new TypeError("a job scheduler cannot have both immediately and startDate");
  }

  checkJob(job.name, job.data, job.opts);
  if (keyOf(job.opts)) {
    throw unsupported("options jobId and deduplication in the template of a job scheduler");
  }
}

/** Whether the first job of a scheduler runs at once, beside the times of its schedule. */
function runsAtOnce({ repeat, isAligned }: Definition, now = Date.now()): boolean {
  const hasStarted = (toMilliseconds(repeat.startDate) ?? 0) <= now;
  return Boolean(repeat.immediately || (repeat.every && !isAligned && hasStarted));
}

function toSchedule(definition: Definition): Schedule {
  const { pattern, every = 0, tz, startDate, endDate, limit } = definition.repeat;

  const count = limit && runsAtOnce(definition) ? limit - 1 : limit;
  const endsBeforeInterval = (toMilliseconds(endDate) ?? Infinity) < Date.now() + every;
  if ((limit && !count) || (endsBeforeInterval && runsAtOnce(definition))) {
    return { manual: true };
  }

  const bounds = { not_before: toText(startDate), until: toText(endDate), count };
  if (!pattern) {
    return { ...bounds, ...toInterval(definition) };
  }

  // When the clocks change, cron-parser runs a skipped time later. It runs a repeated time twice
  // only if the pattern has every hour. `import/src/dialects` has the same rules.
  const hasEveryHour = pattern.trim().split(/\s+/).at(-4) === "*" || pattern === "@hourly";
  const dst = hasEveryHour ? "later-both" : "later-first";
  return { ...bounds, cron: pattern, tz: tz ?? localZone(), dst };
}

function toInterval(definition: Definition): Schedule {
  const { every = 0, startDate } = definition.repeat;
  const interval = { every: `${every}ms` };
  if (!runsAtOnce(definition)) {
    return definition.isAligned ? interval : { ...interval, anchor: toText(startDate) };
  }

  // The first job is started beside the schedule. If this machine's clock is ahead, the anchor must
  // not become a second one.
  const now = Date.now();
  return { ...interval, anchor: toText(now), not_before: toText(now + every / 2) };
}

function toJson({ definition, next }: StoredScheduler): JobSchedulerJson {
  const { id, jobId, repeat, job } = definition;
  const { pattern, every, tz, limit } = repeat;

  return {
    key: id,
    name: job.name,
    id: jobId,
    next,
    pattern,
    every,
    tz,
    limit,
    startDate: toMilliseconds(repeat.startDate),
    endDate: toMilliseconds(repeat.endDate),
    template: { data: job.data, opts: job.opts },
  };
}

function localZone(): string {
  return new Intl.DateTimeFormat().resolvedOptions().timeZone ?? "UTC";
}

function toMilliseconds(time: Date | string | number | undefined): number | undefined {
  return time ? new Date(time).getTime() : undefined;
}

function toText(time: Date | string | number | undefined): string | undefined {
  return time ? new Date(time).toISOString() : undefined;
}
