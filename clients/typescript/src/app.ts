import type { RunDetails } from "./api.js";
import { ClusterBackend } from "./cluster/backend.js";
import { ignoring } from "./cluster/transport.js";
import type { Context } from "./context.js";
import { type Duration, toMilliseconds } from "./duration.js";
import { GiveUp } from "./errors.js";
import { type EnqueueHook, type Failure, FAILURE_JOB, type Hook, Hooks } from "./hooks.js";
import { type AnyJob, type Backend, type Handler, Job, type JobOptions } from "./job.js";
import { checkInteger, checkOptions } from "./options.js";
import { AGE_MS_MAX, Outbox, type Pool } from "./outbox.js";
import type { Schema } from "./values.js";
import { Worker, type WorkerOptions } from "./worker/worker.js";

/**
 * The longest deadline is half the lifetime of an idempotency key, so that the key is still valid
 * at the last retry.
 */
const DEADLINE_MS_MAX = 300_000;

/** How an application reaches its cluster. */
export interface AppOptions {
  /**
   * Node addresses as `HOST:PORT`, in a list or separated by commas. The port is 7400 if omitted.
   *
   * @defaultValue `SCHED_ENDPOINT`, then the addresses of the login that `schedcli login` saved if
   *   its token is used, then `127.0.0.1:7400`.
   */
  endpoints?: string | readonly string[];

  /**
   * Access token. It contains the fingerprint of its cluster, and no other server gets it.
   *
   * @defaultValue `SCHED_TOKEN`, then the file that `SCHED_TOKEN_FILE` names, then the login that
   *   `schedcli login` saved, then the cluster key on this machine.
   */
  token?: string;

  /**
   * Namespace of the jobs, for callers and workers.
   *
   * @defaultValue `SCHED_NAMESPACE`, then `"default"`.
   */
  namespace?: string;

  /**
   * How long a request is retried while no node responds, from 1 ms to 5 minutes. After that it
   * throws `Unreachable`, and further requests throw it at once until a node responds.
   *
   * @defaultValue `"10s"`
   */
  deadline?: Duration;
}

type Options<Schemas> = Omit<JobOptions, "args" | "result"> & Schemas;

/**
 * An application, which groups a set of jobs. It connects to the cluster at the first request, and
 * does not keep the process alive.
 *
 * @example
 * ```ts
 * import { App } from "sched-client";
 *
 * const app = new App("shop");
 * const add = app.job("add", ({ a, b }: { a: number; b: number }) => a + b);
 * const worker = app.work();
 *
 * const handle = await add.enqueue({ a: 1, b: 2 });
 * console.log(await handle.result()); // 3
 * await worker.stop();
 * ```
 */
export class App {
  /** @internal */
  readonly jobs = new Map<string, AnyJob>();

  /** @internal */
  backend: Backend;

  /** @internal */
  readonly hooks = new Hooks();

  /**
   * Creates an application, without connecting to the cluster.
   *
   * @param name - Name of letters, digits, `_` and `-`.
   * @param options - How to reach the cluster.
   * @throws `RangeError` if the name or the deadline is invalid.
   * @throws `TypeError` if an option is unknown.
   */
  constructor(
    /** Name of the application. It is the default queue, and the prefix of its jobs' tasks. */
    readonly name: string,
    options: AppOptions = {},
  ) {
    if (!/^[\w-]+$/.test(name ?? "")) {
      throw new RangeError(`application "${name}": expected a name of letters, digits, _ and -`);
    }
    checkOptions(name, options, ["endpoints", "token", "namespace", "deadline"]);

    const { deadline = "10s" } = options;
    const deadlineMs = toMilliseconds("deadline", deadline);
    checkInteger("deadline in milliseconds", deadlineMs, 1, DEADLINE_MS_MAX);

    this.backend = new ClusterBackend({ ...options, deadlineMs });
  }

  /**
   * Defines a job. Its argument and result types are inferred from the handler.
   *
   * @param name - Name of letters, digits, `_`, `-` and dots. The job's task is `APP.NAME`.
   * @param handler - The function that workers run for each call.
   * @returns The job, with which calls are enqueued.
   * @throws `RangeError` if the name is invalid, or the application already has such a job.
   * @throws `TypeError` if the handler is not a function.
   *
   * @example
   * ```ts
   * const greet = app.job("greet", (name: string) => `Hello, ${name}`);
   *
   * const handle = await greet.enqueue("Ann");
   * console.log(await handle.result()); // Hello, Ann
   * ```
   */
  job<Args = void, Result = void>(name: string, handler: Handler<Args, Result>): Job<Args, Result>;

