import type { TaskDocument } from "./api.js";
import { currentAttempt } from "./attempt.js";
import type { AttemptContext, Context } from "./context.js";
import { type Duration, notNegative, toText } from "./duration.js";
import { GiveUp, InvalidValue, ResultNotStored, Retry } from "./errors.js";
import type { Handle } from "./handle.js";
import { around, type Headers, type Hooks, TRACE_HEADERS } from "./hooks.js";
import { checkOptions } from "./options.js";
import { findCallingFile } from "./sources.js";
import { jobsByTaskName } from "./tags.js";
import { currentStep } from "./steps.js";
import { watchTransactions } from "./transactions.js";
import {
  decode,
  encode,
  encodeValue,
  type Schema,
  shorten,
  UnfitArguments,
  UNSTORED_KEY,
} from "./values.js";

const RESULT_NOT_STORED_MESSAGE = "the job has finished, but its result is not stored";

/** @internal Maximum number of tries to enqueue a scheduled call. */
export const SCHEDULE_TRIES = 10;

/**
 * The function of a job. It runs at least once for each call. If it throws, the try fails;
 * `GiveUp`, `Retry` and `Snooze` choose what happens next.
 *
 * @param args - The call's argument, as the output of the job's `args` schema if it has one.
 * @param context - The attempt's signal, numbers and steps.
 * @returns The call's result, with up to 1 MiB as JSON.
 */
export type Handler<Args, Result> = (args: Args, context: Context) => Result | Promise<Result>;

/**
 * Options of a job, which also hold for calls that already wait. If a policy such as `tries` is
 * omitted, the cluster's default applies. The defaults here hold unless `schedcli config set` has
 * changed them.
 */
export interface JobOptions {
  /**
   * Schema of the argument. `enqueue` takes the schema's input type, and the handler receives the
   * schema's output type.
   *
   * @defaultValue No schema. JSON must be able to carry the argument unchanged.
   */
  args?: Schema;

  /**
   * Schema of the result. The handler returns the schema's input type, and `handle.result` returns
   * the schema's output type.
   *
   * @defaultValue No schema. JSON must be able to carry the result unchanged.
   */
  result?: Schema;

  /**
   * Name of the job's queue.
   *
   * @defaultValue The name of the application.
   */
  queue?: string;

  /**
   * Maximum number of tries, including the first, from 1 to 1,000. It counts for each step.
   *
   * @defaultValue `1`
   */
  tries?: number;

  /**
   * Delay before the second try. By default, each further delay doubles, up to an hour.
   *
   * @defaultValue `"10s"`
   */
  retryDelay?: Duration;

  /**
   * Classes of the errors that get another try. A time limit, a crash and `Retry` always get one,
   * and `GiveUp` never does.
   *
   * @defaultValue All errors.
   */
  retryOn?: readonly (abstract new (...args: never[]) => unknown)[];

  /**
   * Maximum duration of an attempt. An attempt that takes longer fails, and its signal is aborted.
   *
   * @defaultValue No limit.
   */
  timeLimit?: Duration;

  /**
   * An attempt fails if it does not call `context.progress` for this long.
   *
   * @defaultValue No limit.
   */
  progressTimeout?: Duration;

  /**
   * How long the cluster waits for an unresponsive worker before it gives up the attempt. An
   * exclusive job, which has `concurrency`, a key or a schedule, must stop before this time is
   * over.
   *
   * @defaultValue `"10s"`
   */
  lease?: Duration;

  /**
   * Priority, from -100 to 100. Runs with a higher priority start first.
   *
   * @defaultValue `0`
   */
  priority?: number;

  /**
   * Maximum number of starts in any window of time, across all workers, such as `"10/s"` or
   * `"5/10s"`.
   *
   * @defaultValue No limit.
   */
  rate?: string;

  /**
   * Maximum number of runs at once, across all workers.
   *
   * @defaultValue No limit.
   */
  concurrency?: number;

  /**
   * Like `rate`, for the calls of each `groupKey`. Both hold at once.
   *
   * @defaultValue No limit.
   */
  groupKeyRate?: string;

  /**
   * Like `concurrency`, for the calls of each `groupKey`. Both hold at once.
   *
   * @defaultValue No limit.
   */
  groupKeyConcurrency?: number;

  /**
   * Whether the calls of each `groupKey` run one by one, in strict order. No call then passes an
   * earlier one that waits for its next try.
   *
   * @defaultValue `false`
   */
  groupKeyOrdered?: boolean;

