import type { TaskDocument } from "./api.js";
import type { AttemptContext, Context } from "./context.js";
import { type Duration, notNegative, toText } from "./duration.js";
import { GiveUp, InvalidValue, ResultNotStored, Retry } from "./errors.js";
import type { Handle } from "./handle.js";
import { around, type Headers, type Hooks, TRACE_HEADERS } from "./hooks.js";
import { checkOptions } from "./options.js";
import { decode, encode, encodeValue, type Schema, shorten, UnfitArguments } from "./values.js";

/** A result that cannot be stored is replaced by the placeholder `{ "$unstored": REASON }`. */
const UNSTORED = "$unstored";

const NOT_STORED = "the job has finished, but its result is not stored";

/** Maximum number of tries to enqueue a scheduled call. */
const SCHEDULE_TRIES = 10;

export type Handler<Args, Result> = (args: Args, context: Context) => Result | Promise<Result>;

/**
 * Options of a job, which also hold for calls that already wait. If an option is omitted, the
 * cluster's default applies.
 */
export interface JobOptions {
  /**
   * Schema of the argument. `enqueue` takes the schema's input type, and the handler receives the
   * schema's output type.
   */
  args?: Schema;

  /**
   * Schema of the result. The handler returns the schema's input type, and `handle.result` returns
   * the schema's output type.
   */
  result?: Schema;

  /** Name of the job's queue. The default is the name of the application. */
  queue?: string;

  /** Maximum number of tries, including the first. */
  tries?: number;

  /** Delay before the second try. Further delays grow. */
  retryDelay?: Duration;

  /**
   * Classes of the errors that get another try; by default all. A time limit, a crash and `Retry`
   * always get one.
   */
  retryOn?: readonly (abstract new (...args: never[]) => unknown)[];

  /** Maximum duration of an attempt. An attempt that takes longer fails. */
  timeLimit?: Duration;

  /** An attempt fails if it reports no progress for this long. */
  progressTimeout?: Duration;

  /**
   * How long the cluster waits for an unresponsive worker before it gives up the attempt; 10 s by
   * default. An exclusive job, whose attempts must never overlap, must stop before this time is
   * over.
   */
  lease?: Duration;

  /** Priority, from -100 to 100. Runs with a higher priority start first. */
  priority?: number;

  /** Limits how often runs start, across all workers. Examples: `"10/s"`, `"5/10s"`. */
  rate?: string;

  /** Maximum number of runs at once, across all workers. */
  concurrency?: number;

  /** A cron expression that makes the job periodic. Periodic runs get no argument. */
  cron?: string;

  /** Makes the job periodic, with a fixed interval. */
  every?: Duration;

  /** Time zone of `cron`; UTC by default. */
  tz?: string;

  /** Further policies, as in a task document: `{ keep_for: "1d" }`. */
  policy?: TaskDocument["policy"];
}

export interface EnqueueOptions {
  /** Delay before the job starts. */
  delay?: Duration;

  /** Time at which the job starts. If this time is in the past, the job starts at once. */
  at?: Date;

  /** Priority, from -100 to 100. Runs with a higher priority start first. */
  priority?: number;

  /**
   * The call fails if it has not started by this time, or this long after it was enqueued. By
   * default it runs however late it is.
   */
  expires?: Duration | Date;

  /**
   * Replaces the job's queue. A worker must list this queue in its option `queues`, unless another
   * of its jobs uses it.
   */
  queue?: string;

  /** Replaces the job's number of tries. */
  tries?: number;

  /**
   * The job's `rate` and `concurrency` count separately for each group key, such as the id of a
   * customer.
   */
  groupKey?: string;

  /** Deduplication key. For each job and key, at most one call waits in the queue at a time. */
  key?: string;

  /**
   * What to do if a call with the same key is already waiting. `"keep"` (the default) leaves the
   * waiting call unchanged. `"replace"` gives the waiting call the new argument and start time.
   * `"join"` is like `"keep"`, but a call that has started also counts.
   */
  ifExists?: "keep" | "replace" | "join";

  /**
   * With `"replace"`: the longest time by which further calls can postpone the waiting call. The
   * default is ten times `delay`.
   */
  maxWait?: Duration;
}

