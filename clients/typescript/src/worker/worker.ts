// The part of a worker that runs handlers. A worker uses two threads (see `threads.ts`), and this
// part runs in the application's thread.
//
// The session's thread sends *offers*, which are attempts that may start. An attempt then moves
// through three collections: it waits in `#offers` for a free slot, is in `#running` while its
// handler runs, and stays in `#returned` until its outcome is sent to the session.
//
// A worker *retires* when it reaches `maxJobs` or `maxMemory`: it starts nothing more, lets its
// handlers end, and exits so that a service manager starts a fresh process.

import { AsyncResource, createHook } from "node:async_hooks";
import { createHash, randomBytes } from "node:crypto";
import { closeSync, openSync } from "node:fs";
import { devNull, hostname } from "node:os";
import { join } from "node:path";
import { Worker as Thread } from "node:worker_threads";
import type { WrittenStep } from "../api.js";
import type { ClusterBackend } from "../cluster/backend.js";
import { type AttemptContext, OCCURRENCE_HEADER } from "../context.js";
import { readSourcesWithSteps } from "../sources.js";
import { StepBatches } from "./step-batches.js";
import { type Duration, now, toMilliseconds } from "../duration.js";
import { GiveUp, Refused, SchedError, Snooze } from "../errors.js";
import { around, FAILURE_JOB } from "../hooks.js";
import type { AnyJob, JobOwner } from "../job.js";
import { checkInteger, checkOptions } from "../options.js";
import type { StepHost } from "../steps.js";
import { describeSchema } from "../values.js";
import { formatError, RunningAttempt } from "./running.js";
import { fatalError, scopes, watchProcess } from "./scope.js";
import { stopOnSignals } from "./signals.js";
import {
  type Ending,
  type FromSession,
  LAST_REPORT_MS,
  NO_TICKET,
  type Offer,
  PULSE_MS,
  type Receipt,
  type SessionOptions,
  SharedState,
  type ToSession,
} from "./threads.js";

/**
 * Exit code of a worker that needs to be restarted (`EX_TEMPFAIL` in `sysexits.h`). It is not 0, so
 * that systemd's `Restart=on-failure` starts a new worker.
 */
const REPLACE_EXIT_CODE = 75;

/**
 * Minimum number of free file descriptors. Below this number, the process counts as out of
 * descriptors. Starting a single child program takes eight.
 */
const FREE_FILES_MIN = 16;

const BYTES_PER_MIB = 1024 * 1024;

/** The options that limit the life of a worker's process. */
const LIMITS = ["maxJobs", "maxMemory"] as const;

const WORKER_OPTIONS = [
  "slots",
  "prefetch",
  "queues",
  "name",
  "labels",
  "grace",
  "handleSignals",
  "onStuck",
  ...LIMITS,
] as const;

/** Options of `app.work`. */
export interface WorkerOptions {
  /**
   * Maximum number of handlers that run at once, from 1 to 10,000. They share one event loop.
   *
   * @defaultValue `10`
   */
  slots?: number;

  /**
   * Number of runs that the worker fetches ahead, beyond its slots, from 0 to 1,000.
   *
   * @defaultValue The work of 0.25 s, from 16 to 256 runs, and none for jobs of over 50 ms.
   */
  prefetch?: number;

  /**
   * Names of the queues to serve, at most 32.
   *
   * @defaultValue The queues of all the application's jobs.
   */
  queues?: readonly string[];

  /**
   * Name of the worker, which must be unique in the cluster.
   *
   * @defaultValue The host name with a random suffix.
   */
  name?: string;

  /**
   * Labels by which the policies `require` and `prefer` select this worker. The worker itself sets
   * `app`, `app-namespace` and `app-version`.
   *
   * @defaultValue `{}`
   */
  labels?: Record<string, string>;

  /**
   * How long running handlers may continue after `stop` or a signal. After this time, their abort
   * signals fire, and their runs move without using a try.
   *
   * @defaultValue `"20s"`
   */
  grace?: Duration;

  /**
   * After starting this many attempts, the worker lets the running ones end, and the process exits
   * with 75, so that a service manager replaces it. It is a positive integer.
   *
   * @defaultValue No limit.
   */
  maxJobs?: number;

  /**
   * Limit for the resident memory of the process, in whole MiB. If the process has more after an
   * attempt, the worker ends as after `maxJobs`.
   *
   * @defaultValue No limit.
   */
  maxMemory?: number;

