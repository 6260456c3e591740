// The messages and the shared memory between the two threads of a worker.
//
// The application's thread runs the handlers (worker.ts). The session's thread talks to the cluster
// and watches all deadlines (session.ts), so the worker keeps its lease even if a handler blocks
// the event loop. Such a handler can delay messages between the threads for a long time. The
// threads therefore use shared memory to agree on whether a waiting attempt may still start.
//
// They agree by means of a *ticket*, a number in a shared table that can be taken only once. The
// session issues one for each attempt that it accepts, and sends both to the application's thread
// as an *offer*. That thread takes the ticket to start the handler, and the session takes it to
// give the attempt back to the cluster. So an attempt that was given back never starts here.

import type { Assignment, EndedReport, HttpError, TaskDocument } from "../api.js";
import type { TransportOptions } from "../cluster/transport.js";
import { now } from "../duration.js";
import { BackgroundWriter } from "./log.js";

/**
 * When a request gets a response, the worker considers itself in contact with the cluster for this
 * long, counted from the time it sent the request.
 */
export const CONTACT_VALID_MS = 4000;

/** Interval of the heartbeat by which the handlers' event loop shows that it is not blocked. */
export const PULSE_MS = 100;

/**
 * Timeout for sending the final reports when the process exits. If a run is not reported in time,
 * the cluster waits for the run's lease to expire, and assumes that the run may have caused the
 * process to exit.
 */
export const LAST_REPORT_MS = 2000;

/**
 * Size of the ticket table. Each attempt that is waiting to start has one entry in this table,
 * called its ticket. The size is over twice the largest allowed value of `slots + prefetch`.
 */
const TICKETS_MAX = 32_768;

/** Tickets count from 1 to this number, and then start again. 0 marks a free entry in the table. */
const TICKET_NUMBER_MAX = 2 ** 30;

/** The value of `activeTicket` while the code on the event loop belongs to no attempt. */
export const NO_TICKET = 0;

/** Offsets of the parts of the shared memory, in bytes. */
const OFFSETS = { times: 0, activeTicket: 16, isClosed: 20, tickets: 24 };

/** Indexes of the two times in the shared memory. */
const CONTACT_AT = 0;

const RESPONSIVE_AT = 1;

/** The settings with which the session's thread starts. */
export interface SessionOptions {
  transport: TransportOptions;
  app: string;

  /** Hash of the jobs' options, handlers and schemas. */
  version: string;

  jobs: TaskDocument[];
  name: string;
  queues: string[];
  labels: Record<string, string>;
  slots: number;
  prefetch: number | undefined;
  graceMs: number;
  onStuck: "replace" | "abandon" | "kill";
  memory: SharedArrayBuffer;

  /** Whether the session sends the message "recorded". */
  isObserved: boolean;
}

/** Says that the cluster has stored the end of an attempt. */
export interface Receipt {
  attempt: string;

  /** The outcome in the report. A stop may have replaced that of the handler. */
  outcome: EndedReport["outcome"];
}

/** An attempt that may start if the application's thread can take its ticket. */
export interface Offer {
  ticket: number;
  assignment: Assignment;
}

/**
 * The outcome of a handler. `result` is JSON. `isDisturbed` is true if a stop request may have
 * affected the handler's work.
 */
export type Ending = Omit<EndedReport, "result"> & { result?: string; isDisturbed?: boolean };

/** A message from the application's thread to the session's thread. */
export type ToSession =
  | { kind: "ended"; endings: Ending[]; isStoringSteps: boolean }
  | { kind: "progress"; attempt: string; progress: number; message: string | undefined }
  | { kind: "output"; attempt: string; text: string; bytes: number }
  | { kind: "failed"; attempt: string; reason: string }
  | { kind: "drain"; graceMs?: number }
  | { kind: "exiting"; outcome: "stopped" | "crashed"; reason: string };

/** A message from the session's thread to the application's thread. */
export type FromSession =
  | { kind: "offer"; offers: Offer[] }
  | { kind: "abort"; attempt: string; reason: string }
  | { kind: "ready" }
  | { kind: "recorded"; receipts: Receipt[] }
  | { kind: "replace" }
  | { kind: "closed"; httpError: HttpError | undefined };

/** State in shared memory. */
export class SharedState {
  readonly #times: BigInt64Array;
  readonly #activeTicket: Int32Array;
  readonly #isClosed: Int32Array;
  readonly #tickets: Int32Array;
  #lastTicket = 0;

  constructor(readonly memory = new SharedArrayBuffer(OFFSETS.tickets + 4 * TICKETS_MAX)) {
    this.#times = new BigInt64Array(memory, OFFSETS.times, 2);
    this.#activeTicket = new Int32Array(memory, OFFSETS.activeTicket, 1);
    this.#isClosed = new Int32Array(memory, OFFSETS.isClosed, 1);
    this.#tickets = new Int32Array(memory, OFFSETS.tickets);
  }

  /** The time at which the last successful poll was sent. */
  get contactAt(): number {
    return Number(Atomics.load(this.#times, CONTACT_AT));
  }

  set contactAt(time: number) {
    Atomics.store(this.#times, CONTACT_AT, BigInt(time));
  }

  get hasContact(): boolean {
    return now() - this.contactAt <= CONTACT_VALID_MS;
  }

  /** The time at which the handlers' event loop last ran its timers. */
  get responsiveAt(): number {
    return Number(Atomics.load(this.#times, RESPONSIVE_AT));
  }

  set responsiveAt(time: number) {
    Atomics.store(this.#times, RESPONSIVE_AT, BigInt(time));
  }

  /** Ticket of the attempt whose code ran last on the event loop, or `NO_TICKET`. */
  get activeTicket(): number {
    return Atomics.load(this.#activeTicket, 0);
  }

  set activeTicket(ticket: number) {
    Atomics.store(this.#activeTicket, 0, ticket);
  }

  markClosed(): void {
    Atomics.store(this.#isClosed, 0, 1);
    Atomics.notify(this.#isClosed, 0);
  }

  /** Blocks this thread until the session has closed. */
  waitUntilClosed(timeoutMs: number): void {
    Atomics.wait(this.#isClosed, 0, 0, timeoutMs);
  }

  /**
   * Returns a new ticket, which allows one attempt to start. Returns `undefined` if the ticket
   * table is full.
   */
  issueTicket(): number | undefined {
    for (let tries = 0; tries < TICKETS_MAX; tries++) {
      const ticket = (this.#lastTicket % TICKET_NUMBER_MAX) + 1;
      this.#lastTicket = ticket;

      const previousEntry = Atomics.compareExchange(this.#tickets, ticket % TICKETS_MAX, 0, ticket);
      if (previousEntry === 0) {
        return ticket;
      }
    }

    return undefined;
  }

  /** Whether neither thread has taken the ticket yet. */
  isOpen(ticket: number): boolean {
    return Atomics.load(this.#tickets, ticket % TICKETS_MAX) === ticket;
  }

  /**
   * Claims a ticket atomically, in order to start its attempt or to give the attempt back. Returns
   * true only for the first caller.
   */
  take(ticket: number): boolean {
    return Atomics.compareExchange(this.#tickets, ticket % TICKETS_MAX, ticket, 0) === ticket;
  }
}

const stderr = new BackgroundWriter(2);

/**
 * Writes a line directly to stderr, without using `console`. In a worker thread, `console` depends
 * on the application's event loop, which a handler may be blocking.
 */
export function warn(text: string): void {
  stderr.write(Buffer.from(`sched: ${text}\n`));
}
