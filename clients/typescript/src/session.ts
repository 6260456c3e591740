// The thread of a worker that follows the four rules of docs/http-workers.md. threads.ts describes the whole.

import { randomBytes } from "node:crypto";
import { type MessagePort, parentPort, workerData } from "node:worker_threads";
import type { Assignment, PollAnswer, PollRequest, Problem } from "./api.js";
import { now } from "./duration.js";
import { Refused } from "./errors.js";
import { HeldAttempt, type StopCause } from "./held.js";
import { OutputTail } from "./output.js";
import { syncPeriodicTasks, versionOf } from "./periodic.js";
import {
  CONTACT_MS,
  type Ending,
  type FromSession,
  type Offer,
  type SessionOptions,
  SharedState,
  type ToSession,
  warn,
} from "./threads.js";
import { backOffMs, isTemporary, Transport } from "./transport.js";

/** One timer checks all deadlines, which is cheaper than one for each attempt. */
const TICK_MS = 50;
/** Wait for further results, so that short jobs share a request. */
const GATHER_MS = 1;
/** The default prefetch is what the worker has done in this time, rounded down to a step. Each change costs a commit. */
const PREFETCH_WINDOW_MS = 250;
const PREFETCH_STEPS = [256, 64, 16];
/** Time for an answer beyond the node's wait. It leaves time to find another node before handlers must stop. */
const ANSWER_MS = 1500;
/** Time for a handler to end after its signal. */
const STUCK_MS = 5000;
/** An event loop that is blocked for longer gives back the attempts that it has not started. */
const BLOCKED_MS = 3000;
/** Time for the last requests of a worker that stops. With the default grace, all fits into the 30 s of Kubernetes. */
const LEAVE_MS = 4000;
/** Time to report a stuck attempt before the process is killed. Otherwise its failure would use no try. */
const REPORT_MS = 1000;
/** Leaves a quarter of a request for the attempts that are only named. */
const REPORTS_BYTES_MAX = 3 * 1024 * 1024;
/** Interval of warnings while no node answers. */
const WARNING_MS = 30_000;

class Session {
  readonly #options: SessionOptions;
  readonly #port: MessagePort;
  readonly #transport: Transport;
  readonly #shared: SharedState;
  readonly #identity: Pick<PollRequest, "worker" | "instance" | "queues" | "labels">;

  readonly #held = new Map<string, HeldAttempt>();
  /** Reports, as JSON, that the cluster has not recorded yet. */
  readonly #ended = new Map<string, string>();
  /** Attempts that count as ended, although their handlers still run. */
  readonly #abandoned = new Set<string>();
  #outputWanted = new Set<string>();

  #seq = 0;
  #prefetch: number;
  /** Handlers that have ended in this window. */
  #doneCount = 0;
  /** `listening` and `gathering` give way to a new request. The answer to a report comes soon, and is worth the wait. */
  #phase: "listening" | "gathering" | "reporting" | "backing off" | "closed" = "gathering";
  #nextPoll: NodeJS.Timeout | undefined;
  #failures = 0;
  #warnedAt: number | undefined;
  #hasConnected = false;
  #isBlocked = false;
  #drain: { abortAt: number; closeAt: number; problem: Problem | undefined } | undefined;
  #killAt = Infinity;

  constructor(options: SessionOptions, port: MessagePort) {
    this.#options = options;
    this.#port = port;
    this.#prefetch = options.prefetch ?? 0;
    this.#transport = new Transport(options.transport);
    this.#shared = new SharedState(options.memory);
    const labels = { ...options.labels, app: options.app, "app-version": versionOf(options.periodicTasks) };
    this.#identity = { worker: options.name, instance: randomBytes(16).toString("hex"), queues: options.queues, labels };
  }