const BATCH_OPTIONS = ["delay", "at", "priority", "expires", "queue", "tries", "groupKey"] as const;
const CALL_OPTIONS = [...BATCH_OPTIONS, "key", "ifExists", "maxWait"] as const;
const JOB_OPTIONS = [
  "args",
  "result",
  "queue",
  "cron",
  "every",
  "tz",
  "retryOn",
  "tries",
  "retryDelay",
  "timeLimit",
  "progressTimeout",
  "lease",
  "priority",
  "rate",
  "concurrency",
  "policy",
] as const;

export type AnyJob = Job<never, unknown>;

/** The destination of enqueued jobs: a real cluster, or a fake queue in tests. */
export interface Backend {
  /**
   * Enqueues the job once for each element of `calls`. Each element is a job argument, encoded as
   * JSON.
   */
  enqueue(
    job: AnyJob,
    calls: (string | undefined)[],
    options: EnqueueOptions,
    headers?: Headers,
  ): Promise<Handle<unknown>[]>;

  /** Enqueues calls that are already encoded, with one request. Returns their runs. */
  send(calls: string[]): Promise<string[]>;

  handle(job: AnyJob, id: string): Handle<unknown>;
  find(job: AnyJob, key: string): Promise<Handle<unknown> | undefined>;
  answer(job: AnyJob, body: string): Promise<unknown>;

  /**
   * Creates or replaces the task with this name. Without a document, dequeues the task if it
   * exists.
   */
  putTask(name: string, task?: TaskDocument): Promise<void>;
}

/** The part of an `App` that its jobs and workers use. */
export interface JobOwner {
  readonly name: string;
  readonly jobs: ReadonlyMap<string, AnyJob>;
  readonly backend: Backend;
  readonly hooks: Hooks;
}

/** A function that workers run. Use `app.job` to create a job. */
export class Job<Args, Result> {
  /** Name of the job's task in the cluster, such as `shop.send`. */
  readonly taskName: string;

  readonly queue: string;
  readonly #app: JobOwner;

  /** @internal */
  constructor(
    app: JobOwner,
    readonly name: string,
    /** @internal */
    readonly options: JobOptions,
    /** @internal */
    readonly handler?: Handler<never, unknown>,
  ) {
    checkDefinition(name, options);

    this.taskName = `${app.name}.${name}`;
    this.queue = options.queue ?? app.name;
    this.#app = app;
  }

  /**
   * Enqueues a call, and returns when a majority of the nodes has stored it. A wrong argument
   * throws `InvalidValue`.
   */
  async enqueue(args: Args, options: EnqueueOptions = {}): Promise<Handle<Result>> {
    this.#checkCallOptions(options, CALL_OPTIONS);

    const encodedArgs = await this.encodeArgs(args);
    const handles = await this.#send([args], [encodedArgs], options);
    return handles[0]!;
  }

  /**
   * Enqueues a call for each argument, in batches. If any argument does not match the schema, no
   * call is enqueued.
   */
  async enqueueMany(
    list: Iterable<Args>,
    options: Omit<EnqueueOptions, "key" | "ifExists" | "maxWait"> = {},
  ): Promise<Handle<Result>[]> {
    this.#checkCallOptions(options, BATCH_OPTIONS);

    const argsList = [...list];
    const encodings = argsList.map((args, index) => this.encodeArgs(args, `[${index}]`));
    const encodedArgs = await Promise.all(encodings);

    return this.#send(argsList, encodedArgs, options);
  }

  /**
   * Returns a call without enqueuing it, for an outbox, a schedule or `steps.gather`. Those check
   * its argument.
   */
  prepare(args: Args, options: EnqueueOptions = {}): Call<Result> {
    this.#checkCallOptions(options, CALL_OPTIONS);
    return new Call(this.#app, this, args, options);
  }

  /** Removes a schedule that `call.schedule` has made, if it exists. */
  unschedule(name: string): Promise<void> {
    return this.#app.backend.putTask(`${this.#app.name}/${this.name}/${name}`);
  }

  /** Returns the handle for the newest call with this key, if the cluster has such a call. */
  find(key: string): Promise<Handle<Result> | undefined> {
    return this.#app.backend.find(this, key) as Promise<Handle<Result> | undefined>;
  }

  /**
   * Like `handle.answer`, for the unfinished call with this key. Without a key, it answers the
   * job's oldest periodic run.
   */
  async answer(name: string, value: unknown, options: { key?: string } = {}): Promise<void> {
    this.#checkCallOptions(options, ["key"]);

    const { backend } = this.#app;
    const head = JSON.stringify({ name, key: options.key });
    const body = await encodeValue(head, value);
    await backend.answer(this, body);
  }

  /** Passes calls to the backend, inside the application's enqueue hooks. */
  async #send(
    argsList: Args[],
    encodedArgs: (string | undefined)[],
    options: EnqueueOptions,
  ): Promise<Handle<Result>[]> {
    const calls = argsList.map((args) => ({ job: this, args }));
    const handles = await this.hooks.send(calls, (headers) =>
      this.#app.backend.enqueue(this, encodedArgs, options, headers),
    );
    return handles as Handle<Result>[];
  }

