// Tools for the tests of an application. They work with any test runner.

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { Assignment, TaskDocument } from "./api.js";
import type { App } from "./app.js";
import { ClusterBackend } from "./cluster/backend.js";
import { readAdminToken } from "./cluster/credentials.js";
import { AttemptContext, type Context } from "./context.js";
import { JobCancelled, JobFailed, SchedError, Snooze } from "./errors.js";
import type { Handle, Status } from "./handle.js";
import type { Headers } from "./hooks.js";
import type { AnyJob, Backend, Call, EnqueueOptions, Job } from "./job.js";
import { LocalSteps, type StepRequest, type Subtask } from "./local-steps.js";
import { refusePendingTimers } from "./pending-timers.js";
import { jobsOfHandles } from "./tags.js";
import { Suspension } from "./steps.js";

/** Time that a node gets to start. It is enough for a busy machine. */
const START_MS = 30_000;

/**
 * Maximum number of calls in a fake queue. It ends a test whose jobs enqueue each other forever.
 */
const CALLS_MAX = 100_000;

/**
 * The id of an attempt is `RUN@TOKEN`, where the token is the position in the cluster's log at
 * which the attempt was assigned. A test has no log, so all its attempts get this token.
 */
const FAKE_ATTEMPT_TOKEN = "1.0";

/** The values that the handler's context has in `runJob`. */
export interface RunOptions {
  /**
   * The handler's signal, with which a test can stop it.
   *
   * @defaultValue A signal that is never aborted.
   */
  readonly signal?: AbortSignal;

  /**
   * Values as from the hooks around an enqueue.
   *
   * @defaultValue `{}`
   */
  readonly headers?: Context["headers"];

  /**
   * Id of the run.
   *
   * @defaultValue `"1:1"`
   */
  readonly run?: string;

  /**
   * Number of the try, from 1.
   *
   * @defaultValue `1`
   */
  readonly tryNumber?: number;

  /**
   * Number of the attempt, from 1.
   *
   * @defaultValue The value of `tryNumber`.
   */
  readonly attemptNumber?: number;

  /**
   * The time for which the run was scheduled.
   *
   * @defaultValue The current time.
   */
  readonly scheduledAt?: Date;

  /**
   * Gets each report of the handler's progress.
   *
   * @defaultValue Reports are ignored.
   */
  readonly progress?: Context["progress"];
}

/**
 * Runs one try of a job in this process. As with a cluster, argument and result pass their schemas
 * and JSON, and the handler starts from the top after each sleep, wait and gather. Time is skipped,
 * so a wait times out at once.
 *
 * @param job - The job whose handler runs.
 * @param args - The argument, as for `enqueue`.
 * @param options - Values for the handler's context.
 * @returns The result, as `handle.result` would return it.
 * @throws What the handler throws.
 * @throws `InvalidValue` if the argument is too large, does not match the schema, or would be
 *   changed by JSON.
 * @throws `ResultNotStored` if the same holds for the result.
 * @throws `GiveUp` if the handler has put a timer around a sleep, a wait or a gather.
 *
 * @example
 * ```ts
 * import { App } from "sched-client";
 * import { runJob } from "sched-client/testing";
 *
 * const app = new App("shop");
 * const greet = app.job("greet", (name: string, { tryNumber }) => `${name}, try ${tryNumber}`);
 *
 * console.log(await runJob(greet, "Ann", { tryNumber: 2 })); // Ann, try 2
 * ```
 */
export async function runJob<Args, Result>(
  job: Job<Args, Result>,
  args: NoInfer<Args>,
  options: RunOptions = {},
): Promise<Result> {
  const encodedArgs = await job.encodeArgs(args);
  const call = new FakeCall(options.run ?? "1:1", job, encodedArgs, {}, options.headers);

  await call.runTry(options);
  return (await call.decodeResult()) as Result;
}

/** A call that runs in this process. It is its own handle, and stores its own steps. */
class FakeCall implements Handle<unknown> {
  state: Status["state"] = "PENDING";
  #ended: Promise<void> | undefined;
  #resultJson: string | undefined;
  #tryNumber = 1;
  #attemptNumber = 0;
  #isSuspended = false;
  readonly #steps = new LocalSteps();

  constructor(
    readonly id: string,
    readonly job: AnyJob,
    readonly args: string | undefined,
    readonly options: EnqueueOptions,
    readonly headers: Context["headers"] | undefined,
  ) {
    jobsOfHandles.set(this, job);
  }

  result(): Promise<unknown> {
    return this.runOnce().then(() => this.decodeResult());
  }

  /** Runs the call with all its tries. Further uses return the promise of the first. */
  runOnce(): Promise<void> {
    this.#ended ??= this.#run();
    return this.#ended;
  }

