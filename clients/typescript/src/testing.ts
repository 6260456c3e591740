// Tools for the tests of an application. They work with any test runner.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import type { TaskDocument } from "./api.js";
import type { App } from "./app.js";
import { ClusterBackend } from "./cluster/backend.js";
import { readAdminToken } from "./cluster/credentials.js";
import { AttemptContext, type Context } from "./context.js";
import { JobCancelled, JobFailed, SchedError, Snooze } from "./errors.js";
import type { Handle, Status } from "./handle.js";
import type { AnyJob, Backend, Call, EnqueueOptions, Job } from "./job.js";

/** Enough for a node to start on a busy machine. */
const START_MS = 30_000;
/** Ends a test whose jobs enqueue each other without end. */
const CALLS_MAX = 100_000;

export type RunOptions = Partial<Omit<Context, "job" | "assignment" | "steps">>;

/**
 * Runs one attempt of a job here. Argument and result pass their schemas and JSON, as with a
 * cluster. Throws what the handler throws.
 */
export async function runJob<Args, Result>(
  job: Job<Args, Result>,
  args: NoInfer<Args>,
  options: RunOptions = {},
): Promise<Result> {
  const call = new FakeCall(
    options.run ?? "1:1",
    job,
    await job.encodeArgs(args),
    {},
    options.headers,
  );
  await call.runAttempt(options);
  return (await call.decodeResult()) as Result;
}

class FakeCall implements Handle<unknown> {
  state: Status["state"] = "PENDING";
  #ended: Promise<void> | undefined;
  #resultJson: string | undefined;
  #tryNumber = 1;
  readonly #steps: object[] = [];
  readonly #answers = new Map<string, string>();

  constructor(
    readonly id: string,
    readonly job: AnyJob,
    readonly args: string | undefined,
    readonly options: EnqueueOptions,
    readonly headers: Context["headers"] | undefined,
  ) {}

  result(): Promise<unknown> {
    return this.runOnce().then(() => this.decodeResult());
  }