  #checkCallOptions(options: EnqueueOptions, knownNames: readonly (keyof EnqueueOptions)[]): void {
    checkOptions(this.name, options, knownNames);
    if (options.ifExists && options.key === undefined) {
      throw new TypeError(`${this.name}: ifExists needs a key`);
    }

    // Reject objects and `null` as keys. Different objects convert to the same string, so unrelated
    // calls would share a key.
    for (const name of ["key", "groupKey"] as const) {
      if (typeof options[name] === "object") {
        throw new TypeError(`${this.name}: ${name}: expected a text`);
      }
    }
  }

  /**
   * Returns a handle for a call of this job that was enqueued earlier. If `id` does not identify
   * such a call, the handle's methods throw `Refused`.
   */
  handle(id: string): Handle<Result> {
    if (!/^\d+:\d+$/.test(id)) {
      throw new RangeError(`id: ${id}; expected the id of a call, such as "42:7"`);
    }
    return this.#app.backend.handle(this, id) as Handle<Result>;
  }

  /** @internal */
  get hooks(): Hooks {
    return this.#app.hooks;
  }

  /** @internal */
  encodeArgs(args: unknown, position = ""): Promise<string | undefined> {
    return encode(`${this.name}: args${position}`, args, this.options.args);
  }

  /** @internal Returns a stored result as the caller gets it. Throws if it is a placeholder. */
  async decodeResult(result: unknown): Promise<unknown> {
    const reason = (result as Record<string, unknown> | null | undefined)?.[UNSTORED];
    const isPlaceholder = reason !== undefined && Object.keys(result as object).length === 1;
    if (isPlaceholder) {
      throw new ResultNotStored(`${NOT_STORED}: ${reason}`);
    }

    const schema = this.options.result;
    return schema ? decode(`${this.name}: result`, result, schema) : result;
  }

  /** @internal Runs the handler, and returns its result as JSON. */
  async execute(payload: unknown, context: AttemptContext): Promise<string | undefined> {
    const { name, options, handler } = this;
    if (!handler) {
      throw new GiveUp(`${name} has no handler in this program`);
    }

    let args = payload;
    if (options.args) {
      args = await decode(`${name}: args`, payload, options.args).catch(markUnfit);
    }

    const runHandler = () => context.supervise(this, () => handler(args as never, context));
    const result = await around(this.hooks.attempt, [context], runHandler);
    if (result === undefined && !options.result) {
      return undefined;
    }

    try {
      return await encode(`${name}: result`, result, options.result);
    } catch (error) {
      // Return a placeholder instead of failing the job. The job's work is done, and a failure
      // would cause that work to be repeated.
      const reason = shorten(error instanceof Error ? error.message : String(error));
      console.error(`sched: ${NOT_STORED}:`, reason);
      return JSON.stringify({ [UNSTORED]: reason });
    }
  }

  /** @internal Whether the job may get another try after its handler has thrown this. */
  mayRetry(error: unknown): boolean {
    if (error instanceof Retry) {
      return true;
    }
    if (error instanceof GiveUp) {
      return false;
    }

    const { retryOn } = this.options;
    return retryOn?.some((type) => error instanceof type) ?? true;
  }

  /** @internal Returns the task that workers publish for this job. */
  toTask(): TaskDocument {
    const { options } = this;
    const { cron, every, tz, concurrency } = options;
    const isPeriodic = cron !== undefined || every !== undefined;

    return {
      name: this.taskName,
      schedule: isPeriodic ? { cron, every: toText(every), tz } : { manual: true },
      action: { queue: this.queue, job: true, progress_timeout: toText(options.progressTimeout) },
      policy: {
        tries: options.tries,
        retry_delay: toText(options.retryDelay),
        time_limit: toText(options.timeLimit),
        lease: toText(options.lease),
        priority: options.priority,
        group: concurrency === undefined ? undefined : `${this.taskName}:${concurrency}`,
        rate: options.rate,
        ...options.policy,
      },
    };
  }
}