  /**
   * Whether SIGTERM, SIGHUP and SIGINT stop the worker. The process then exits at most 5 s after
   * the worker, unless it has its own listener for the signal.
   *
   * @defaultValue `true`
   */
  handleSignals?: boolean;

  /**
   * What the worker does if a handler is still running 5 s after its abort signal.
   *
   * - `"replace"` ends the process once stuck handlers have held up other work for 10 s, so that a
   *   service manager restarts it.
   * - `"abandon"` never ends the process. The stuck handler keeps its slot.
   * - `"kill"` kills the process within 2 s, and before the lease ends.
   *
   * @defaultValue `"replace"`
   */
  onStuck?: SessionOptions["onStuck"];
}

/** @internal Hears what the cluster has confirmed to a worker. */
export interface WorkerObserver {
  /** The worker is connected, and the cluster has accepted its jobs. */
  onReady(): void;

  /** A majority has stored the end of an attempt. */
  onRecorded(attempt: string, outcome: Receipt["outcome"]): void;
}

/**
 * Runs the jobs of an application. Use `app.work` to start a worker.
 *
 * @example
 * ```ts
 * const ping = app.job("ping", () => "pong");
 * const worker = app.work({ slots: 4, grace: "10s" });
 *
 * const handle = await ping.enqueue();
 * console.log(await handle.result()); // pong
 *
 * // A program that only works awaits `worker.done` instead.
 * await worker.stop();
 * ```
 */
export class Worker {
  /** Name of the worker in the cluster. */
  readonly name: string;

  /**
   * Resolves when the worker has stopped. Rejects with `Refused` if the cluster does not accept the
   * worker's token or jobs.
   */
  readonly done: Promise<void>;

  readonly #app: JobOwner;
  readonly #cluster: ClusterBackend;
  readonly #batches: StepBatches;
  readonly #host: StepHost;
  readonly #observer: WorkerObserver | undefined;
  readonly #options: SessionOptions & WorkerOptions;
  readonly #shared = new SharedState();
  readonly #running = new Map<string, RunningAttempt>();

