import type { RunDetails } from "./api.js";
import { ClusterBackend } from "./cluster/backend.js";
import type { Context } from "./context.js";
import { type Duration, toMilliseconds } from "./duration.js";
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

export interface AppOptions {
  /**
   * Node addresses. The default is `SCHED_ENDPOINT`, then the addresses that `schedcli login`
   * saved, then `127.0.0.1:7400`.
   */
  endpoints?: string | readonly string[];

  /**
   * Access token. By default, it comes from `SCHED_TOKEN`, `SCHED_TOKEN_FILE`, the login that
   * `schedcli login` saved, or the cluster key on this machine.
   */
  token?: string;

  /**
   * Namespace of the jobs, for callers and workers. The default is `SCHED_NAMESPACE`, then
   * `default`.
   */
  namespace?: string;

  /**
   * How long a call is retried while no node responds; 10 s by default. After that, calls fail at
   * once until a node responds.
   */
  deadline?: Duration;
}

type Options<Schemas> = Omit<JobOptions, "args" | "result"> & Schemas;

/**
 * An application, which groups a set of jobs. It connects to the cluster at the first call, and
 * does not keep the process alive.
 */
export class App {
  /** @internal */
  readonly jobs = new Map<string, AnyJob>();

  /** @internal */
  backend: Backend;

  /** @internal */
  readonly hooks = new Hooks();

  constructor(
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

  /** Defines a job. Its argument and result types are inferred from the handler. */
  job<Args = void, Result = void>(name: string, handler: Handler<Args, Result>): Job<Args, Result>;

  /**
   * Defines a job. Its argument and result types are inferred from the schemas in `options`, or
   * from the handler if there are no schemas.
   */
  job<Received = void, Returned = void, Args = Received, Result = Returned>(
    name: string,
    options: Options<{ args?: Schema<Args, Received>; result?: Schema<Returned, Result> }>,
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
   * sets the job's options.
   */
  declare<Args = unknown, Result = unknown>(
    name: string,
    options: { args?: Schema<Args, unknown>; result?: Schema<unknown, Result> } = {},
  ): Job<Args, Result> {
    checkOptions(name, options, ["args", "result"]);
    return new Job(this, name, options);
  }

  /**
   * Adds a hook that gets the calls of each enqueue, and their common headers, which it may change
   * before `next`. If it throws, that is logged, and the calls are still enqueued.
   */
  aroundEnqueue(hook: EnqueueHook): void {
    this.hooks.enqueue.push(hook);
  }

  /**
   * Adds a hook around each attempt. Its `next` rejects with what the handler throws, and its
   * errors count as the handler's.
   */
  aroundAttempt(hook: Hook<[context: Context]>): void {
    this.hooks.attempt.push(hook);
  }

  /**
   * Adds a hook around the worker of this process. Its `next` starts the worker, and settles when
   * that has stopped in an orderly way.
   */
  aroundProcess(hook: Hook<[]>): void {
    this.hooks.process.push(hook);
  }

  /**
   * Adds a hook that gets each run that has failed for good, also after a crash, a time limit or an
   * expiry. These hooks run at least once, on any worker of the run's queue, as the job
   * `APP.on_failure` with three tries.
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

  /** Passes a failed run to every `onFailure` hook, and then throws the first error, if any. */
  async #callFailureHooks(run: string, context: Context): Promise<void> {
    const path = `/runs/${encodeURIComponent(run)}`;
    const { state, name, args, reason } = await this.request<RunDetails>("GET", path);

    // The run may have been retried in the meantime.
    if (state !== "FAILED" && state !== "LOST") {
      return;
    }

    const job = name?.slice(this.name.length + 1) ?? "";
    const failure = { job, run, args, reason: reason ?? "" };
    const runningHooks = this.hooks.failure.map(async (hook) => hook(failure, context));

    for (const outcome of await Promise.allSettled(runningHooks)) {
      if (outcome.status === "rejected") {
        throw outcome.reason;
      }
    }
  }

  /**
   * Returns the application's outbox in the database of `pool`. Workers relay it, so create it in a
   * module that they import. The job `APP.outbox`, which watches the table, runs in `queue`, by
   * default the application's own.
   */
  outbox(pool: Pool, { queue }: { queue?: string } = {}): Outbox {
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

  /** Starts a worker in this process. Define all jobs first. */
  work(options: WorkerOptions = {}): Worker {
    return new Worker(this, this.#cluster(), options);
  }

  /**
   * Calls any route of the HTTP API below `/v1`, with the same failover as `enqueue`. The name of a
   * task in the path is looked up in the application's namespace, unless the path names another.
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
