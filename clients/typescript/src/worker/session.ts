// The worker's session thread, which polls the cluster. It follows the four protocol rules in
// docs/reference/http-workers.md. `threads.ts` explains how it works with the application's thread.
//
// Each *poll* lists everything that the worker has, and the reply says what to start, stop and
// forget. The node may hold a poll open until it has something to say, and a newer poll supersedes
// it. An attempt moves through the session like this:
//
// 1. It is *held* from the reply that assigns it. It first waits for a slot, and then its handler
//    runs. To *prefetch* is to hold more attempts than there are slots.
// 2. While it waits, it can be *refused*: given back to the cluster, which assigns it again. Once
//    it runs, it can only be *stopped*, by firing the handler's abort signal.
// 3. When it has ended, its *report* is repeated in the polls until the cluster has recorded it.
//
// JavaScript cannot kill a handler, so one that ignores its signal is *stuck*. By the option
// `onStuck`, the session then kills the process, or *abandons* the attempt: it reports the attempt
// as ended, although the handler still occupies a slot. With "replace", the process also exits if
// stuck handlers hold up other work for long. An *exclusive* attempt must not overlap with the next
// attempt of its run, so it is not abandoned until the worker shuts down (see `#handleStuck`).
//
// To shut down, the worker *drains*: it offers no slots, refuses the waiting attempts, and gives
// the running ones a grace period. When all reports are recorded, it *leaves* with a last poll.

import { randomBytes } from "node:crypto";
import { type MessagePort, parentPort, workerData } from "node:worker_threads";
import {
  type Assignment,
  type HttpError,
  isExclusive,
  type PollReply,
  type PollRequest,
} from "../api.js";
import { isTemporary, Transport, withJitter } from "../cluster/transport.js";
import { now } from "../duration.js";
import { Refused } from "../errors.js";
import { HeldAttempt, type StopCause } from "./held.js";
import { OutputTail } from "./output.js";
import { nextPrefetch, PREFETCH_WINDOW_MS, wasQuick } from "./prefetch.js";
import { killAll, markOf } from "./processes.js";
import { Publisher } from "./publisher.js";
import {
  CONTACT_VALID_MS,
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
  warn,
} from "./threads.js";

/**
 * Interval at which all deadlines are checked. A single timer is cheaper than a timer for each
 * attempt.
 */
const TICK_MS = 50;

/** How long to wait for further results before a poll, so that short jobs share a request. */
const GATHER_MS = 1;

/**
 * Each poll with results costs syncs, which steps must wait for. So while steps are stored, and no
 * slot would stand idle, results are collected for this long.
 */
const GATHER_BESIDE_STEPS_MS = 25;

/**
 * Time allowed for the response to a poll, in addition to the node's long-poll wait. The time is
 * short, so that the worker can reach another node before the loss of contact forces it to stop its
 * handlers.
 */
const REPLY_TIMEOUT_MS = 1500;

/** Further time for the response to a poll, for each poll that has failed in a row. */
const REPLY_TIMEOUT_STEP_MS = 250;

/**
 * The longest time for which a node holds a poll open, for a worker that has no attempts and for
 * one that has some. These are the node's own limits. They are not sent, and only go into timeouts.
 */
const IDLE_WAIT_MS = 2000;

const BUSY_WAIT_MS = 1000;

/** A handler counts as stuck if it has not ended this long after its abort signal. */
const STUCK_MS = 5000;

/**
 * If the event loop is blocked for longer than this, the worker gives back the attempts that it has
 * not started.
 */
const BLOCKED_MS = 3000;

/**
 * Time allowed for a worker's final requests during shutdown. With the default grace period, the
 * whole shutdown fits into the 30 s that Kubernetes gives a pod.
 */
const LEAVE_TIMEOUT_MS = 4000;

/** The worker process is replaced if stuck handlers hold up other work for this long. */
const OBSTRUCTION_MS = 10_000;