  start(): void {
    this.#port.on("message", (message: ToSession) => this.#receive(message));
    setInterval(() => this.#checkDeadlines(), TICK_MS);
    if (this.#options.prefetch === undefined) setInterval(() => this.#adaptPrefetch(), PREFETCH_WINDOW_MS);
    void this.#poll();
  }

  #send(message: FromSession): void {
    this.#port.postMessage(message);
  }

  #receive(message: ToSession): void {
    if (message.kind === "drain") return this.#beginDrain();
    if (message.kind === "ended") {
      this.#doneCount += message.endings.length;
      for (const ending of message.endings) if (!this.#abandoned.delete(ending.attempt)) this.#end(ending);
      return this.#pollSoon();
    }
    const held = this.#held.get(message.attempt);
    if (!held) return;
    if (message.kind === "output") (held.output ??= new OutputTail()).append(message.text);
    else held.progress = { ...message, at: now() };
  }

  get #slots(): number {
    return this.#drain || this.#isBlocked ? 0 : this.#options.slots - this.#abandoned.size;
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
    // Each failure adds time, for slow networks.
    const timeoutMs = Math.min(waitMs + ANSWER_MS + 250 * this.#failures, CONTACT_MS);
    const wasDraining = this.#drain !== undefined;
    this.#phase = this.#ended.size > 0 ? "reporting" : "listening";
    let answer: PollAnswer;
    try {
      answer = await this.#transport.send(
        { method: "POST", path: isUrgent ? "/poll?wait=0s" : "/poll", body: this.#toRequest() },
        timeoutMs,
      );
      if (now() - sentAt > CONTACT_MS) throw new Error("the answer came too late");
    } catch (error) {
      if (seq === this.#seq) this.#handleFailure(error as Error);
      return;
    }
    if (seq !== this.#seq) return;
    this.#applyAnswer(answer, sentAt);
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
    for (const [attempt, held] of this.#held) add(running, attempt, held.toRunningReport(this.#outputWanted.has(attempt)));
    const head: PollRequest = { ...this.#identity, seq: this.#seq, slots: this.#slots, prefetch: this.#slots && this.#prefetch };
    return `${JSON.stringify(head).slice(0, -1)},"running":[${running.join()}],"ended":[${ended.join()}]}`;
  }

  #handleFailure(error: Error): void {
    // A 409 ends when the other worker with this name has gone.
    if (error instanceof Refused && !isTemporary(error.problem) && error.problem.status !== 409) return this.#close(error.problem);
    // A change of the leader is not worth a warning.
    if (!this.#shared.hasContact && now() - (this.#warnedAt ?? -Infinity) >= WARNING_MS) {
      warn(`worker ${this.#options.name} has no contact with the cluster, and keeps trying: ${error.message}`);
      this.#warnedAt = now();
    }
    this.#phase = "backing off";
    this.#cancelNextPoll();
    this.#pollAfter(backOffMs(++this.#failures));
  }

  #applyAnswer(answer: PollAnswer, sentAt: number): void {
    for (const attempt of answer.stop) {
      const held = this.#held.get(attempt);
      if (held) this.#stop(held, { outcome: "stopped", reason: "the run was cancelled, or has moved to another worker" });
      else if (!this.#ended.has(attempt)) this.#end({ attempt, outcome: "refused" });
    }
    const offers = answer.start.flatMap((assignment) => this.#accept(assignment) ?? []);
    for (const attempt of answer.recorded) this.#ended.delete(attempt);
    this.#outputWanted = new Set(answer.send_output);
    // After the stops, because this lets waiting attempts start. An empty offer wakes those that have waited for contact.
    this.#shared.contactAt = sentAt;
    if (this.#held.size > 0) this.#send({ kind: "offer", offers });

    if (!this.#hasConnected || this.#warnedAt !== undefined) {
      warn(`worker ${this.#options.name} is connected, and serves ${this.#options.queues.join(", ")}`);
    }
    if (!this.#hasConnected) void this.#syncPeriodicTasks();
    this.#hasConnected = true;
    this.#warnedAt = undefined;
    this.#failures = 0;
  }

  async #syncPeriodicTasks(): Promise<void> {
    const problem = await syncPeriodicTasks(this.#transport, this.#options.app, this.#options.periodicTasks, () => !this.#drain);
    if (problem) this.#beginDrain(problem);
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
    this.#ended.set(ending.attempt, this.#held.get(ending.attempt)?.toEndedReport(ending) ?? JSON.stringify(ending));
    this.#held.delete(ending.attempt);
  }

  /** Gives an attempt back. Returns false if it has started. */
  #refuse({ ticket, assignment }: HeldAttempt): boolean {
    const isWaiting = this.#shared.take(ticket);
    if (isWaiting) this.#end({ attempt: assignment.attempt, outcome: "refused" });
    return isWaiting;
  }

  #stop(held: HeldAttempt, cause: StopCause): void {
    if (held.stop || this.#refuse(held)) return;
    held.stop = { ...cause, at: now() };
    this.#send({ kind: "abort", attempt: held.assignment.attempt, reason: cause.reason });
  }

  #adaptPrefetch(): void {
    const step = PREFETCH_STEPS.find((step) => step <= this.#doneCount) ?? 0;
    if (step > this.#prefetch || this.#doneCount < this.#prefetch / 2) this.#prefetch = step;
    this.#doneCount = 0;
    // The newest attempts go back, so that they do not wait behind slow jobs.
    const surplus = [...this.#held.values()].slice(this.#slots + this.#prefetch);
    if (surplus.filter((held) => this.#refuse(held)).length > 0) this.#pollSoon();
  }

  #checkDeadlines(): void {
    const time = now();
    const { contactAt, responsiveAt } = this.#shared;
    const [slotsBefore, endedBefore] = [this.#slots, this.#ended.size];
    this.#isBlocked = time - responsiveAt > BLOCKED_MS;
    for (const held of this.#held.values()) this.#checkAttempt(held, time, contactAt);
    if (time >= this.#killAt) process.kill(process.pid, "SIGKILL");
    if (this.#slots !== slotsBefore || this.#ended.size !== endedBefore) this.#pollSoon();
    if (!this.#drain || this.#held.size > 0 || this.#phase === "closed") return;
    this.#drain.closeAt = Math.min(this.#drain.closeAt, Math.max(time, this.#ended.size > 0 ? this.#drain.abortAt : 0) + LEAVE_MS);
    if (time >= this.#drain.closeAt) this.#close(this.#drain.problem);
  }

  #checkAttempt(held: HeldAttempt, time: number, contactAt: number): void {
    if (this.#slots === 0 && this.#refuse(held)) return;
    if (!this.#shared.isOpen(held.ticket)) held.startedAt ??= time;
    const limit = held.findExceededLimit(time, contactAt);
    if (limit) this.#stop(held, limit);
    else if (this.#drain && time >= this.#drain.abortAt) this.#stop(held, { outcome: "stopped", reason: "the worker is stopping" });
    if (!held.stop) return;
    const leaseEndsAt = contactAt + (held.assignment.kill_after_ms ?? Infinity);
    if (time >= Math.min(held.stop.at + STUCK_MS, leaseEndsAt)) this.#abandon(held, held.stop, Math.min(time + REPORT_MS, leaseEndsAt));
  }

  #abandon({ assignment: { attempt, run } }: HeldAttempt, cause: StopCause, killAt: number): void {
    const kills = this.#options.onStuck === "kill";
    cause.reason += "; the handler has ignored its signal";
    warn(`run ${run}: ${cause.reason}; ${kills ? "killing the process" : "it keeps its slot until it returns"}`);
    this.#abandoned.add(attempt);
    this.#end({ attempt, outcome: cause.outcome });
    if (!kills) return;
    this.#killAt = Math.min(this.#killAt, killAt);
    this.#beginDrain();
  }

  #beginDrain(problem?: Problem): void {
    if (this.#drain) return;
    this.#drain = { abortAt: now() + this.#options.graceMs, closeAt: Infinity, problem };
    for (const held of this.#held.values()) this.#refuse(held);
    this.#pollSoon();
  }

  async #leave(): Promise<void> {
    this.#phase = "closed";
    this.#cancelNextPoll();
    const request: PollRequest = { ...this.#identity, seq: ++this.#seq, slots: 0, leave: true };
    // If this fails, the session ends with its lease.
    await this.#transport.send({ method: "POST", path: "/poll", body: JSON.stringify(request) }, LEAVE_MS).catch(() => {});
    this.#close(this.#drain?.problem);
  }

  #close(problem: Problem | undefined): void {
    if (this.#killAt < Infinity) process.kill(process.pid, "SIGKILL");
    if (this.#ended.size > 0) warn(`worker ${this.#options.name} stops with ${this.#ended.size} results that the cluster has not recorded`);
    this.#phase = "closed";
    this.#cancelNextPoll();
    // The answer to an open request no longer counts.
    this.#seq++;
    this.#send({ kind: "closed", problem });
  }
}

new Session(workerData, parentPort!).start();
