// Turns the changes of a queue's runs into BullMQ's events.
//
// A change only says how a run is now, so the stream can skip a state or repeat one. Ends are not
// skipped, unless the job is retried or removed at once.

import { setTimeout as sleep } from "node:timers/promises";
import { readEvents, type ServerEvent } from "../cluster/events.js";
import { isTemporary, withJitter } from "../cluster/transport.js";
import { Refused, SchedError } from "../errors.js";
import { Job } from "./job.js";
import { type RunView, stateOf } from "./records.js";
import { cluster, QueueStore } from "./store.js";
import { QueueBase, unsupported } from "./unsupported.js";

/** Pause before a broken stream is opened again. */
const RECONNECT_MS = 500;

/** Number of runs for which the last event is remembered, so that it is not emitted again. */
const REMEMBERED_RUNS_MAX = 10_000;

const EVENTS = ["active", "completed", "failed"];

const UNSENT_EVENTS = [
  "added",
  "cleaned",
  "debounced",
  "deduplicated",
  "delayed",
  "drained",
  "duplicated",
  "paused",
  "progress",
  "removed",
  "resumed",
  "retries-exhausted",
  "stalled",
  "waiting",
  "waiting-children",
];

/** Options of `QueueEvents`. Those that only tune Redis are accepted, and have no effect. */
export interface QueueEventsOptions {
  /** Not used. `SCHED_ENDPOINT` and `SCHED_TOKEN` name the cluster. */
  connection?: unknown;

  /** Sets queues with the same name apart. The default is `"bull"`. */
  prefix?: string;

  /** Whether it listens by itself, which is the default. Otherwise call `run`. */
  autorun?: boolean;
}

/**
 * Emits what happens to the jobs of a queue on any worker: `active`, `completed`, and `failed`
 * after the last attempt. It continues on another node if its own fails, and emits `error` if it
 * has missed events.
 */
export class QueueEvents extends QueueBase {
  /** Set once `close` has been called. */
  closing: Promise<void> | undefined;

  readonly #store: QueueStore;
  readonly #stopping = new AbortController();

  /** The attempt for which each recent run has had events, and whether its end was among them. */
  readonly #announced = new Map<string, { attempt: number; hasEnded: boolean }>();

  /** Settles when the stream is open for the first time, or is refused. */
  #ready: Promise<void> | undefined;

  #lastEventId = "";

  /**
   * Starts to listen, unless `autorun` is false.
   *
   * @param name - Name of the queue.
   * @param opts - Prefix of the queue. BullMQ's `lastEventId` is not supported.
   */
  constructor(
    name: string,
    /** The options. */
    readonly opts: QueueEventsOptions = {},
  ) {
    super(name, "QueueEvents", UNSENT_EVENTS);
    this.#store = new QueueStore(name, opts.prefix);

    const { lastEventId = "$" } = opts as { lastEventId?: string };
    if (lastEventId !== "$") {
      throw unsupported("option lastEventId");
    }

    if (opts.autorun ?? true) {
      this.run().catch((error) => this.emit("error", error));
    }
  }

  /**
   * Listens until `close`.
   *
   * @throws `Refused` if the cluster does not accept the token.
   */
  async run(): Promise<void> {
    if (this.#ready) {
      throw new SchedError("Queue Events is already running.");
    }

    let markReady!: () => void;
    const opened = new Promise<void>((resolve) => {
      markReady = resolve;
    });
    const listening = this.#listen(markReady);

    const closed = listening.then(() => {
      throw new SchedError("QueueEvents was closed before it was ready");
    });
    this.#ready = Promise.race([opened, closed]);
    this.#ready.catch(() => {});

    await listening;
  }

  async #listen(markReady: () => void): Promise<void> {
    const { signal } = this.#stopping;
    let failures = 0;

    while (!signal.aborted) {
      try {
        for await (const event of this.#openStream()) {
          markReady();
          failures = 0;
          await this.#handle(event);
          this.#lastEventId = event.id;
        }
      } catch (error) {
        if (error instanceof Refused && !isTemporary(error.httpError)) {
          throw error;
        }

        // Report an outage once, when every node has had its turn.
        failures++;
        if (failures === 2 * cluster.transport.addresses.length && !signal.aborted) {
          this.emit("error", error);
        }
      }

      await sleep(withJitter(RECONNECT_MS), undefined, { signal }).catch(() => {});
    }
  }

  #openStream(): AsyncGenerator<ServerEvent> {
    const { transport } = cluster;

    // The queue's task may not exist yet, so it is selected by its label.
    const query = { label: `app=${this.#store.app.name}`, kinds: "run", after: this.#lastEventId };
    const path = transport.inNamespace("/watch", query);
    return readEvents(transport.stream(path, this.#stopping.signal));
  }

  async #handle({ name, data }: ServerEvent): Promise<void> {
    if (name === "reset") {
      this.emit("error", new SchedError(`some events of the queue ${this.name} were missed`));
    }

    const isWanted = EVENTS.some((event) => this.listenerCount(event) > 0);
    if (name === "run" && isWanted) {
      await this.#announce(JSON.parse(data));
    }
  }

  /** Emits the events that a run's newest attempt has not had yet. */
  async #announce(run: RunView): Promise<void> {
    const state = stateOf(run);
    if (run.name !== this.#store.taskName || !state || !EVENTS.includes(state)) {
      return;
    }

    const earlier = this.#announced.get(run.run);
    const hadStart = earlier?.attempt === run.attempts;
    if (hadStart && (earlier.hasEnded || state === "active")) {
      return;
    }

    const stored = await this.#store.read(run.run);
    if (!stored) {
      return;
    }
    this.#remember(run, state !== "active");

    const { id: jobId, returnvalue, failedReason } = Job.fromStored(this.#store, stored);
    if (!hadStart) {
      this.#emitForJob("active", { jobId, prev: "waiting" });
    }
    if (state === "completed") {
      this.#emitForJob("completed", { jobId, returnvalue, prev: "active" });
    } else if (state === "failed") {
      this.#emitForJob("failed", { jobId, failedReason, prev: "active" });
    }
  }

  #remember(run: RunView, hasEnded: boolean): void {
    this.#announced.delete(run.run);
    this.#announced.set(run.run, { attempt: run.attempts, hasEnded });

    const [oldest] = this.#announced.keys();
    if (this.#announced.size > REMEMBERED_RUNS_MAX) {
      this.#announced.delete(oldest!);
    }
  }

  #emitForJob(event: string, details: { jobId: string; [field: string]: unknown }): void {
    this.emit(event, details, this.#lastEventId);
  }

  /**
   * Waits until it listens, so that it misses no job that is added afterwards. If it is not
   * running, this waits until the cluster responds.
   *
   * @throws `Refused` if the cluster does not accept the token.
   */
  async waitUntilReady(): Promise<void> {
    await (this.#ready ?? this.#store.readTask());
  }

  /** Stops listening. */
  close(): Promise<void> {
    this.#stopping.abort();
    this.closing ??= Promise.resolve();
    return this.closing;
  }

  /** The same as `close`. */
  disconnect(): Promise<void> {
    return this.close();
  }
}