/**
 * Amount by which the backoff grows each time a request has failed on all nodes. The backoff is
 * capped at `PAUSE_MS_MAX`, which is a fifth of the time that a new leader gives workers to
 * reconnect.
 */
const PAUSE_STEP_MS = 50;

const PAUSE_MS_MAX = 2000;

/**
 * Maximum size of the reports in one request. The node accepts 4 MiB, which leaves 1 MiB for the
 * ids of attempts whose reports did not fit.
 */
const REPORTS_BYTES_MAX = 3 * 1024 * 1024;

/** Interval of warnings while no node responds. */
const WARNING_MS = 30_000;

const BLOCKED = "a job or other code blocks its event loop";
const STOPPING: StopCause = { outcome: "stopped", reason: "the worker is stopping" };
const CANCELLED: StopCause = {
  outcome: "stopped",
  reason: "the run was cancelled, or has moved to another worker",
};

/** The state of a worker that takes no more runs. */
interface Drain {
  /**
   * The end of the grace period, at which running handlers are stopped. It is `Infinity` after
   * `maxJobs` or `maxMemory`, where the handlers may take as long as they need.
   */
  abortAt: number;

  /**
   * The time at which the session closes, even if the cluster has not recorded all reports. It is
   * `Infinity` until no attempt is held any more.
   */
  closeAt: number;

  /** The cluster's rejection of the published jobs, if that has caused the drain. */
  httpError: HttpError | undefined;
}

/** Polls the cluster, passes its attempts to the application's thread, and watches their limits. */
class Session {
  readonly #options: SessionOptions;
  readonly #port: MessagePort;
  readonly #transport: Transport;
  readonly #shared: SharedState;
  readonly #publisher = new Publisher(() => this.#send({ kind: "ready" }));
  readonly #identity: Pick<PollRequest, "worker" | "instance" | "queues" | "labels">;

  /** The attempts that wait for a slot or run, by their id. */
  readonly #held = new Map<string, HeldAttempt>();

  /** The reports that the cluster has not recorded yet, each as a JSON string with its outcome. */
  readonly #ended = new Map<string, { report: string; outcome: Ending["outcome"] }>();

  /**
   * Attempts that were reported as ended although their handlers still run. Maps the attempt id to
   * the run id.
   */
  readonly #abandoned = new Map<string, string>();

  /** Nodes that have rejected this worker since the last successful poll. */
  readonly #rejectingNodes = new Set<string>();

  /** The attempts whose output so far the last reply has asked for. */
  #outputWanted = new Set<string>();

  /** Number of the newest poll. The reply to any older poll is ignored. */
  #seq = 0;

  #prefetch: number;

  /** Whether the handlers were storing steps when the last of them ended. */
  #isStoringSteps = false;

  /** Number of quick handlers that have ended in the current prefetch window. */
  #quickCount = 0;

  /**
   * State of the poll loop, which decides whether a change may start a new poll.
   *
   * - "between polls": no poll is open, so a new one may start.
   * - "listening": a poll without reports of ended attempts is open. A new one may supersede it.
   * - "reporting": a poll with such reports is open. A new one waits for its reply, because nodes
   *   respond to reports quickly.
   * - "backing off": a poll has failed, and only the timer starts the next one.
   * - "closed": the worker is leaving or has left.
   */
  #phase: "listening" | "between polls" | "reporting" | "backing off" | "closed" = "between polls";

  #nextPoll: NodeJS.Timeout | undefined;

  /** Number of polls that have failed in a row. */
  #failedPolls = 0;

  #warnedAt: number | undefined;
  #hasConnected = false;

  /** Whether the application's event loop has not run for `BLOCKED_MS`. */
  #isBlocked = false;

  #drain: Drain | undefined;
  #checkedAt = now();
  #unobstructedAt = now();

  /** Whether the process is going to exit, because stuck handlers hold up its work. */
  #isReplacing = false;

  /** The time at which the process kills itself, or `Infinity` if no kill is planned. */
  #killAt = Infinity;