  /**
   * A cron expression that makes the job periodic, such as `"0 3 * * *"`. Periodic runs get no
   * argument.
   */
  cron?: string;

  /** A fixed interval that makes the job periodic, in place of `cron`. */
  every?: Duration;

  /**
   * Time zone of `cron`, such as `"Europe/Berlin"`.
   *
   * @defaultValue `"UTC"`
   */
  tz?: string;

  /**
   * Further policies, as in a task document: `{ keep_for: "1d" }`. They take precedence over the
   * options above.
   */
  policy?: TaskDocument["policy"];
}

/** Options of one call. */
export interface EnqueueOptions {
  /**
   * Time until the call is due, in place of `at`. A negative number means now.
   *
   * @defaultValue The call is due at once.
   */
  delay?: Duration;

  /**
   * Time at which the call is due, in place of `delay`. A time in the past means now.
   *
   * @defaultValue The call is due at once.
   */
  at?: Date;

  /**
   * Priority, from -100 to 100. Runs with a higher priority start first.
   *
   * @defaultValue The job's priority.
   */
  priority?: number;

  /**
   * The call fails if it has not started by this time, or this long after it was enqueued. It must
   * be later than the time at which the call is due.
   *
   * @defaultValue The call runs however late it is.
   */
  expires?: Duration | Date;

  /**
   * Queue of this call. A worker must list it in its option `queues`, unless another of its jobs
   * uses it.
   *
   * @defaultValue The job's queue.
   */
  queue?: string;

  /**
   * Maximum number of tries, including the first, from 1 to 1,000.
   *
   * @defaultValue The job's number of tries.
   */
  tries?: number;

  /**
   * Whose work the call is, such as the id of a customer, with 1 to 256 bytes. The group keys of a
   * job take turns, and each can be limited, paused and cancelled. `null` means no key.
   */
  groupKey?: string | null;

  /**
   * Deduplication key, with 1 to 256 bytes. For each job and key, at most one call waits in the
   * queue at a time. `job.find` and `job.answer` find a call by its key.
   */
  key?: string;

  /**
   * What to do if a call with the same key is already waiting. It needs a `key`.
   *
   * - `"keep"` leaves the waiting call unchanged.
   * - `"replace"` gives the waiting call the new argument and start time.
   * - `"join"` is like `"keep"`, but a call that has started also counts.
   * - `"reuse"` is like `"join"`, but a call that has finished or failed also counts, until it is
   *   deleted.
   *
   * @defaultValue `"keep"`
   */
  ifExists?: "keep" | "replace" | "join" | "reuse";

  /**
   * The longest time by which further calls can postpone the waiting call. It needs
   * `ifExists: "replace"`.
   *
   * @defaultValue Ten times `delay`.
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
  "groupKeyRate",
  "groupKeyConcurrency",
  "groupKeyOrdered",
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
  answer(taskName: string, body: string): Promise<unknown>;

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

  /** Name of the job's queue. */
  readonly queue: string;

  /** @internal The file that defines the job. */
  readonly file = findCallingFile();

  readonly #app: JobOwner;

  /** @internal */
  constructor(
    app: JobOwner,
    /** Name of the job, without that of its application. */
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
    jobsByTaskName.set(this.taskName, this);
  }

  /**
   * Enqueues a call, and returns when a majority of the nodes has stored it.
   *
   * @param args - The handler's argument, with up to 1 MiB as JSON.
   * @param options - Start time, key and other options of the call.
   * @returns The handle of the call, or of the existing call with the same key.
   * @throws `InvalidValue` if the argument is too large, does not match the schema, or would be
   *   changed by JSON.
   * @throws `TypeError` if an option is unknown, a key is an object, or `ifExists` has no `key`.
   * @throws `Refused` if the cluster rejects the call, for example above the namespace's quota.
   * @throws `Unreachable` if no node responds within the application's `deadline`. The call may
   *   still have been enqueued.
   *
   * @example
   * ```ts
   * const invoice = app.job("invoice", (order: number) => `sent invoice ${order}`);
   *
   * const handle = await invoice.enqueue(42, { delay: "10m", key: "order-42" });
   * console.log(await handle.result()); // sent invoice 42
   * ```
   */
  async enqueue(args: Args, options: EnqueueOptions = {}): Promise<Handle<Result>> {
    this.#checkCallOptions(options, CALL_OPTIONS);

    const encodedArgs = await this.encodeArgs(args);
    const handles = await this.#send([args], [encodedArgs], options);
    return handles[0]!;
  }