/** Throws if the name or the options of a job are invalid. */
function checkDefinition(name: string, options: JobOptions): void {
  if (!/^[\w.-]+$/.test(name)) {
    throw new RangeError(`job "${name}": expected a name of letters, digits, _, - and dots`);
  }
  checkOptions(name, options, JOB_OPTIONS);

  const { retryOn } = options;
  if (retryOn && !retryOn.every?.((type) => type?.prototype)) {
    throw new TypeError(`${name}: retryOn: expected [CLASS]`);
  }

  for (const option of ["args", "result"] as const) {
    const schema = options[option];
    if (schema && !schema["~standard"]) {
      throw new TypeError(`${name}: ${option}: expected a schema, such as z.object({…})`);
    }
  }
}

/** A call that is not enqueued yet. Use `job.prepare` to create one. */
export class Call<Result = unknown> {
  readonly #app: JobOwner;

  /** @internal */
  constructor(
    app: JobOwner,
    readonly job: Job<never, Result>,
    readonly args: unknown,
    readonly options: EnqueueOptions,
  ) {
    this.#app = app;
  }

  /**
   * Creates or replaces the job's schedule with this name, which enqueues the call at each
   * occurrence. It is the task `APP/JOB/NAME`, so the call can have up to 64 KiB.
   */
  async schedule(name: string, times: Pick<JobOptions, "cron" | "tz" | "every">): Promise<void> {
    const { job, args, options } = this;

    checkOptions(job.name, times, ["cron", "tz", "every"]);
    if (Boolean(times.cron) === Boolean(times.every)) {
      throw new TypeError(`${job.name}: expected either cron, with an optional tz, or every`);
    }
    if (options.at || typeof options.expires === "object") {
      throw new TypeError(
        `${job.name}: the calls of a schedule cannot share an instant; ` +
          "expected durations in delay and expires",
      );
    }

    // Run the enqueue hooks only to collect their headers.
    const headers = await this.#app.hooks.send([this], async (hookHeaders) => ({ ...hookHeaders }));
    for (const header of TRACE_HEADERS) {
      delete headers[header];
    }

    const { backend } = this.#app;
    const schedule = { ...times, every: toText(times.every) };
    const encodedArgs = await job.encodeArgs(args);

    // The call is stored as a text, so that its argument keeps the order of its keys.
    const call = encodeCall(job, encodedArgs, options, { headers });
    await backend.putTask(`${this.#app.name}/${job.name}/${name}`, {
      schedule,
      action: { queue: options.queue ?? job.queue, payload: { call } },
      policy: { require: { app: this.#app.name }, tries: SCHEDULE_TRIES },
    });
  }
}

/** Returns a call as JSON. `fields` are further fields of the HTTP API. */
export function encodeCall(
  job: AnyJob,
  args: string | undefined,
  options: EnqueueOptions,
  fields: object,
): string {
  const head = encodeOptions(job, options, fields);
  return args === undefined ? head : `${head.slice(0, -1)},"args":${args}}`;
}

/** Returns a call without its argument, as JSON. */
export function encodeOptions(job: AnyJob, options: EnqueueOptions, fields: object): string {
  const { delay, expires, key, ifExists, maxWait, groupKey, at, ...plainOptions } = options;

  return JSON.stringify({
    ...fields,
    ...plainOptions,
    job: job.taskName,
    at: at?.toISOString(),
    delay: toText(delay && notNegative(delay)),
    expires: typeof expires === "object" ? expires.toISOString() : toText(expires),
    key: key?.toString(),
    if_exists: ifExists,
    max_wait: toText(maxWait),
    group_key: groupKey?.toString(),
  });
}

/**
 * Turns `InvalidValue` into `UnfitArguments`. Any other error that the schema throws is an ordinary
 * failure.
 */
function markUnfit(error: unknown): never {
  throw error instanceof InvalidValue ? new UnfitArguments(error.message) : error;
}