  constructor(options: SessionOptions, port: MessagePort) {
    this.#options = options;
    this.#port = port;
    this.#prefetch = options.prefetch ?? 0;
    this.#transport = new Transport(options.transport);
    this.#shared = new SharedState(options.memory);

    const labels = {
      ...options.labels,
      app: options.app,
      "app-namespace": this.#transport.namespace,
      "app-version": options.version,
    };
    this.#identity = {
      worker: options.name,
      instance: randomBytes(16).toString("hex"),
      queues: options.queues,
      labels,
    };
  }

  start(): void {
    this.#port.on("message", (message: ToSession) => this.#receive(message));

    setInterval(() => this.#checkDeadlines(), TICK_MS);
    if (this.#options.prefetch === undefined) {
      setInterval(() => this.#adaptPrefetch(), PREFETCH_WINDOW_MS);
    }

    void this.#poll();
  }

  #send(message: FromSession): void {
    this.#port.postMessage(message);
  }

  #receive(message: ToSession): void {
    switch (message.kind) {
      case "drain":
        return this.#beginDrain(undefined, message.graceMs);
      case "exiting":
        // An exit is expected while the worker stops, so it is not reported as a crash of the
        // running attempts.
        return this.#endAll(this.#isStopping ? STOPPING : message);
      case "ended":
        this.#isStoringSteps = message.isStoringSteps;
        return this.#receiveEndings(message.endings);
    }

    // The other messages concern one running attempt.
    const held = this.#held.get(message.attempt);
    if (!held) {
      return;
    }

    switch (message.kind) {
      case "output":
        held.output ??= new OutputTail();
        held.output.append(message.text, message.bytes);
        break;
      case "failed":
        this.#stop(held, { outcome: "failed", reason: message.reason });
        break;
      case "progress":
        held.progress = { ...message, at: now() };
        break;
    }
  }

  #receiveEndings(endings: Ending[]): void {
    this.#quickCount += endings.filter(wasQuick).length;

    for (const ending of endings) {
      const wasReported = this.#abandoned.delete(ending.attempt);
      if (!wasReported) {
        this.#end(ending);
      }
    }

    this.#pollSoon();
  }

  /** The number of slots that the worker offers to the cluster. */
  get #slots(): number {
    if (this.#drain || this.#isBlocked) {
      return 0;
    }
    return this.#options.slots - this.#abandoned.size;
  }

  /** Whether the worker has neither attempts nor reports that the cluster still has to record. */
  get #isEmpty(): boolean {
    return this.#held.size === 0 && this.#ended.size === 0;
  }

  /**
   * Whether the worker drains with a deadline. After `maxJobs` or `maxMemory` it has no deadline,
   * and its last jobs run as usual.
   */
  get #isStopping(): boolean {
    return this.#drain !== undefined && this.#drain.abortAt < Infinity;
  }

  /**
   * Whether polls have failed for a while. `hasContact` alone does not tell, because it lapses
   * briefly at the end of each idle poll.
   */
  get #isCutOff(): boolean {
    return this.#failedPolls > 0 && !this.#shared.hasContact;
  }

  /**
   * Tells the cluster of a change, if `#phase` allows a new poll. While attempts are held, it waits
   * a moment for more of them to end.
   */
  #pollSoon(): void {
    if (this.#phase !== "listening" && this.#phase !== "between polls") {
      return;
    }

    const reserve = this.#held.size - this.#slots;
    const hasReserve = this.#prefetch > 0 && this.#prefetch <= 2 * reserve;
    if (this.#held.size === 0) {
      void this.#poll();
    } else if (hasReserve && this.#isStoringSteps) {
      this.#pollAfter(GATHER_BESIDE_STEPS_MS);
    } else {
      this.#pollAfter(GATHER_MS);
    }
  }

  #pollAfter(delayMs: number): void {
    this.#nextPoll ??= setTimeout(() => this.#poll(), delayMs);
  }

  #cancelNextPoll(): void {
    clearTimeout(this.#nextPoll);
    this.#nextPoll = undefined;
  }

  /** Sends the worker's state to a node, and applies the reply unless a newer poll has started. */
  async #poll(): Promise<void> {
    this.#cancelNextPoll();
    this.#seq++;
    this.#phase = this.#ended.size > 0 ? "reporting" : "listening";

    // Remember the state at the start, because it can change while the poll is under way.
    const seq = this.#seq;
    const sentAt = now();
    const address = this.#transport.address;
    const wasDraining = this.#drain !== undefined;

    // Increase the timeout after each failure, in case the network is slow. The protocol forbids
    // using a reply after `CONTACT_VALID_MS`, so there is no point in waiting longer than that.
    const waitMs = this.#expectedWaitMs();
    const replyTimeoutMs = REPLY_TIMEOUT_MS + REPLY_TIMEOUT_STEP_MS * this.#failedPolls;
    const timeoutMs = Math.min(waitMs + replyTimeoutMs, CONTACT_VALID_MS);

    // Without the parameter `wait`, the node applies its own limit, which `waitMs` mirrors.
    const path = waitMs === 0 ? "/poll?wait=0s" : "/poll";

    let reply: PollReply;
    try {
      const request = { method: "POST", path, body: this.#encodePoll() };
      reply = await this.#transport.send(request, timeoutMs);
      if (now() - sentAt > CONTACT_VALID_MS) {
        throw new Error("the answer came too late");
      }
    } catch (error) {
      if (seq === this.#seq) {
        this.#handleFailure(address, error as Error);
      }
      return;
    }
    if (seq !== this.#seq) {
      return;
    }

    this.#applyReply(reply, sentAt);
    this.#recordConnection();
    this.#phase = "between polls";

    if (wasDraining && this.#isEmpty) {
      await this.#leave();
    } else {
      this.#pollSoon();
    }
  }

  /** Returns how long the node may hold the next poll. 0 asks for a reply at once. */
  #expectedWaitMs(): number {
    const isConnecting = !this.#hasConnected || this.#failedPolls > 0;
    const isReadyToLeave = this.#drain !== undefined && this.#isEmpty;
    if (isConnecting || isReadyToLeave) {
      return 0;
    }
    return this.#isEmpty ? IDLE_WAIT_MS : BUSY_WAIT_MS;
  }

  /** Returns the body of a poll. An attempt whose report does not fit is listed as running. */
  #encodePoll(): string {
    const running: string[] = [];
    const ended: string[] = [];
    let bytes = 0;

    function addReport(list: string[], attempt: string, report: string): void {
      bytes += Buffer.byteLength(report);
      if (bytes <= REPORTS_BYTES_MAX) {
        list.push(report);
      } else {
        running.push(JSON.stringify({ attempt }));
      }
    }

    for (const [attempt, { report }] of this.#ended) {
      addReport(ended, attempt, report);
    }
    for (const [attempt, held] of this.#held) {
      const withOutput = this.#outputWanted.has(attempt);
      addReport(running, attempt, held.toRunningReport({ withOutput }));
    }

    // The reports are JSON already, so they are appended as text.
    const slots = this.#slots;
    const prefetch = slots === 0 ? 0 : this.#prefetch;
    const fields: PollRequest = { ...this.#identity, seq: this.#seq, slots, prefetch };
    const head = JSON.stringify(fields);
    return `${head.slice(0, -1)},"running":[${running.join()}],"ended":[${ended.join()}]}`;
  }

  /** Schedules the next poll after a failure, or closes the session if the cluster rejects it. */
  #handleFailure(address: string, error: Error): void {
    const nodeCount = this.#transport.addresses.length;

    // Status 409 means that another worker has this name. Keep trying, because that worker may go
    // away.
    if (
      error instanceof Refused &&
      !isTemporary(error.httpError) &&
      error.httpError.status !== 409
    ) {
      // Give up only after a majority of nodes has rejected the worker, because a single node may
      // lag behind and not know the token yet.
      this.#rejectingNodes.add(address);
      if (this.#rejectingNodes.size > nodeCount / 2) {
        this.#close(error.httpError);
        return;
      }
      this.#transport.moveOnFrom(address);
    }

    // Warn only after contact is lost, so that the brief failures during a leader change cause no
    // warning.
    const isWarningDue = this.#warnedAt === undefined || now() - this.#warnedAt >= WARNING_MS;
    if (!this.#shared.hasContact && isWarningDue) {
      warn(
        `worker ${this.#options.name} has no contact with ${this.#transport.cluster}, ` +
          `and keeps trying: ${error.message}`,
      );
      this.#warnedAt = now();
    }

    this.#failedPolls++;
    this.#phase = "backing off";
    this.#cancelNextPoll();
    this.#pollAfter(backOffMs(this.#failedPolls, nodeCount));
  }

  /** Stops, accepts, gives back and forgets attempts, as the reply to a poll asks. */
  #applyReply(reply: PollReply, sentAt: number): void {
    for (const attempt of reply.stop) {
      const held = this.#held.get(attempt);
      if (held) {
        this.#stop(held, CANCELLED);
      } else if (!this.#ended.has(attempt)) {
        // The worker does not know this attempt, for example because the reply that assigned it was
        // lost. The cluster still needs a report of it.
        this.#end({ attempt, outcome: "refused" });
      }
    }

    const offers: Offer[] = [];
    for (const assignment of reply.start) {
      const offer = this.#accept(assignment);
      if (offer) {
        offers.push(offer);
      }
    }

    for (const attempt of reply.recall) {
      const held = this.#held.get(attempt);
      if (held) {
        this.#refuseIfWaiting(held);
      }
    }

    this.#forgetRecorded(reply.recorded);
    this.#outputWanted = new Set(reply.send_output);

    if (this.#isCutOff) {
      this.#publisher.wake();
    }

    // Update `contactAt` only after handling the stop requests above, because the update allows
    // waiting attempts to start. Then send the list of offers even if it is empty, to make the
    // application's thread check its waiting attempts.
    this.#shared.contactAt = sentAt;
    if (this.#held.size > 0) {
      this.#send({ kind: "offer", offers });
    }
  }

  #forgetRecorded(attempts: string[]): void {
    const receipts: Receipt[] = [];
    for (const attempt of attempts) {
      const ended = this.#ended.get(attempt);
      if (ended) {
        receipts.push({ attempt, outcome: ended.outcome });
      }
      this.#ended.delete(attempt);
    }

    if (this.#options.isObserved && receipts.length > 0) {
      this.#send({ kind: "recorded", receipts });
    }
  }

  /** Forgets earlier failures after a successful poll. The first one starts the publisher. */
  #recordConnection(): void {
    if (!this.#hasConnected || this.#warnedAt !== undefined) {
      this.#logConnection();
    }
    if (!this.#hasConnected) {
      void this.#publish();
    }

    this.#hasConnected = true;
    this.#warnedAt = undefined;
    this.#failedPolls = 0;
    this.#rejectingNodes.clear();
  }

  #logConnection(): void {
    const { name, queues, jobs } = this.#options;
    const servedJobs = jobs.filter((job) => queues.includes(job.action?.queue ?? ""));
    const jobNames = servedJobs.map((job) => job.name);

    warn(
      `worker ${name} is connected, and serves ${queues.join(", ")}; ` +
        `namespace: ${this.#transport.namespace}; jobs: ${jobNames.join(", ")}`,
    );
  }

  async #publish(): Promise<void> {
    const httpError = await this.#publisher.run(this.#transport, this.#options, () => !this.#drain);
    if (httpError) {
      this.#beginDrain(httpError);
    }
  }

  /** Holds a new attempt, and returns its offer. Refuses it if the worker cannot take it now. */
  #accept(assignment: Assignment): Offer | undefined {
    const { attempt } = assignment;
    if (this.#held.has(attempt) || this.#ended.has(attempt)) {
      return undefined;
    }

    const ticket = this.#slots > 0 ? this.#shared.issueTicket() : undefined;
    if (ticket === undefined) {
      this.#end({ attempt, outcome: "refused" });
      return undefined;
    }

    this.#held.set(attempt, new HeldAttempt(ticket, assignment));
    return { ticket, assignment };
  }

  /** Stops holding an attempt, and keeps its report until the cluster has recorded it. */
  #end(ending: Ending): void {
    if (ending.outcome === "refused") {
      ending.reason = this.#isBlocked ? BLOCKED : "it cannot start the run now";
    }

    const held = this.#held.get(ending.attempt);
    const finalEnding = held ? held.applyStop(ending) : ending;
    const report = held ? held.toEndedReport(finalEnding) : JSON.stringify(ending);

    this.#ended.set(ending.attempt, { report, outcome: finalEnding.outcome });
    this.#held.delete(ending.attempt);
  }

  /**
   * Gives a waiting attempt back to the cluster. Returns false if the attempt has already started.
   */
  #refuseIfWaiting({ ticket, assignment }: HeldAttempt): boolean {
    const isWaiting = this.#shared.take(ticket);
    if (isWaiting) {
      this.#end({ attempt: assignment.attempt, outcome: "refused" });
    }
    return isWaiting;
  }

  /** Gives an attempt back if it still waits, and otherwise aborts its handler. */
  #stop(held: HeldAttempt, cause: StopCause): void {
    // The first cause stays, except that a definite cause replaces a precaution.
    if (held.stop) {
      if (held.stop.isPrecaution && !cause.isPrecaution) {
        held.stop = { ...cause, at: held.stop.at };
      }
      return;
    }

    const wasWaiting = this.#refuseIfWaiting(held);
    if (wasWaiting) {
      return;
    }

    held.stop = { ...cause, at: now() };
    this.#send({ kind: "abort", attempt: held.assignment.attempt, reason: cause.reason });
  }

  /** Sets the prefetch count by the number of quick handlers that ended in the last window. */
  #adaptPrefetch(): void {
    this.#prefetch = nextPrefetch(this.#prefetch, this.#quickCount, this.#options.slots);
    this.#quickCount = 0;

    // Give the newest surplus attempts back to the cluster, so that they do not wait here behind
    // slow jobs. Jobs take turns, so an older attempt may still wait while newer attempts run.
    const newestFirst = [...this.#held.values()].reverse();
    for (const held of newestFirst) {
      if (this.#held.size <= this.#slots + this.#prefetch) {
        break;
      }

      const wasWaiting = this.#refuseIfWaiting(held);
      if (wasWaiting) {
        this.#pollSoon();
      }
    }
  }

  /** Checks the event loop, the limits of all attempts, and the drain. It runs at each tick. */
  #checkDeadlines(): void {
    const time = now();
    const { contactAt, responsiveAt, activeTicket } = this.#shared;
    const slotsBefore = this.#slots;
    const endedBefore = this.#ended.size;

    const unresponsiveMs = time - responsiveAt;
    this.#isBlocked = unresponsiveMs > BLOCKED_MS;
    if (this.#isBlocked && slotsBefore > 0) {
      warn(`worker ${this.#options.name} takes no runs while ${BLOCKED}`);
    }

    // While one handler blocks the event loop, extend the time limits of the other handlers,
    // because they cannot run.
    const blockingTicket = unresponsiveMs > 2 * PULSE_MS ? activeTicket : NO_TICKET;
    for (const held of this.#held.values()) {
      if (blockingTicket !== NO_TICKET && blockingTicket !== held.ticket) {
        held.extendLimits(time - this.#checkedAt);
      }
      this.#checkAttempt(held, time, contactAt);
    }
    this.#checkedAt = time;

    if (this.#options.onStuck === "replace") {
      this.#replaceIfObstructed(time);
    }
    if (time >= this.#killAt) {
      this.#killProcess();
    }

    const hasChangeToReport = this.#slots !== slotsBefore || this.#ended.size !== endedBefore;
    if (hasChangeToReport) {
      this.#pollSoon();
    }

    this.#closeIfOverdue(time);
  }

  /** Closes a drained session whose final requests have not succeeded in time. */
  #closeIfOverdue(time: number): void {
    const drain = this.#drain;
    if (!drain || this.#held.size > 0 || this.#phase === "closed") {
      return;
    }

    // Reports that the cluster has not recorded also get the rest of the grace period.
    const leaveAt = this.#ended.size > 0 ? Math.max(time, drain.abortAt) : time;
    drain.closeAt = Math.min(drain.closeAt, leaveAt + LEAVE_TIMEOUT_MS);
    if (time >= drain.closeAt) {
      this.#close(drain.httpError);
    }
  }

  /** Gives an attempt back, stops it or treats it as stuck, if the time for that has come. */
  #checkAttempt(held: HeldAttempt, time: number, contactAt: number): void {
    if (this.#slots === 0) {
      const wasWaiting = this.#refuseIfWaiting(held);
      if (wasWaiting) {
        return;
      }
    }

    const hasStarted = !this.#shared.isOpen(held.ticket);
    if (hasStarted) {
      held.startedAt ??= time;
      held.startedAtMs ??= Date.now();
    }

    const exceededLimit = held.findExceededLimit(time, contactAt);
    if (exceededLimit) {
      this.#stop(held, exceededLimit);
    }
    if (this.#isPastGrace(time)) {
      this.#stop(held, STOPPING);
    }

    const leaseEndsAt = contactAt + (held.assignment.kill_after_ms ?? Infinity);
    if (held.stop && time >= Math.min(held.stop.at + STUCK_MS, leaseEndsAt)) {
      this.#handleStuck(held, held.stop, time, leaseEndsAt);
    }
  }

  #isPastGrace(time: number): boolean {
    return this.#drain !== undefined && time >= this.#drain.abortAt;
  }

  /** Abandons an attempt whose handler has ignored `stop`, or prepares to kill the process. */
  #handleStuck(held: HeldAttempt, stop: StopCause, time: number, leaseEndsAt: number): void {
    const { attempt, run } = held.assignment;
    if (!held.isStuck) {
      held.isStuck = true;
      stop.reason += "; the handler has ignored its signal";
      warn(`run ${run}: ${stop.reason}`);
    }

    if (this.#options.onStuck === "kill") {
      this.#reportAndKill(Math.min(time + LAST_REPORT_MS, leaseEndsAt));
      return;
    }

    // Do not report a stuck exclusive attempt yet: the cluster would start the next attempt while
    // this one still runs.
    if (isExclusive(held.assignment) && (this.#isReplacing || !this.#isPastGrace(time))) {
      return;
    }

    this.#abandoned.set(attempt, run);
    this.#end({ attempt, outcome: stop.outcome });
  }

  /**
   * Whether stuck handlers hold up other work. This is the case if they block the event loop, if
   * they occupy at least half of the slots, or if another attempt waits for a stuck handler to end.
   */
  #isObstructed(): boolean {
    const abandonedRuns = new Set(this.#abandoned.values());
    const fillHalfOfSlots = 2 * abandonedRuns.size >= this.#options.slots;
    if (abandonedRuns.size > 0 && (this.#isBlocked || fillHalfOfSlots)) {
      return true;
    }

    return [...this.#held.values()].some((held) => {
      const holdsUpItsRun = held.isStuck && !held.stop?.isPrecaution;
      const waitsForStuckHandler = abandonedRuns.has(held.assignment.run);
      return holdsUpItsRun || waitsForStuckHandler;
    });
  }

  /**
   * Drains the worker and ends its process if stuck handlers hold up other work. While the cluster
   * is unreachable, the worker postpones the drain, because exiting would lose any results that the
   * cluster has not yet recorded.
   */
  #replaceIfObstructed(time: number): void {
    if (this.#isCutOff || !this.#isObstructed()) {
      this.#unobstructedAt = time;
    }

    if (!this.#isStopping && time - this.#unobstructedAt >= OBSTRUCTION_MS) {
      warn(
        `worker ${this.#options.name} exits, because stuck handlers hold up its work; ` +
          "a service manager must start it again",
      );
      this.#isReplacing = true;
      this.#beginDrain();
    }
    if (!this.#isReplacing) {
      return;
    }

    // A blocked thread cannot receive the request to exit, so its process is killed.
    if (this.#isBlocked) {
      this.#reportAndKill(time + LAST_REPORT_MS);
    } else if ([...this.#held.values()].every((held) => held.isStuck)) {
      this.#send({ kind: "replace" });
    }
  }

  /** Reports all attempts as stopped, and has the process killed by the time `killAt`. */
  #reportAndKill(killAt: number): void {
    this.#killAt = Math.min(this.#killAt, killAt);
    this.#endAll({
      outcome: "stopped",
      reason: "its worker has ended, because another handler was stuck",
    });
  }

  /** Reports all attempts as ended or refused, because the process is about to exit. */
  #endAll(cause: StopCause): void {
    for (const [attempt, held] of this.#held) {
      const wasWaiting = this.#refuseIfWaiting(held);
      if (wasWaiting) {
        continue;
      }

      held.stop ??= { ...cause, at: now() };
      this.#abandoned.set(attempt, held.assignment.run);
      this.#end({ attempt, outcome: cause.outcome });
    }

    this.#beginDrain();
    if (this.#ended.size > 0) {
      this.#pollSoon();
    }
  }

  /**
   * Takes no more runs, and gives back the waiting attempts. If the worker already drains, this can
   * only shorten its grace period.
   */
  #beginDrain(httpError?: HttpError, graceMs = this.#options.graceMs): void {
    const abortAt = now() + graceMs;
    if (this.#drain) {
      this.#drain.abortAt = Math.min(this.#drain.abortAt, abortAt);
      return;
    }

    this.#drain = { abortAt, closeAt: Infinity, httpError };
    for (const held of this.#held.values()) {
      this.#refuseIfWaiting(held);
    }
    this.#pollSoon();
  }

  /** Tells the cluster that the worker leaves, and closes the session. */
  async #leave(): Promise<void> {
    this.#phase = "closed";
    this.#cancelNextPoll();
    this.#seq++;

    const lastPoll: PollRequest = { ...this.#identity, seq: this.#seq, slots: 0, leave: true };
    const request = { method: "POST", path: "/poll", body: JSON.stringify(lastPoll) };

    // Ignore errors, because the cluster ends the session anyway when its lease expires.
    await this.#transport.send(request, LEAVE_TIMEOUT_MS).catch(() => {});
    this.#close(this.#drain?.httpError);
  }

  /** Stops polling, and tells the application's thread that the session is over. */
  #close(httpError: HttpError | undefined): void {
    if (this.#killAt < Infinity) {
      this.#killProcess();
    }
    if (this.#ended.size > 0) {
      warn(
        `worker ${this.#options.name} stops with ${this.#ended.size} results ` +
          "that the cluster has not recorded",
      );
    }

    this.#phase = "closed";
    this.#cancelNextPoll();
    // Advance the sequence number, so that the response to a pending poll is ignored.
    this.#seq++;

    this.#shared.markClosed();
    this.#send(this.#isReplacing ? { kind: "replace" } : { kind: "closed", httpError });
  }

  /** Kills all processes that the worker has started, and then the worker's own process. */
  #killProcess(): void {
    const marks = [...this.#abandoned.keys()].map(markOf);
    killAll([process.pid], marks);
    process.kill(process.pid, "SIGKILL");
  }
}

/** Returns the pause after a failed poll. There is one only after each round over all nodes. */
function backOffMs(failures: number, nodeCount: number): number {
  if (failures % nodeCount !== 0) {
    return 0;
  }

  const rounds = failures / nodeCount;
  return withJitter(Math.min(rounds * PAUSE_STEP_MS, PAUSE_MS_MAX));
}

new Session(workerData, parentPort!).start();