  /**
   * Notes before each callback which attempt it belongs to. If the callback blocks the event loop,
   * the session can thus tell which attempt is to blame.
   */
  readonly #activeTicketHook = createHook({
    before: () => {
      this.#shared.activeTicket = scopes.getStore()?.ticket ?? NO_TICKET;
    },
  });

  /** The time at which each job last got a slot. */
  readonly #lastTurns = new Map<string | null | undefined, number>();

  #thread: Thread | undefined;

  /** Number of attempts that the worker may still start. It is 0 once the worker retires. */
  #jobsLeft: number;

  #offers: Offer[] = [];

  /** Attempts whose handlers have ended, and whose endings the session has not got yet. */
  #returned: RunningAttempt[] = [];

  /** @internal */
  constructor(
    app: JobOwner,
    cluster: ClusterBackend,
    options: WorkerOptions,
    observer?: WorkerObserver,
  ) {
    this.#options = {
      ...options,
      ...readOptions(app, options),
      transport: cluster.options,
      memory: this.#shared.memory,
      isObserved: observer !== undefined,
    };
    this.name = this.#options.name;
    this.#jobsLeft = options.maxJobs ?? Infinity;

    this.#app = app;
    this.#cluster = cluster;
    this.#observer = observer;
    this.#batches = new StepBatches(cluster.transport);
    this.#host = {
      // A batch belongs to no attempt, so it must not keep the scope of its first one.
      storeInBatch: (step) => scopes.run(undefined, () => this.#batches.store(step)),
      requestSteps: (run, body) =>
        cluster.transport.call(body ? "POST" : "GET", `/runs/${run}/steps`, body),
    };

    const stopped = around(app.hooks.process, [], () => this.#run());
    this.done = stopped.then(() => {
      const isRetired = this.#jobsLeft === 0;
      if (isRetired && !this.#host.isStopping) {
        process.exit(REPLACE_EXIT_CODE);
      }
    });
  }

  /**
   * Takes no more runs, waits up to `grace` for the running handlers, and delivers their results.
   *
   * @returns The promise `done`.
   */
  stop(): Promise<void> {
    this.#host.isStopping = true;
    this.#send({ kind: "drain" });
    return this.done;
  }

  /** @internal Stops the running handlers now, and no longer keeps the process alive. */
  abandon(): void {
    this.#host.isStopping = true;
    this.#send({ kind: "drain", graceMs: 0 });
    this.#thread?.unref();
  }

  /** Starts the session's thread, and runs its attempts until the session has closed. */
  async #run(): Promise<void> {
    if (this.#host.isStopping) {
      return;
    }

    this.#shared.responsiveAt = now();
    watchProcess();

    // Pass an empty `execArgv`, because the session thread does not need the application's module
    // loaders.
    const thread = new Thread(join(__dirname, "session.js"), {
      workerData: this.#options,
      execArgv: [],
    });
    this.#thread = thread;

    const handlesSignals = this.#options.handleSignals ?? true;
    const releaseSignals = handlesSignals ? stopOnSignals(() => this.stop()) : undefined;
    const reportExit = (code: number) => this.#reportExit(code);
    process.on("exit", reportExit);

    const pulse = setInterval(() => {
      this.#shared.responsiveAt = now();
    }, PULSE_MS).unref();

    try {
      await this.#receiveUntilClosed(thread);
    } finally {
      clearInterval(pulse);
      this.#offers = [];
      this.#activeTicketHook.disable();
      process.off("exit", reportExit);

      for (const running of this.#running.values()) {
        running.stop("the worker has stopped");
      }
      await thread.terminate();
      releaseSignals?.();
    }
  }

  /** Handles the session's messages. Rejects if its thread fails, or the cluster refuses it. */
  #receiveUntilClosed(thread: Thread): Promise<void> {
    return new Promise((resolve, reject) => {
      thread.on("error", reject);
      thread.on("exit", () => reject(new SchedError("the thread of the worker has ended")));

      thread.on("message", (message: FromSession) => {
        switch (message.kind) {
          case "offer":
            return this.#receiveOffers(message.offers);
          case "abort":
            return this.#running.get(message.attempt)?.stop(message.reason);
          case "ready":
            return this.#observer?.onReady();
          case "recorded":
            return this.#passOnReceipts(message.receipts);
          case "replace":
            return process.exit(REPLACE_EXIT_CODE);
          case "closed":
            return message.httpError ? reject(new Refused(message.httpError)) : resolve();
        }
      });
    });
  }

  #passOnReceipts(receipts: Receipt[]): void {
    for (const { attempt, outcome } of receipts) {
      this.#observer?.onRecorded(attempt, outcome);
    }
  }

  #receiveOffers(newOffers: Offer[]): void {
    // Forget the offers that the session has given back to the cluster.
    const openOffers = this.#offers.filter(({ ticket }) => this.#shared.isOpen(ticket));
    this.#offers = openOffers.concat(newOffers);
    this.#reportAndFillSlots();
  }

  readonly #send = (message: ToSession): void => this.#thread?.postMessage(message);

  /**
   * Reports all attempts while the process exits. If a handler has called `process.exit`, only that
   * handler's attempt is reported as failed.
   */
  #reportExit(code: number): void {
    const reason = `its worker exited with code ${code}`;
    const currentScope = scopes.getStore();
    const culprit = [...this.#running.values()].find((running) => running === currentScope);

    this.#reportReturned();
    for (const running of this.#running.values()) {
      running.killProcesses();
      if (!culprit && fatalError !== undefined) {
        running.write(`sched: ${reason}: ${formatError(fatalError)}\n`);
      }
    }

    if (culprit) {
      const { attempt } = culprit.ending;
      this.#send({ kind: "failed", attempt, reason: `it called process.exit(${code})` });
    }
    this.#send({ kind: "exiting", outcome: culprit ? "stopped" : "crashed", reason });

    this.#shared.waitUntilClosed(LAST_REPORT_MS);
  }

  #reportReturned(): void {
    if (this.#returned.length === 0) {
      return;
    }

    const endings: Ending[] = [];
    for (const running of this.#returned) {
      running.isReported = true;
      endings.push(running.ending);
    }
    this.#returned = [];

    this.#send({ kind: "ended", endings, isStoringSteps: this.#batches.isBusy });
  }

  /**
   * Sends results to the session, and then fills the free slots. Results go first, because the next
   * handler may block the thread.
   */
  #reportAndFillSlots(): void {
    this.#reportReturned();

    while (this.#mayStartAttempt) {
      const offer = this.#takeNextOffer();
      if (!offer) {
        return;
      }

      // The session may have taken the ticket first, to give the attempt back.
      const hasTicket = this.#shared.take(offer.ticket);
      if (hasTicket) {
        void this.#runAttempt(offer);
      }
    }
  }

  get #mayStartAttempt(): boolean {
    const hasFreeSlot = this.#running.size < this.#options.slots;
    return hasFreeSlot && this.#jobsLeft > 0 && this.#shared.hasContact;
  }

  /**
   * Removes the first offer of the job that has waited longest for its turn, so that a prefetched
   * backlog delays no other job.
   */
  #takeNextOffer(): Offer | undefined {
    let nextOffer: Offer | undefined;
    let oldestTurn = Infinity;
    for (const offer of this.#offers) {
      const lastTurn = this.#lastTurns.get(offer.assignment.name) ?? 0;
      if (lastTurn < oldestTurn && !this.#hasEarlierAttempt(offer)) {
        nextOffer = offer;
        oldestTurn = lastTurn;
      }
    }
    if (!nextOffer) {
      return undefined;
    }

    this.#lastTurns.set(nextOffer.assignment.name, performance.now());
    this.#offers.splice(this.#offers.indexOf(nextOffer), 1);
    return nextOffer;
  }

  /** Whether the handler of an earlier attempt of the same run is still running here. */
  #hasEarlierAttempt({ assignment }: Offer): boolean {
    if (assignment.attempt_number <= 1) {
      return false;
    }
    return [...this.#running.values()].some(({ context }) => context.run === assignment.run);
  }

  /** Runs an attempt in a slot, and queues its ending for the session. */
  async #runAttempt({ ticket, assignment }: Offer): Promise<void> {
    const hasNeighbours = this.#options.slots > 1;
    const running = new RunningAttempt(ticket, hasNeighbours, assignment, this.#send, this.#host);
    this.#running.set(assignment.attempt, running);

    this.#jobsLeft--;
    if (this.#jobsLeft === 0) {
      this.#retire("maxJobs");
    }

    // Enable the hook that tracks which handler blocks the event loop. The hook slows down
    // promises, so enable it only if the attempt has a time limit or a progress timeout.
    if (assignment.time_limit_ms || assignment.progress_timeout_ms) {
      this.#activeTicketHook.enable();
    }
    this.#shared.activeTicket = ticket;

    const isJobOfApp = assignment.name?.startsWith(`${this.#app.name}.`);
    const job = isJobOfApp ? this.#app.jobs.get(running.context.job) : undefined;
    const execute = (context: AttemptContext) => this.#execute(job, context);

    // `scopes.run` restores only its own store. Without a resource, what a handler sets with
    // `enterWith` on another one would reach the attempts that begin in the same turn.
    const resource = new AsyncResource("sched-attempt");
    await resource.runInAsyncScope(() => scopes.run(running, () => running.run(job, execute)));

    if (running.ending.outcome === "failed") {
      this.#exitIfOutOfFiles();
    }
    this.#running.delete(assignment.attempt);
    this.#retireIfOverMemoryLimit();

    // Report in the next turn of the event loop, so that an unhandled rejection from this handler
    // can still fail the attempt.
    this.#returned.push(running);
    if (this.#returned.length === 1) {
      setImmediate(() => this.#reportAndFillSlots());
    }
  }

  /**
   * Exits if the process has run out of file descriptors, because every further job would fail too.
   * Any earlier job may have leaked the descriptors.
   */
  #exitIfOutOfFiles(): void {
    if (this.#options.onStuck === "abandon" || !isOutOfFiles()) {
      return;
    }

    console.error(
      "sched: worker %s exits, because it cannot open more files; " +
        "a service manager must start it again",
      this.name,
    );
    process.exit(REPLACE_EXIT_CODE);
  }

  #retireIfOverMemoryLimit(): void {
    const { maxMemory } = this.#options;
    if (!maxMemory || this.#jobsLeft <= 0) {
      return;
    }

    if (process.memoryUsage.rss() > maxMemory * BYTES_PER_MIB) {
      this.#retire("maxMemory");
    }
  }

  /** Starts no further attempt, and lets the running ones end without a deadline. */
  #retire(limit: string): void {
    console.error(
      "sched: worker %s has reached %s, and exits after its jobs; " +
        "a service manager must start it again",
      this.name,
      limit,
    );

    this.#jobsLeft = 0;
    this.#send({ kind: "drain", graceMs: Infinity });
  }

  /** Runs the handler of `job`. An attempt without a job must be the occurrence of a schedule. */
  #execute(job: AnyJob | undefined, context: AttemptContext): Promise<string | undefined> {
    if (!job) {
      return this.#enqueueOccurrence(context);
    }

    // The node sends JSON as Base64 if some parsers would reject it, for example because of its
    // depth.
    const { payload, payload_base64: base64 } = context.assignment;
    if (base64) {
      const json = Buffer.from(base64, "base64").toString();
      return job.execute(JSON.parse(json), context);
    }
    return job.execute(payload, context);
  }

  /**
   * Enqueues the call of a schedule. The task's name selects the job, because a token can be
   * limited to certain names.
   *
   * The call is a subtask, so that the schedule's run lasts as long as the call. The schedule then
   * skips occurrences, as that of a job does. Only a *detached* call is independent of that run.
   */
  async #enqueueOccurrence({ assignment, run, host }: AttemptContext): Promise<undefined> {
    const [app, job, schedule] = assignment.name?.split("/") ?? [];
    if (app !== this.#app.name || !schedule) {
      throw new SchedError(`the task is neither a job nor a schedule of ${this.#app.name}`);
    }

    const payload = assignment.payload as { call: string; isDetached?: boolean };
    const { headers, request_id: _requestId, ...fields } = JSON.parse(payload.call);
    const call = {
      ...fields,
      job: `${app}.${job}`,
      headers: { ...headers, [OCCURRENCE_HEADER]: String(assignment.scheduled_at_ms) },
    };

    if (payload.isDetached) {
      await this.#cluster.send([JSON.stringify({ ...call, request_id: `occurrence ${run}` })]);
      return;
    }

    const body = JSON.stringify({ attempt: assignment.attempt, name: "call", calls: [call] });
    const step = (await host.requestSteps(run, body)) as WrittenStep;
    if (step.state === "failed") {
      throw new GiveUp(`its call has failed: ${step.subtasks[0]?.error}`);
    }
    if (step.state !== "finished") {
      throw new Snooze(0, "waits for its call");
    }
  }
}