  /** Returns the argument as JSON has carried it. */
  parseArgs(): any {
    return this.args === undefined ? undefined : JSON.parse(this.args);
  }

  get isWaiting(): boolean {
    return this.state === "PENDING";
  }

  async status(): Promise<Status> {
    const state = this.#isSuspended ? "PENDING" : this.state;
    const step = this.#isSuspended ? this.#steps.firstOpenName : null;
    return { state, progress: null, message: "", reason: "", step };
  }

  async cancel(): Promise<void> {
    if (this.isWaiting) {
      this.state = "TERMINATED";
    }
  }

  async answer(name: string, value: unknown): Promise<void> {
    this.#steps.mailbox.push([name, JSON.stringify(value ?? null)]);
  }

  /** Runs attempts until one ends in another way than by a suspension. */
  async runTry(options: RunOptions): Promise<void> {
    this.#tryNumber = options.tryNumber ?? 1;
    this.#attemptNumber = options.attemptNumber ?? this.#tryNumber;

    for (;;) {
      try {
        return await this.#runAttempt(options);
      } catch (error) {
        if (!(error instanceof Suspension)) {
          throw error;
        }
      }

      this.#isSuspended = true;
      await this.#steps.wake((request, calls) => this.#runSubtasks(request, calls));
      this.#isSuspended = false;

      this.#tryNumber = 1;
      this.#attemptNumber++;
    }
  }

  /** Runs the handler once, with an assignment like that of a node, and keeps its result. */
  async #runAttempt(options: RunOptions): Promise<void> {
    const { scheduledAt = new Date(), signal, progress = () => {} } = options;

    const assignment: Assignment = {
      attempt: `${this.id}@${FAKE_ATTEMPT_TOKEN}`,
      run: this.id,
      namespace: "default",
      name: this.job.taskName,
      queue: this.job.queue,
      try_number: this.#tryNumber,
      attempt_number: this.#attemptNumber,
      scheduled_at_ms: scheduledAt.getTime(),
      headers: this.headers,
    };
    const context = new AttemptContext(assignment, progress, this);
    if (signal) {
      Object.defineProperty(context, "signal", { value: signal });
    }