  /**
   * Enqueues a call for each argument, in batches of up to 500 calls and 1 MiB.
   *
   * @param list - The arguments, each with up to 1 MiB as JSON.
   * @param options - Options that all calls share. They cannot include a key.
   * @returns The handles, in the order of the arguments.
   * @throws `InvalidValue` if any argument is invalid. No call is enqueued then.
   * @throws `TypeError` if an option is unknown, or `groupKey` is an object.
   * @throws `Refused` or `Unreachable`, as `enqueue` does, if the first batch fails.
   * @throws `PartlyEnqueued` if a later batch fails.
   *
   * @example
   * ```ts
   * const square = app.job("square", (number: number) => number * number);
   *
   * const handles = await square.enqueueMany([1, 2, 3]);
   * const results = await Promise.all(handles.map((handle) => handle.result()));
   * console.log(results); // [ 1, 4, 9 ]
   * ```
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
   * Describes a call without enqueuing it.
   *
   * @param args - The handler's argument. It is checked only when the call is used.
   * @param options - Start time, key and other options of the call.
   * @returns The call, for `outbox.add`, `steps.gather` or its own method `schedule`.
   * @throws `TypeError` if an option is unknown, a key is an object, or `ifExists` has no `key`.
   *
   * @example
   * ```ts
   * const invoice = app.job("invoice", (order: number) => `sent invoice ${order}`);
   *
   * const call = invoice.prepare(42, { priority: 10 });
   * console.log(call.job.taskName, call.args); // shop.invoice 42
   * ```
   */
  prepare(args: Args, options: EnqueueOptions = {}): Call<Result> {
    this.#checkCallOptions(options, CALL_OPTIONS);
    return new Call(this.#app, this, args, options);
  }

  /**
   * Removes a schedule that `call.schedule` has made, if it exists.
   *
   * @param name - Name of the schedule.
   * @throws `Refused` if the cluster rejects the request.
   * @throws `Unreachable` if no node responds within the application's `deadline`.
   */
  unschedule(name: string): Promise<void> {
    return this.#app.backend.putTask(`${this.#app.name}/${this.name}/${name}`);
  }

  /**
   * Finds the newest call of this job with a key.
   *
   * @param key - The option `key` with which the call was enqueued.
   * @returns The call's handle, or `undefined` if the cluster has no such call.
   * @throws `Refused` if the cluster rejects the request.
   * @throws `Unreachable` if no node responds within the application's `deadline`.
   *
   * @example
   * ```ts
   * const invoice = app.job("invoice", (order: number) => `sent invoice ${order}`);
   * await invoice.enqueue(42, { key: "order-42" });
   *
   * const handle = await invoice.find("order-42");
   * console.log(await handle?.result()); // sent invoice 42
   * ```
   */
  find(key: string): Promise<Handle<Result> | undefined> {
    return this.#app.backend.find(this, key) as Promise<Handle<Result> | undefined>;
  }

  /**
   * Answers a `steps.wait` of the unfinished call with a key. An early answer is kept, and for an
   * hour even if the call does not exist yet.
   *
   * @param name - Name of the answer.
   * @param value - The answer, with up to 1 MiB as JSON.
   * @param options - Which call gets the answer.
   * @throws `InvalidValue` if JSON cannot carry the value.
   * @throws `TypeError` if an option is unknown, or the key is an object.
   * @throws `Refused` if the answer is too late, does not fit the open wait, or contradicts an
   *   earlier yes or no.
   * @throws `Unreachable` if no node responds within the application's `deadline`.
   */
  async answer(
    name: string,
    value: unknown,
    options: {
      /**
       * The option `key` with which the call was enqueued.
       *
       * @defaultValue Without a key, the job's oldest periodic run gets the answer.
       */
      key?: string;
    } = {},
  ): Promise<void> {
    this.#checkCallOptions(options, ["key"]);

    const { backend } = this.#app;
    const head = JSON.stringify({ name, key: options.key });
    const body = await encodeValue(head, value);
    await backend.answer(this.taskName, body);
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

    // Reject objects as keys. Different objects convert to the same string, so unrelated calls
    // would share a key.
    const keys = { key: options.key, groupKey: options.groupKey ?? undefined };
    for (const [name, key] of Object.entries(keys)) {
      if (typeof key === "object") {
        throw new TypeError(`${this.name}: ${name}: expected a text`);
      }
    }
  }

  /**
   * Returns a handle for a call of this job that was enqueued earlier, without a request. If `id`
   * does not identify such a call, the handle's methods throw `Refused`.
   *
   * @param id - The `id` of the call's handle, such as `"42:7"`.
   * @returns The handle of the call.
   * @throws `RangeError` if `id` does not have this form.
   *
   * @example
   * ```ts
   * const invoice = app.job("invoice", (order: number) => `sent invoice ${order}`);
   * const { id } = await invoice.enqueue(42);
   *
   * // Any process can do this later.
   * console.log(await invoice.handle(id).result()); // sent invoice 42
   * ```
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
    const reason = (result as Record<string, unknown> | null | undefined)?.[UNSTORED_KEY];
    const isPlaceholder = reason !== undefined && Object.keys(result as object).length === 1;
    if (isPlaceholder) {
      throw new ResultNotStored(`${RESULT_NOT_STORED_MESSAGE}: ${reason}`);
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
      args = await decode(`${name}: args`, payload, options.args).catch(rethrowAsUnfit);
    }

    const runHandler = () => context.supervise(this, () => handler(args as never, context));
    watchTransactions(currentStep);
    const result = await currentAttempt.run(context, () =>
      around(this.hooks.attempt, [context], runHandler),
    );
    if (result === undefined && !options.result) {
      return undefined;
    }

    try {
      return await encode(`${name}: result`, result, options.result);
    } catch (error) {
      // Return a placeholder instead of failing the job. The job's work is done, and a failure
      // would cause that work to be repeated.
      const reason = shorten(error instanceof Error ? error.message : String(error));
      console.error(`sched: ${RESULT_NOT_STORED_MESSAGE}:`, reason);
      return JSON.stringify({ [UNSTORED_KEY]: reason });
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
    const { cron, every, tz } = options;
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
        rate: options.rate,
        concurrency: options.concurrency,
        group_key_rate: options.groupKeyRate,
        group_key_concurrency: options.groupKeyConcurrency,
        group_key_ordered: options.groupKeyOrdered,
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
    /** The job that is called. */
    readonly job: Job<never, Result>,
    /** The handler's argument, which has not been checked yet. */
    readonly args: unknown,
    /** Start time, key and other options of the call. */
    readonly options: EnqueueOptions,
  ) {
    this.#app = app;
  }