/** Whether the process can open fewer than `FREE_FILES_MIN` further files. */
function isOutOfFiles(): boolean {
  const descriptors: number[] = [];
  try {
    while (descriptors.length < FREE_FILES_MIN) {
      descriptors.push(openSync(devNull, "r"));
    }
    return false;
  } catch (error) {
    return (error as NodeJS.ErrnoException).code === "EMFILE";
  } finally {
    for (const descriptor of descriptors) {
      closeSync(descriptor);
    }
  }
}

/** Checks a worker's options, fills in their defaults, and adds the application's jobs. */
function readOptions(
  app: JobOwner,
  options: WorkerOptions,
): Omit<SessionOptions, "transport" | "memory" | "isObserved"> {
  checkOptions("work", options, WORKER_OPTIONS);
  for (const name of LIMITS) {
    checkInteger(name, options[name] ?? 1, 1, Number.MAX_SAFE_INTEGER);
  }

  const { slots = 10, prefetch, labels = {}, grace = "20s", onStuck = "replace" } = options;
  if (!["replace", "abandon", "kill"].includes(onStuck)) {
    throw new RangeError(`onStuck: ${onStuck}; expected replace, abandon or kill`);
  }
  if (app.jobs.size === 0) {
    throw new RangeError(`${app.name} has no jobs; define them before the worker starts`);
  }

  // Sort the jobs, so that the application's version hash does not depend on the order of its
  // imports.
  const jobs = [...app.jobs.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
  const ordinaryJobs = jobs.filter((job) => job.name !== FAILURE_JOB);
  const queues = options.queues ?? ordinaryJobs.map((job) => job.queue);

  return {
    app: app.name,
    version: hashVersion(jobs),
    jobs: jobs.map((job) => job.toTask()),
    name: options.name ?? `${hostname()}-${randomBytes(4).toString("hex")}`,
    queues: [...new Set(queues)],
    labels,
    slots: checkInteger("slots", slots, 1, 10_000),
    prefetch: prefetch === undefined ? undefined : checkInteger("prefetch", prefetch, 0, 1000),
    graceMs: toMilliseconds("grace", grace),
    onStuck,
  };
}

/**
 * Returns a hash of the options, the handler's source and the argument's schema of each job, and of
 * the files in which the jobs may take steps.
 */
function hashVersion(jobs: AnyJob[]): string {
  const definitions = jobs.map((job) => [
    job.toTask(),
    String(job.handler),
    describeSchema(job.options.args),
  ]);

  const sources = readSourcesWithSteps(jobs.flatMap((job) => job.file ?? []));

  const hash = createHash("sha256").update(JSON.stringify([definitions, sources]));
  return hash.digest("hex").slice(0, 16);
}