    const attempt = () => this.job.execute(this.parseArgs(), context);
    this.#resultJson = await refusePendingTimers(attempt);
  }

  decodeResult(): Promise<unknown> {
    return this.job.decodeResult(JSON.parse(this.#resultJson ?? "null"));
  }

  /** Stands in for the node. */
  async requestSteps(_run: string, body?: string, calls: readonly Call[] = []): Promise<unknown> {
    if (!body) {
      return { steps: this.#steps.list() };
    }

    const request: StepRequest = JSON.parse(body);
    if (request.check) {
      return {};
    }

    // Each step has its own tries.
    const step = this.#steps.write(request, calls, this.#hasTryLeft);
    if (step.state !== "retrying") {
      this.#tryNumber = 1;
    }
    return { ...step };
  }

  /** Runs the subtasks of a gather, one after the other. */
  async #runSubtasks(request: StepRequest, calls: readonly Call[]): Promise<Subtask[]> {
    const subtasks: Subtask[] = [];
    for (const [index, { job, options }] of calls.entries()) {
      const { args, headers } = request.calls![index]!;
      const id = `${this.id}/${request.name}/${index}`;
      const call = new FakeCall(id, job, JSON.stringify(args), options, headers);

      const error = await call.runOnce().then(() => null, String);
      subtasks.push({ state: call.state.toLowerCase(), result: call.#resultJson, error });
    }
    return subtasks;
  }

  get #hasTryLeft(): boolean {
    const tries = this.options.tries ?? this.job.options.tries ?? 1;
    return this.#tryNumber < tries;
  }

  /** Runs attempts until one finishes or snoozes, or until the call has failed for good. */
  async #run(): Promise<void> {
    if (!this.isWaiting) {
      throw new JobCancelled(`${this.job.name} was cancelled`);
    }

    for (;;) {
      try {
        this.state = "RUNNING";
        await this.runTry({ tryNumber: this.#tryNumber, attemptNumber: this.#attemptNumber + 1 });
        this.state = "FINISHED";
        return;
      } catch (cause) {
        this.state = "FAILED";
        if (cause instanceof Snooze) {
          throw cause;
        }
        if (!this.job.mayRetry(cause) || !this.#hasTryLeft) {
          throw new JobFailed(`${this.job.name} has failed: ${cause}`, { cause });
        }
      }

      this.#tryNumber++;
    }
  }
}

/** Stands in for the cluster, and keeps calls and schedules in memory. */
class FakeBackend implements Backend {
  readonly #app: App;
  readonly calls: FakeCall[] = [];
  readonly schedules = new Map<string, TaskDocument>();

  /** The answers for calls that do not exist yet. */
  #heldAnswers: { taskName: string; key: string; name: string; value: unknown }[] = [];

  constructor(app: App) {
    this.#app = app;
  }

  async enqueue(
    job: AnyJob,
    encodedArgs: (string | undefined)[],
    options: EnqueueOptions,
    headers?: Headers,
  ): Promise<FakeCall[]> {
    if (this.calls.length + encodedArgs.length > CALLS_MAX) {
      throw new RangeError(`a fake queue takes at most ${CALLS_MAX} calls`);
    }
    return encodedArgs.map((args) => this.#add(job, args, options, headers));
  }

  async send(documents: string[]): Promise<string[]> {
    const ids: string[] = [];
    for (const document of documents) {
      const { job: taskName, args, headers, key, tries } = JSON.parse(document);
      const name = taskName.slice(this.#app.name.length + 1);
      const job = this.#app.jobs.get(name) ?? this.#app.declare(name);

      const options: EnqueueOptions = {};
      if (key) {
        options.key = key;
      }
      if (tries) {
        options.tries = tries;
      }

      const call = this.#add(job, JSON.stringify(args), options, headers);
      ids.push(call.id);
    }
    return ids;
  }

  #add(
    job: AnyJob,
    args: string | undefined,
    options: EnqueueOptions,
    headers?: Headers,
  ): FakeCall {
    const call = new FakeCall(`1:${this.calls.length + 1}`, job, args, options, headers);
    this.calls.push(call);

    const held = this.#heldAnswers.filter(
      ({ taskName, key }) => taskName === job.taskName && key === options.key,
    );
    for (const { name, value } of held) {
      void call.answer(name, value);
    }
    this.#heldAnswers = this.#heldAnswers.filter((answer) => !held.includes(answer));

    return call;
  }

  async find(job: AnyJob, key: string): Promise<FakeCall | undefined> {
    return this.calls.findLast((call) => call.job.name === job.name && call.options.key === key);
  }

  async answer(taskName: string, body: string): Promise<void> {
    const { name, key, value } = JSON.parse(body);

    const calls = this.calls.filter((call) => {
      const matchesKey = key === undefined || call.options.key === key;
      return call.job.taskName === taskName && matchesKey;
    });
    if (key !== undefined && calls.length === 0) {
      this.#heldAnswers.push({ taskName, key, name, value });
      return;
    }

    const call = calls.find((call) => call.isWaiting);
    if (!call) {
      throw new RangeError(`the fake queue has no such waiting call of ${taskName}`);
    }
    return call.answer(name, value);
  }

  async putTask(name: string, task?: TaskDocument): Promise<void> {
    if (task) {
      this.schedules.set(name, task);
    } else {
      this.schedules.delete(name);
    }
  }

  handle(job: AnyJob, id: string): FakeCall {
    const call = this.calls.find((call) => call.id === id && call.job.name === job.name);
    if (!call) {
      throw new RangeError(`the fake queue has no call ${id} of ${job.name}`);
    }
    return call;
  }
}

/** A call that waits in a fake queue, with its options. */
type WaitingCall = EnqueueOptions & {
  /** The argument as JSON has carried it. */
  args: any;
};

/** The calls and schedules of an application, in memory. Use `fakeQueue` to create one. */
export interface FakeQueue {
  /**
   * Lists the calls of a job that wait.
   *
   * @param job - The job whose calls are listed.
   * @returns For each call, its options and its argument as JSON has carried it, the oldest first.
   */
  enqueued(job: AnyJob): WaitingCall[];

  /**
   * Runs the waiting calls in order, with all their tries, and also the calls that they enqueue.
   * Calls of a job from `app.declare` keep waiting.
   *
   * @throws `JobFailed` at the first call that fails for good.
   * @throws `Snooze` at the first handler that throws one.
   */
  runAll(): Promise<void>;

  /** The task documents of the schedules, by `APP/JOB/NAME`. */
  schedules: Map<string, TaskDocument>;

  /** Connects the application as before. */
  restore: () => void;
}

/**
 * Makes an application keep its calls in memory, up to 100,000. `handle.result` runs its call.
 * Delays, expiry, keys and rates have no effect. A handler starts from the top after each sleep,
 * wait and gather. Time is skipped, so a wait times out at once unless it has got its answer
 * before.
 *
 * @param app - The application, which has the fake queue until `restore` is called.
 * @returns The queue, which lists and runs the calls.
 *
 * @example
 * ```ts
 * import { App } from "sched-client";
 * import { fakeQueue } from "sched-client/testing";
 *
 * const app = new App("shop");
 * const invoice = app.job("invoice", (order: number) => `sent invoice ${order}`);
 * const queue = fakeQueue(app);
 *
 * await invoice.enqueue(42, { delay: "10m" });
 * console.log(queue.enqueued(invoice)); // [ { args: 42, delay: '10m' } ]
 *
 * await queue.runAll();
 * console.log(queue.enqueued(invoice)); // []
 * queue.restore();
 * ```
 */
export function fakeQueue(app: App): FakeQueue {
  const backend = new FakeBackend(app);
  const restore = replaceBackend(app, backend);

  return {
    enqueued(job) {
      const waitingCalls = backend.calls.filter((call) => call.job === job && call.isWaiting);
      return waitingCalls.map((call) => ({ args: call.parseArgs(), ...call.options }));
    },

    async runAll() {
      // The loop also reaches the calls that handlers add while it runs.
      for (const call of backend.calls) {
        if (call.isWaiting && call.job.handler) {
          await call.runOnce();
        }
      }
    },

    schedules: backend.schedules,
    restore,
  };
}

/** Connects an application to `backend`, and returns a function that undoes this. */
function replaceBackend(app: App, backend: Backend): () => void {
  const previousBackend = app.backend;
  app.backend = backend;

  return () => {
    app.backend = previousBackend;
  };
}

/** A temporary node. Use `startNode` to start one. */
export interface TestNode {
  /** The node's address as `HOST:PORT`, for the option `endpoints` or for `SCHED_ENDPOINT`. */
  readonly endpoint: string;

  /** The node's admin token, for the option `token` or for `SCHED_TOKEN`. */
  readonly token: string;

  /** Ends the node, deletes its data, and connects the application as before. */
  stop(): Promise<void>;
}

/**
 * Starts a real node with a free port and a temporary folder. `schednode` must be in the PATH.
 *
 * @param app - An application to connect to the node, until the node is stopped.
 * @returns The node, once it has printed its address.
 * @throws `SchedError` if `schednode` is missing, or has not started within 30 s.
 *
 * @example
 * ```ts
 * import { App } from "sched-client";
 * import { startNode } from "sched-client/testing";
 *
 * const app = new App("shop");
 * const double = app.job("double", (number: number) => 2 * number);
 * const node = await startNode(app);
 * const worker = app.work();
 *
 * const handle = await double.enqueue(21);
 * console.log(await handle.result()); // 42
 *
 * await worker.stop();
 * await node.stop();
 * ```
 */
export async function startNode(app?: App): Promise<TestNode> {
  const folder = await mkdtemp(join(tmpdir(), "sched-"));
  const node = spawnNode(folder);
  const closed = once(node, "close").catch((error: Error) => error.message);

  const kill = () => node.kill("SIGKILL");
  process.once("exit", kill);

  let restore = () => {};
  async function stop(): Promise<void> {
    restore();
    process.off("exit", kill);
    kill();
    await closed;
    await rm(folder, { recursive: true, force: true });
  }

  const startTimeout = setTimeout(kill, START_MS);
  try {
    const endpoint = await readEndpoint([node.stdout, node.stderr], closed);
    const token = readAdminToken(join(folder, "sched/cluster.key"))!.text;

    if (app) {
      const backend = new ClusterBackend({ endpoints: endpoint, token, deadlineMs: START_MS });
      restore = replaceBackend(app, backend);
    }
    return { endpoint, token, stop };
  } catch (error) {
    await stop();
    throw error;
  } finally {
    clearTimeout(startTimeout);
  }
}

/** Starts `schednode dev` on free ports, with its files in `folder` and without user settings. */
function spawnNode(folder: string): ChildProcessWithoutNullStreams {
  const variables = Object.entries(process.env).filter(([name]) => !name.startsWith("SCHED_"));
  const env = { ...Object.fromEntries(variables), XDG_STATE_HOME: folder, XDG_CONFIG_HOME: folder };

  const addressFlags = ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"];
  return spawn("schednode", ["dev", ...addressFlags, "--data-dir", join(folder, "data")], { env });
}

/** Returns the address in a node's greeting, and drops all later output. */
function readEndpoint(streams: NodeJS.ReadableStream[], closed: Promise<unknown>): Promise<string> {
  return new Promise((resolve, reject) => {
    let output = "";
    let endpoint: string | undefined;

    function readChunk(chunk: Buffer): void {
      if (endpoint) {
        return;
      }

      output += chunk;
      endpoint = /^\s*clients\s+(\S+)\s/m.exec(output)?.[1];
      if (endpoint) {
        resolve(endpoint);
      }
    }

    for (const stream of streams) {
      stream.on("data", readChunk);
    }
    void closed.then((cause) => {
      reject(new SchedError(`schednode has not started: ${output || cause}`));
    });
  });
}