  /**
   * Defines a job with options. Its argument and result types are inferred from the schemas in
   * `options`, or from the handler if there are no schemas.
   *
   * @param name - Name of letters, digits, `_`, `-` and dots. The job's task is `APP.NAME`.
   * @param options - Schemas, retries, limits and schedule. The cluster checks their values when a
   *   worker publishes the job.
   * @param handler - The function that workers run for each call.
   * @returns The job, with which calls are enqueued.
   * @throws `RangeError` if the name is invalid, or the application already has such a job.
   * @throws `TypeError` if an option is unknown, if `args`, `result` or `retryOn` has the wrong
   *   type, or if the handler is not a function.
   *
   * @example
   * ```ts
   * const options = { args: z.object({ order: z.int() }), tries: 5, timeLimit: "2m" };
   * const charge = app.job("charge", options, ({ order }, { tryNumber }) => {
   *   if (tryNumber === 1) {
   *     throw new Error("the bank is busy");
   *   }
   *   return `charged order ${order} in try ${tryNumber}`;
   * });
   *
   * const handle = await charge.enqueue({ order: 42 });
   * console.log(await handle.result()); // charged order 42 in try 2
   * ```
   */
  job<Received = void, Returned = void, Args = Received, Result = Returned>(
    name: string,
    options: Options<{
      /** Schema of the argument. `enqueue` takes its input type; the handler gets its output. */
      args?: Schema<Args, Received>;

      /** Schema of the result. The handler returns its input type; callers get its output. */
      result?: Schema<Returned, Result>;
    }>,
    handler: Handler<Received, Returned>,
  ): Job<Args, Result>;

  job(
    name: string,
    options: JobOptions | Handler<never, unknown>,
    handler?: Handler<never, unknown>,
  ): AnyJob {
    // Without options, the handler is the second argument.
    if (typeof options === "function") {
      handler ??= options;
      options = {};
    }

    if (typeof handler !== "function") {
      throw new TypeError(`${name}: expected a function as the last argument`);
    }
    if (this.jobs.has(name)) {
      throw new RangeError(`${this.name} already has a job "${name}"`);
    }

    const job = new Job(this, name, options, handler);
    this.jobs.set(name, job);
    return job;
  }

  /**
   * Returns a job whose handler is in another program, for example in Python. That program also
   * sets the job's options. This `App` must have the name of that program's application.
   *
   * @param name - Name of the job, without that of its application.
   * @param options - Schemas by which this program checks the argument and the result.
   * @returns The job, with which calls are enqueued.
   * @throws `RangeError` if the name is invalid.
   * @throws `TypeError` if an option is unknown, or is not a schema.
   *
   * @example
   * ```ts
   * const resize = app.declare("resize", { args: z.object({ width: z.int() }) });
   *
   * const handle = await resize.enqueue({ width: 800 });
   * const { state } = await handle.status();
   * console.log(state); // PENDING
   * ```
   */
  declare<Args = unknown, Result = unknown>(
    name: string,
    options: {
      /** Schema of the argument. `enqueue` takes the schema's input type. */
      args?: Schema<Args, unknown>;

      /** Schema of the result. `handle.result` returns the schema's output type. */
      result?: Schema<unknown, Result>;
    } = {},
  ): Job<Args, Result> {
    checkOptions(name, options, ["args", "result"]);
    return new Job(this, name, options);
  }

  /**
   * Adds a hook around each enqueue. If the hook throws, that is logged, and the calls are still
   * enqueued.
   *
   * @param hook - Gets the calls and their common headers, which it may change before it calls
   *   `next`.
   *
   * @example
   * ```ts
   * app.aroundEnqueue((calls, headers, next) => {
   *   headers.tenant = "acme";
   *   return next();
   * });
   * const findTenant = app.job("find_tenant", (_, context) => context.headers.tenant);
   *
   * const handle = await findTenant.enqueue();
   * console.log(await handle.result()); // acme
   * ```
   */
  aroundEnqueue(hook: EnqueueHook): void {
    this.hooks.enqueue.push(hook);
  }

  /**
   * Adds a hook around each attempt. The hook's errors count as the handler's.
   *
   * @param hook - Gets the attempt's context, and must call `next`, which rejects with what the
   *   handler throws.
   */
  aroundAttempt(hook: Hook<[context: Context]>): void {
    this.hooks.attempt.push(hook);
  }

  /**
   * Adds a hook around the worker of this process.
   *
   * @param hook - Must call `next`, which starts the worker, and settles when the worker has
   *   stopped in an orderly way.
   */
  aroundProcess(hook: Hook<[]>): void {
    this.hooks.process.push(hook);
  }

  /**
   * Adds a hook that gets each run that has failed for good, also after a crash, a time limit or an
   * expiry. These hooks run at least once, on any worker of the run's queue, as the job
   * `APP.on_failure` with three tries.
   *
   * @param hook - Gets the failed run, and the context of `APP.on_failure`. If it throws, that try
   *   fails, and the next one calls all hooks again.
   * @throws `RangeError` if the application has its own job `on_failure`.
   */
  onFailure(hook: (failure: Failure, context: Context) => unknown): void {
    this.hooks.failure.push(hook);

    // All hooks share one job, which the first hook defines.
    if (this.hooks.failure.length === 1) {
      this.job(FAILURE_JOB, { tries: 3 }, ({ run }: { run: string }, context) =>
        this.#callFailureHooks(run, context),
      );
    }
  }

  /** Reads a run of this application. The worker's token may allow other namespaces. */
  async #readOwnRun(id: string): Promise<RunDetails> {
    const read = <Reply>(path: string) => this.request<Reply>("GET", path).catch(ignoring(404));