  runOnce(): Promise<void> {
    return (this.#ended ??= this.#run());
  }

  get isWaiting(): boolean {
    return this.state === "PENDING";
  }

  async status(): Promise<Status> {
    return { state: this.state, progress: null, message: "", reason: "" };
  }

  async cancel(): Promise<void> {
    if (this.isWaiting) this.state = "TERMINATED";
  }

  async answer(name: string, value: unknown): Promise<void> {
    if (!this.#answers.has(name)) this.#answers.set(name, JSON.stringify(value));
  }

  async runAttempt(options: RunOptions): Promise<void> {
    const { id: run, job, args, headers } = this;
    const {
      tryNumber = 1,
      attemptNumber = tryNumber,
      scheduledAt = new Date(),
      signal,
      progress = () => {},
    } = options;
    const numbers = {
      try_number: tryNumber,
      attempt_number: attemptNumber,
      scheduled_at_ms: scheduledAt.getTime(),
    };
    const names = {
      attempt: `${run}@1.0`,
      run,
      namespace: "default",
      name: job.taskName,
      queue: job.queue,
    };
    const context = new AttemptContext({ ...names, ...numbers, headers }, progress, this);
    if (signal) Object.defineProperty(context, "signal", { value: signal });
    this.#tryNumber = tryNumber;
    this.#resultJson = await job.execute(args && JSON.parse(args), context);
  }

  decodeResult(): Promise<unknown> {
    return this.job.decodeResult(JSON.parse(this.#resultJson ?? "null"));
  }

  /** Stands in for the node. No step stays open: time passes at once, and subtasks run here. */
  async requestSteps(run: string, body?: string, prepared: readonly Call[] = []): Promise<unknown> {
    if (!body) return { steps: this.#steps };
    const {
      name,
      value,
      error,
      retry = this.#hasTryLeft,
      sleep,
      timeout,
      calls,
    } = JSON.parse(body);
    if (error && retry) return { state: "retrying" };
    const subtasks = [];
    for (const [n, { job, options }] of prepared.entries()) {
      const call = new FakeCall(
        `${run}/${name}/${n}`,
        job,
        JSON.stringify(calls[n].args),
        options,
        calls[n].headers,
      );
      const error = await call.runOnce().then(() => null, String);
      subtasks.push({ state: call.state.toLowerCase(), result: call.#resultJson, error });
    }
    const kind = calls ? "gather" : timeout ? "wait" : sleep ? "sleep" : "run";
    const hasFailed = error || subtasks.some(({ error }) => error);
    const state = hasFailed
      ? "failed"
      : timeout && !this.#answers.has(name)
        ? "timed_out"
        : "finished";
    const value_json = timeout ? this.#answers.get(name) : JSON.stringify(value);
    this.#tryNumber = 1;
    this.#steps.push({ name, kind, state, value_json, error, total: subtasks.length, subtasks });
    return this.#steps.at(-1);
  }

  get #hasTryLeft(): boolean {
    return this.#tryNumber < (this.options.tries ?? this.job.options.tries ?? 1);
  }

  async #run(): Promise<void> {
    if (!this.isWaiting) throw new JobCancelled(`${this.job.name} was cancelled`);
    for (let attemptNumber = 1; ; attemptNumber++, this.#tryNumber++) {
      try {
        this.state = "RUNNING";
        await this.runAttempt({ tryNumber: this.#tryNumber, attemptNumber });
        this.state = "FINISHED";
        return;
      } catch (cause) {
        this.state = "FAILED";
        if (cause instanceof Snooze) throw cause;
        if (!this.job.mayRetry(cause) || !this.#hasTryLeft)
          throw new JobFailed(`${this.job.name} has failed: ${cause}`, { cause });
      }
    }
  }
}

export type FakeQueue = ReturnType<typeof fakeQueue>;

/**
 * Keeps the calls of an application in memory. `handle.result` runs its call. Delays, expiry, keys
 * and rates have no effect. Sleeps are skipped, and a wait times out at once unless it has got its
 * answer before.
 */
export function fakeQueue(app: App) {
  const calls: FakeCall[] = [];
  const schedules = new Map<string, TaskDocument>();
  const restore = replaceBackend(app, {
    async enqueue(job, list, options, headers) {
      const first = calls.length;
      if (first + list.length > CALLS_MAX)
        throw new RangeError(`a fake queue takes at most ${CALLS_MAX} calls`);
      for (const args of list)
        calls.push(new FakeCall(`1:${calls.length + 1}`, job, args, options, headers));
      return calls.slice(first);
    },
    async send(documents) {
      return documents.map((document) => {
        const { job, args, headers, key, tries } = JSON.parse(document);
        const [id, name] = [`1:${calls.length + 1}`, job.slice(app.name.length + 1)];
        const options = { ...(key && { key }), ...(tries && { tries }) };
        calls.push(
          new FakeCall(
            id,
            app.jobs.get(name) ?? app.declare(name),
            JSON.stringify(args),
            options,
            headers,
          ),
        );
        return id;
      });
    },
    find: async (job, key) =>
      calls.findLast((call) => call.job.name === job.name && call.options.key === key),
    async answer(job, body) {
      const { name, key, value } = JSON.parse(body);
      const call = calls.find(
        (call) =>
          call.job.name === job.name &&
          call.isWaiting &&
          (key === undefined || call.options.key === key),
      );
      if (!call) throw new RangeError(`the fake queue has no such waiting call of ${job.name}`);
      return call.answer(name, value);
    },
    putTask: async (name, task) => void (task ? schedules.set(name, task) : schedules.delete(name)),
    handle(job, id) {
      const call = calls.find((call) => call.id === id && call.job.name === job.name);
      if (!call) throw new RangeError(`the fake queue has no call ${id} of ${job.name}`);
      return call;
    },
  });
  return {
    /** Returns the calls of a job that wait, with their arguments after JSON, and their options. */
    enqueued(job: AnyJob) {
      const waiting = calls.filter((call) => call.job === job && call.isWaiting);
      return waiting.map(({ args, options }) => ({ args: args && JSON.parse(args), ...options }));
    },
    /**
     * Runs the waiting calls in order, with all their tries, and also those that they enqueue.
     * Throws the first `JobFailed` or `Snooze`.
     */
    async runAll() {
      for (const call of calls) if (call.isWaiting && call.job.handler) await call.runOnce();
    },
    /** The task documents of the schedules, by `APP/JOB/NAME`. */
    schedules,
    /** Connects the application as before. */
    restore,
  };
}

function replaceBackend(app: App, backend: Backend): () => void {
  const before = app.backend;
  app.backend = backend;
  return () => void (app.backend = before);
}

export interface TestNode {
  readonly endpoint: string;
  readonly token: string;
  /** Ends the node, deletes its data, and connects the application as before. */
  stop(): Promise<void>;
}

/**
 * Starts a real node with a free port and a temporary folder, and connects the application to it.
 * `schednode` must be in the PATH.
 */
export async function startNode(app?: App): Promise<TestNode> {
  const folder = await mkdtemp(join(tmpdir(), "sched-"));
  const inherited = Object.entries(process.env).filter(([name]) => !name.startsWith("SCHED_"));
  const env = { ...Object.fromEntries(inherited), XDG_STATE_HOME: folder, XDG_CONFIG_HOME: folder };
  const flags = [
    "--listen",
    "127.0.0.1:0",
    "--peer-listen",
    "127.0.0.1:0",
    "--data-dir",
    join(folder, "data"),
  ];
  const node = spawn("schednode", ["dev", ...flags], { env });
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

  const timer = setTimeout(kill, START_MS);
  try {
    const endpoint = await readEndpoint([node.stdout, node.stderr], closed);
    const token = readAdminToken(join(folder, "sched/cluster.key"))!.text;
    if (app)
      restore = replaceBackend(
        app,
        new ClusterBackend({ endpoints: endpoint, token, deadlineMs: START_MS }),
      );
    return { endpoint, token, stop };
  } catch (error) {
    await stop();
    throw error;
  } finally {
    clearTimeout(timer);
  }
}

/** Returns the address in a node's greeting, and drops all later output. */
function readEndpoint(streams: NodeJS.ReadableStream[], closed: Promise<unknown>): Promise<string> {
  return new Promise((resolve, reject) => {
    let printed = "";
    let endpoint: string | undefined;
    const read = (chunk: Buffer) => {
      endpoint ??= /^\s*clients\s+(\S+)\s/m.exec((printed += chunk))?.[1];
      if (endpoint) resolve(endpoint);
    };
    for (const stream of streams) stream.on("data", read);
    void closed.then((cause) =>
      reject(new SchedError(`schednode has not started: ${printed || cause}`)),
    );
  });
}
