// The worker's session thread, which polls the cluster. It follows the four protocol rules in
// docs/reference/http-workers.md. `threads.ts` explains how it works with the application's thread.

import { randomBytes } from "node:crypto";
import { type MessagePort, parentPort, workerData } from "node:worker_threads";
import {
  type Assignment,
  type HttpError,
  isExclusive,
  type PollReply,
  type PollRequest,
} from "../api.js";
import { isTemporary, Transport } from "../cluster/transport.js";
import { now } from "../duration.js";
import { Refused } from "../errors.js";
import { HeldAttempt, type StopCause } from "./held.js";
import { OutputTail } from "./output.js";
import { killAll, markOf } from "./processes.js";
import { Publisher } from "./publisher.js";
import {
  CONTACT_MS,
  type Ending,
  type FromSession,
  LAST_REPORT_MS,
  type Offer,
  PULSE_MS,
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
 * Time window for measuring throughput. By default, the worker prefetches as many jobs as it
 * finished in the last window. That number is rounded down to a value in `PREFETCH_STEPS`, because
 * each change to the prefetch count costs the cluster a Raft commit.
 */
const PREFETCH_WINDOW_MS = 250;
const PREFETCH_STEPS = [256, 64, 16];
/**
 * Time allowed for the response to a poll, in addition to the node's long-poll wait. The time is
 * short, so that the worker can reach another node before the loss of contact forces it to stop its
 * handlers.
 */
const REPLY_MS = 1500;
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
const LEAVE_MS = 4000;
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

class Session {
  readonly #options: SessionOptions;
  readonly #port: MessagePort;
  readonly #transport: Transport;
  readonly #shared: SharedState;
  readonly #publisher = new Publisher();
  readonly #identity: Pick<PollRequest, "worker" | "instance" | "queues" | "labels">;

  readonly #held = new Map<string, HeldAttempt>();
  /** The reports that the cluster has not recorded yet, each as a JSON string. */
  readonly #ended = new Map<string, string>();
  /**
   * Attempts that were reported as ended although their handlers still run. Maps the attempt id to
   * the run id.
   */
  readonly #abandoned = new Map<string, string>();
  /** Nodes that have rejected this worker since the last successful poll. */
  readonly #refusers = new Set<string>();
  #outputWanted = new Set<string>();

  #seq = 0;
  #prefetch: number;
  /** Number of handlers that have ended in the current prefetch window. */
  #doneCount = 0;
  /**
   * State of the poll loop. In `listening` and `gathering`, a new poll may start at any time. In
   * `reporting`, a new poll waits for the current poll to finish, because nodes respond to reports
   * quickly.
   */
  #phase: "listening" | "gathering" | "reporting" | "backing off" | "closed" = "gathering";
  #nextPoll: NodeJS.Timeout | undefined;
  #failures = 0;
  #warnedAt: number | undefined;
  #hasConnected = false;
  #isBlocked = false;
  #drain: { abortAt: number; closeAt: number; httpError: HttpError | undefined } | undefined;
  #checkedAt = now();
  #unobstructedAt = now();
  #isReplacing = false;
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
    if (this.#options.prefetch === undefined)
      setInterval(() => this.#adaptPrefetch(), PREFETCH_WINDOW_MS);
    void this.#poll();
  }

  #send(message: FromSession): void {
    this.#port.postMessage(message);
  }

  #receive(message: ToSession): void {
    if (message.kind === "drain") return this.#beginDrain(undefined, message.graceMs);
    // An exit is expected while the worker stops, so it is not reported as a crash of the running
    // attempts.
    if (message.kind === "exiting") return this.#endAll(this.#isStopping ? STOPPING : message);
    if (message.kind === "ended") {
      this.#doneCount += message.endings.length;
      for (const ending of message.endings)
        if (!this.#abandoned.delete(ending.attempt)) this.#end(ending);
      return this.#pollSoon();
    }
    const held = this.#held.get(message.attempt);
    if (!held) return;
    if (message.kind === "output")
      (held.output ??= new OutputTail()).append(message.text, message.bytes);
    else if (message.kind === "failed")
      this.#stop(held, { outcome: "failed", reason: message.reason });
    else held.progress = { ...message, at: now() };
  }

  get #slots(): number {
    return this.#drain || this.#isBlocked ? 0 : this.#options.slots - this.#abandoned.size;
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
    return this.#failures > 0 && !this.#shared.hasContact;
  }

  #pollSoon(): void {
    if (this.#phase !== "listening" && this.#phase !== "gathering") return;
    if (this.#held.size === 0) void this.#poll();
    else this.#pollAfter(GATHER_MS);
  }

  #pollAfter(delayMs: number): void {
    this.#nextPoll ??= setTimeout(() => this.#poll(), delayMs);
  }

  #cancelNextPoll(): void {
    clearTimeout(this.#nextPoll);
    this.#nextPoll = undefined;
  }

  async #poll(): Promise<void> {
    this.#cancelNextPoll();
    const seq = ++this.#seq;
    const sentAt = now();
    const isEmpty = this.#held.size + this.#ended.size === 0;
    const isUrgent = this.#failures > 0 || !this.#hasConnected || (this.#drain && isEmpty);
    const waitMs = isUrgent ? 0 : isEmpty ? 2000 : 1000;
    // Increase the timeout after each failure, in case the network is slow.
    const timeoutMs = Math.min(waitMs + REPLY_MS + 250 * this.#failures, CONTACT_MS);
    const address = this.#transport.address;
    const wasDraining = this.#drain !== undefined;
    this.#phase = this.#ended.size > 0 ? "reporting" : "listening";
    let reply: PollReply;
    try {
      reply = await this.#transport.send(
        { method: "POST", path: isUrgent ? "/poll?wait=0s" : "/poll", body: this.#toRequest() },
        timeoutMs,
      );
      if (now() - sentAt > CONTACT_MS) throw new Error("the answer came too late");
    } catch (error) {
      if (seq === this.#seq) this.#handleFailure(address, error as Error);
      return;
    }
    if (seq !== this.#seq) return;
    this.#applyReply(reply, sentAt);
    this.#phase = "gathering";
    if (wasDraining && this.#held.size + this.#ended.size === 0) await this.#leave();
    else this.#pollSoon();
  }

  #toRequest(): string {
    const running: string[] = [];
    const ended: string[] = [];
    let bytes = 0;
    const add = (list: string[], attempt: string, report: string) => {
      bytes += Buffer.byteLength(report);
      if (bytes <= REPORTS_BYTES_MAX) list.push(report);
      else running.push(JSON.stringify({ attempt }));
    };
    for (const [attempt, report] of this.#ended) add(ended, attempt, report);
    for (const [attempt, held] of this.#held)
      add(running, attempt, held.toRunningReport(this.#outputWanted.has(attempt)));
    const head: PollRequest = {
      ...this.#identity,
      seq: this.#seq,
      slots: this.#slots,
      prefetch: this.#slots && this.#prefetch,
    };
    return `${JSON.stringify(head).slice(0, -1)},"running":[${running.join()}],"ended":[${ended.join()}]}`;
  }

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
      if (2 * this.#refusers.add(address).size > nodeCount) return this.#close(error.httpError);
      this.#transport.moveOnFrom(address);
    }
    // Warn only after contact is lost, so that the brief failures during a leader change cause no
    // warning.
    if (!this.#shared.hasContact && now() - (this.#warnedAt ?? -Infinity) >= WARNING_MS) {
      warn(
        `worker ${this.#options.name} has no contact with ${this.#transport.cluster}, and keeps trying: ${error.message}`,
      );
      this.#warnedAt = now();
    }
    this.#phase = "backing off";
    this.#cancelNextPoll();
    const rounds = ++this.#failures / nodeCount;
    this.#pollAfter(
      Number.isInteger(rounds)
        ? Math.min(rounds * PAUSE_STEP_MS, PAUSE_MS_MAX) * (0.5 + Math.random() / 2)
        : 0,
    );
  }

  #applyReply(reply: PollReply, sentAt: number): void {
    for (const attempt of reply.stop) {
      const held = this.#held.get(attempt);
      if (held)
        this.#stop(held, {
          outcome: "stopped",
          reason: "the run was cancelled, or has moved to another worker",
        });
      else if (!this.#ended.has(attempt)) this.#end({ attempt, outcome: "refused" });
    }
    const offers = reply.start.flatMap((assignment) => this.#accept(assignment) ?? []);
    for (const held of reply.recall.map((attempt) => this.#held.get(attempt)))
      if (held) this.#refuse(held);
    for (const attempt of reply.recorded) this.#ended.delete(attempt);
    this.#outputWanted = new Set(reply.send_output);
    if (this.#isCutOff) this.#publisher.wake();
    // Update `contactAt` only after handling the stop requests above, because the update allows
    // waiting attempts to start. Then send the list of offers even if it is empty, to make the
    // application's thread check its waiting attempts.
    this.#shared.contactAt = sentAt;
    if (this.#held.size > 0) this.#send({ kind: "offer", offers });

    if (!this.#hasConnected || this.#warnedAt !== undefined) {
      const { name, queues, jobs } = this.#options;
      const served = jobs
        .flatMap((job) => (queues.includes(job.action?.queue ?? "") ? [job.name] : []))
        .join(", ");
      warn(
        `worker ${name} is connected, and serves ${queues.join(", ")}; namespace: ${this.#transport.namespace}; jobs: ${served}`,
      );
    }
    if (!this.#hasConnected) void this.#publish();
    this.#hasConnected = true;
    this.#warnedAt = undefined;
    this.#failures = 0;
    this.#refusers.clear();
  }

  async #publish(): Promise<void> {
    const httpError = await this.#publisher.run(this.#transport, this.#options, () => !this.#drain);
    if (httpError) this.#beginDrain(httpError);
  }

  #accept(assignment: Assignment): Offer | undefined {
    const { attempt } = assignment;
    if (this.#held.has(attempt) || this.#ended.has(attempt)) return undefined;
    const ticket = this.#slots > 0 ? this.#shared.issueTicket() : undefined;
    if (ticket === undefined) return void this.#end({ attempt, outcome: "refused" });
    this.#held.set(attempt, new HeldAttempt(ticket, assignment));
    return { ticket, assignment };
  }

  #end(ending: Ending): void {
    if (ending.outcome === "refused")
      ending.reason = this.#isBlocked ? BLOCKED : "it cannot start the run now";
    this.#ended.set(
      ending.attempt,
      this.#held.get(ending.attempt)?.toEndedReport(ending) ?? JSON.stringify(ending),
    );
    this.#held.delete(ending.attempt);
  }

  /**
   * Gives a waiting attempt back to the cluster. Returns false if the attempt has already started.
   */
  #refuse({ ticket, assignment }: HeldAttempt): boolean {
    const isWaiting = this.#shared.take(ticket);
    if (isWaiting) this.#end({ attempt: assignment.attempt, outcome: "refused" });
    return isWaiting;
  }

  #stop(held: HeldAttempt, cause: StopCause): void {
    if (held.stop?.isPrecaution && !cause.isPrecaution) held.stop = { ...cause, at: held.stop.at };
    if (held.stop || this.#refuse(held)) return;
    held.stop = { ...cause, at: now() };
    this.#send({ kind: "abort", attempt: held.assignment.attempt, reason: cause.reason });
  }

  #adaptPrefetch(): void {
    const step = PREFETCH_STEPS.find((step) => step <= this.#doneCount) ?? 0;
    if (step > this.#prefetch || this.#doneCount < this.#prefetch / 2) this.#prefetch = step;
    this.#doneCount = 0;
    // Give the newest surplus attempts back to the cluster, so that they do not wait here behind
    // slow jobs. Jobs take turns, so an older attempt may still wait while newer attempts run.
    for (const held of [...this.#held.values()].reverse()) {
      if (this.#held.size > this.#slots + this.#prefetch && this.#refuse(held)) this.#pollSoon();
    }
  }

  #checkDeadlines(): void {
    const time = now();
    const { contactAt, responsiveAt, activeTicket } = this.#shared;
    const [slotsBefore, endedBefore] = [this.#slots, this.#ended.size];
    this.#isBlocked = time - responsiveAt > BLOCKED_MS;
    if (this.#isBlocked && slotsBefore > 0)
      warn(`worker ${this.#options.name} takes no runs while ${BLOCKED}`);
    // While one handler blocks the event loop, extend the time limits of the other handlers,
    // because they cannot run.
    const blocker = time - responsiveAt > 2 * PULSE_MS ? activeTicket : 0;
    for (const held of this.#held.values()) {
      if (blocker && blocker !== held.ticket) held.excuse(time - this.#checkedAt);
      this.#checkAttempt(held, time, contactAt);
    }
    this.#checkedAt = time;
    if (this.#options.onStuck === "replace") this.#replaceIfObstructed(time);
    if (time >= this.#killAt) this.#killProcess();
    if (this.#slots !== slotsBefore || this.#ended.size !== endedBefore) this.#pollSoon();
    if (!this.#drain || this.#held.size > 0 || this.#phase === "closed") return;
    this.#drain.closeAt = Math.min(
      this.#drain.closeAt,
      Math.max(time, this.#ended.size > 0 ? this.#drain.abortAt : 0) + LEAVE_MS,
    );
    if (time >= this.#drain.closeAt) this.#close(this.#drain.httpError);
  }

  #checkAttempt(held: HeldAttempt, time: number, contactAt: number): void {
    if (this.#slots === 0 && this.#refuse(held)) return;
    if (!this.#shared.isOpen(held.ticket)) {
      held.startedAt ??= time;
      held.startedAtMs ??= Date.now();
    }
    const limit = held.findExceededLimit(time, contactAt);
    if (limit) this.#stop(held, limit);
    const isPastGrace = this.#drain !== undefined && time >= this.#drain.abortAt;
    if (isPastGrace) this.#stop(held, STOPPING);
    const leaseEndsAt = contactAt + (held.assignment.kill_after_ms ?? Infinity);
    if (!held.stop || time < Math.min(held.stop.at + STUCK_MS, leaseEndsAt)) return;
    const { attempt, run } = held.assignment;
    if (!held.isStuck)
      warn(`run ${run}: ${(held.stop.reason += "; the handler has ignored its signal")}`);
    held.isStuck = true;
    if (this.#options.onStuck === "kill")
      return this.#reportAndKill(Math.min(time + LAST_REPORT_MS, leaseEndsAt));
    // Do not report a stuck exclusive attempt yet: the cluster would start the next attempt while
    // this one still runs.
    if (isExclusive(held.assignment) && (this.#isReplacing || !isPastGrace)) return;
    this.#abandoned.set(attempt, run);
    this.#end({ attempt, outcome: held.stop.outcome });
  }

  /**
   * Whether stuck handlers hold up other work. This is the case if they block the event loop, if
   * they occupy at least half of the slots, or if another attempt waits for a stuck handler to end.
   */
  #isObstructed(): boolean {
    const runs = new Set(this.#abandoned.values());
    if (runs.size > 0 && (this.#isBlocked || 2 * runs.size >= this.#options.slots)) return true;
    return [...this.#held.values()].some(
      (held) => (held.isStuck && !held.stop?.isPrecaution) || runs.has(held.assignment.run),
    );
  }

  /**
   * Drains the worker and ends its process if stuck handlers hold up other work. While the cluster
   * is unreachable, the worker postpones the drain, because exiting would lose any results that the
   * cluster has not yet recorded.
   */
  #replaceIfObstructed(time: number): void {
    if (this.#isCutOff || !this.#isObstructed()) this.#unobstructedAt = time;
    if (!this.#isStopping && time - this.#unobstructedAt >= OBSTRUCTION_MS) {
      warn(
        `worker ${this.#options.name} exits, because stuck handlers hold up its work; a service manager must start it again`,
      );
      this.#isReplacing = true;
      this.#beginDrain();
    }
    if (!this.#isReplacing) return;
    if (this.#isBlocked) this.#reportAndKill(time + LAST_REPORT_MS);
    else if ([...this.#held.values()].every((held) => held.isStuck))
      this.#send({ kind: "replace" });
  }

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
      if (this.#refuse(held)) continue;
      held.stop ??= { ...cause, at: now() };
      this.#abandoned.set(attempt, held.assignment.run);
      this.#end({ attempt, outcome: cause.outcome });
    }
    this.#beginDrain();
    if (this.#ended.size > 0) this.#pollSoon();
  }

  #beginDrain(httpError?: HttpError, graceMs = this.#options.graceMs): void {
    if (this.#drain)
      return void (this.#drain.abortAt = Math.min(this.#drain.abortAt, now() + graceMs));
    this.#drain = { abortAt: now() + graceMs, closeAt: Infinity, httpError };
    for (const held of this.#held.values()) this.#refuse(held);
    this.#pollSoon();
  }

  async #leave(): Promise<void> {
    this.#phase = "closed";
    this.#cancelNextPoll();
    const request: PollRequest = { ...this.#identity, seq: ++this.#seq, slots: 0, leave: true };
    // Ignore errors, because the cluster ends the session anyway when its lease expires.
    await this.#transport
      .send({ method: "POST", path: "/poll", body: JSON.stringify(request) }, LEAVE_MS)
      .catch(() => {});
    this.#close(this.#drain?.httpError);
  }

  #close(httpError: HttpError | undefined): void {
    if (this.#killAt < Infinity) this.#killProcess();
    if (this.#ended.size > 0)
      warn(
        `worker ${this.#options.name} stops with ${this.#ended.size} results that the cluster has not recorded`,
      );
    this.#phase = "closed";
    this.#cancelNextPoll();
    // Advance the sequence number, so that the response to a pending poll is ignored.
    this.#seq++;
    this.#shared.markClosed();
    this.#send(this.#isReplacing ? { kind: "replace" } : { kind: "closed", httpError });
  }

  /** Kills all processes that the worker has started, and then the worker's own process. */
  #killProcess(): void {
    killAll([process.pid], [...this.#abandoned.keys()].map(markOf));
    process.kill(process.pid, "SIGKILL");
  }
}

new Session(workerData, parentPort!).start();