  /**
   * Enqueues the call, as {@link Job.enqueue} does, and with the same errors.
   *
   * @returns The handle of the call, or of the existing call with the same key.
   *
   * @example
   * ```ts
   * const invoice = app.job("invoice", (order: number) => `sent invoice ${order}`);
   *
   * const handle = await invoice.prepare(42, { priority: 10 }).enqueue();
   * console.log(await handle.result()); // sent invoice 42
   * ```
   */
  enqueue(): Promise<Handle<Result>> {
    return this.job.enqueue(this.args as never, this.options);
  }

  /**
   * Creates or replaces a schedule of the job, which enqueues this call at each occurrence. It is
   * the task `APP/JOB/NAME`, so the call can have up to 64 KiB.
   *
   * @param name - Name of the schedule, unique in the job.
   * @param times - Either `cron`, with an optional `tz`, or `every`.
   * @throws `TypeError` unless exactly one of `cron` and `every` is given, or if the call has a
   *   key, or a `Date` in `at` or `expires`.
   * @throws `InvalidValue` if the argument does not match the schema, or would be changed by JSON.
   * @throws `Refused` if the cluster rejects the schedule.
   * @throws `Unreachable` if no node responds within the application's `deadline`.
   *
   * @example
   * ```ts
   * const report = app.job("report", (customer: string) => `report for ${customer}`);
   *
   * await report.prepare("ann").schedule("ann", { cron: "0 8 1 * *", tz: "Europe/Berlin" });
   * await report.unschedule("ann");
   * ```
   */
  async schedule(name: string, times: Pick<JobOptions, "cron" | "tz" | "every">): Promise<void> {
    const { job, args, options } = this;

    checkOptions(job.name, times, ["cron", "tz", "every"]);
    if (Boolean(times.cron) === Boolean(times.every)) {
      throw new TypeError(`${job.name}: expected either cron, with an optional tz, or every`);
    }
    if (options.key !== undefined) {
      throw new TypeError(
        `${job.name}: the calls of a schedule have no key, because it would merge its ` +
          "occurrences; they do not overlap without one either",
      );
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
 * Rethrows `InvalidValue` as `UnfitArguments`, so that the cluster can give the call to another
 * version of the application. Any other error of the schema is rethrown as an ordinary failure.
 */
function rethrowAsUnfit(error: unknown): never {
  throw error instanceof InvalidValue ? new UnfitArguments(error.message) : error;
}