    const run = await read<RunDetails>(`/runs/${encodeURIComponent(id)}`);
    const task = run && (await read<{ namespace: string }>(`/tasks/${run.task}`));

    const isInNamespace = task?.namespace === this.#cluster().transport.namespace;
    if (!isInNamespace || !run?.name?.startsWith(`${this.name}.`)) {
      throw new GiveUp(`run ${id} was deleted, or belongs to another application`);
    }
    return run;
  }

  /** Passes a failed run to every `onFailure` hook, and then throws the first error, if any. */
  async #callFailureHooks(run: string, context: Context): Promise<void> {
    const { state, name, args, reason, error_type } = await this.#readOwnRun(run);

    // The run may have been retried in the meantime.
    if (state !== "FAILED" && state !== "LOST" && state !== "TERMINATED") {
      return;
    }

    const job = name?.slice(this.name.length + 1) ?? "";
    const isCancelled = state === "TERMINATED";
    const failure = { job, run, args, reason: reason ?? "", errorType: error_type, isCancelled };
    const runningHooks = this.hooks.failure.map(async (hook) => hook(failure, context));

    for (const outcome of await Promise.allSettled(runningHooks)) {
      if (outcome.status === "rejected") {
        throw outcome.reason;
      }
    }
  }

  /**
   * Creates the application's outbox, for calls in a transaction of PostgreSQL. Workers relay it,
   * so create it in a module that they import. It also defines the job `APP.outbox`, which checks
   * the table for stuck rows once a minute.
   *
   * @param pool - A pool of node-postgres for the database with the table `sched_outbox`.
   * @param options - Where the job `APP.outbox` runs.
   * @returns The outbox, to which calls are added.
   * @throws `RangeError` if the application already has an outbox, or a job `outbox`.
   */
  outbox(
    pool: Pool,
    options: {
      /**
       * Queue of the job `APP.outbox`.
       *
       * @defaultValue The name of the application.
       */
      queue?: string;
    } = {},
  ): Outbox {
    const { queue } = options;
    const outbox = new Outbox(this, pool);

    const checkJobOptions = { queue, every: AGE_MS_MAX, tries: 1, policy: { alert_after: 2 } };
    this.job("outbox", checkJobOptions, () => outbox.check());

    // Relay the rows for as long as the worker runs.
    this.aroundProcess((next) => {
      const stop = new AbortController();
      void outbox.relay(stop.signal);
      return next().finally(() => stop.abort());
    });

    return outbox;
  }

  /**
   * Starts a worker in this process. Define all jobs first.
   *
   * @param options - Slots, queues, limits and the behaviour at a stop.
   * @returns The worker, which runs until it is stopped.
   * @throws `RangeError` if the application has no jobs, or an option's value is out of range.
   * @throws `TypeError` if an option is unknown, or the application has a fake queue.
   */
  work(options: WorkerOptions = {}): Worker {
    return new Worker(this, this.#cluster(), options);
  }

  /**
   * Sends a request to any route of the HTTP API, with the same failover as `enqueue`. The name of
   * a task in the path is looked up in the application's namespace, unless the path names another.
   *
   * @param method - HTTP method.
   * @param path - URL-encoded path below `/v1`, with its query, such as `/runs?state=failed`.
   * @param body - Value to send as JSON.
   * @returns The parsed JSON of the response, or its text if it is not JSON.
   * @throws `RangeError` if the path is not encoded, or does not start with a slash.
   * @throws `TypeError` if the application has a fake queue.
   * @throws `Refused` if the cluster rejects the request.
   * @throws `Unreachable` if no node responds within the application's `deadline`.
   *
   * @example
   * ```ts
   * const handle = await app.declare("remind").enqueue(42, { delay: "1h" });
   *
   * const run = await app.request<{ state: string }>("GET", `/runs/${handle.id}`);
   * console.log(run.state); // PENDING
   * ```
   */
  async request<Reply = unknown>(
    method: "GET" | "POST" | "PUT" | "PATCH" | "DELETE",
    path: string,
    body?: unknown,
  ): Promise<Reply> {
    if (!/^\/[!-~]*$/.test(path)) {
      throw new RangeError(`path "${path}": expected an encoded path, such as /tasks/7`);
    }

    const { transport } = this.#cluster();
    const query = new URLSearchParams(path.split("?")[1]);
    if (path.startsWith("/tasks/") && !query.has("namespace")) {
      const separator = path.includes("?") ? "&" : "?";
      path += `${separator}namespace=${encodeURIComponent(transport.namespace)}`;
    }

    // The time for which a node holds a long poll is added to the request's timeouts.
    const wait = query.get("wait");
    const waitMs = wait && method === "GET" ? toMilliseconds("wait", wait) : undefined;

    return transport.call(method, path, JSON.stringify(body), waitMs);
  }

  #cluster(): ClusterBackend {
    if (this.backend instanceof ClusterBackend) {
      return this.backend;
    }
    throw new TypeError(
      `${this.name} has a fake queue; this needs a cluster, for example from startNode`,
    );
  }
}
