// Stands in for the node in tests: keeps the steps of one run in memory, with the cluster's limits.
// A sleep, a wait or a gather stays open until `wake` is called between two attempts.

import { toMilliseconds } from "./duration.js";
import { Refused } from "./errors.js";
import type { Headers } from "./hooks.js";
import type { Call } from "./job.js";
import { OPEN_STEPS_MAX } from "./steps.js";

/** The limits of a run in a cluster whose quota is not small. */
const STEPS_MAX = 10_000;
const STEPS_BYTES_MAX = 32 * 1024 * 1024;
const STEP_OVERHEAD_BYTES = 256;

/** The body of a request that writes a step. */
export interface StepRequest {
  name: string;
  value?: unknown;
  error?: string;
  error_type?: string;
  retry?: boolean;
  sleep?: string;
  timeout?: string;
  answers?: object;
  check?: boolean;
  ran_ms?: number;
  calls?: { args?: unknown; headers?: Headers }[];
}

/** An ended subtask of a gather. `result` is JSON. */
export interface Subtask {
  state: string;
  result: string | undefined;
  error: string | null;
}

interface LocalStep {
  name: string;
  kind: string;
  state: string;
  value_json?: string | undefined;
  error: string | undefined;
  error_type: string | undefined;
  total: number;
  subtasks: Subtask[];
  answer_name?: string;
  answer_number?: number;
  started_at: string;
  ended_at?: string;
}

interface OpenStep {
  step: LocalStep;
  request: StepRequest;
  calls: readonly Call[];
  until: number;
}

type RunSubtasks = (request: StepRequest, calls: readonly Call[]) => Promise<Subtask[]>;

export class LocalSteps {
  /** The answers that no wait has taken, as names and JSON. */
  readonly mailbox: [name: string, json: string][] = [];

  readonly #steps = new Map<string, LocalStep>();
  readonly #open = new Map<string, OpenStep>();
  #bytes = 0;

  /** Skipped time in milliseconds. It also grows with each step that closes. */
  #clock = 0;

  list(): object[] {
    return [...this.#steps.values()].map((step) => ({ ...step }));
  }

  /** Name of the oldest step that is open, or `null` if none is. */
  get firstOpenName(): string | null {
    return this.#open.keys().next().value ?? null;
  }

  /** Stores or opens a step. Throws `Refused` if that exceeds a limit. */
  write(request: StepRequest, calls: readonly Call[], hasTryLeft: boolean): LocalStep {
    const { name, error, error_type, retry = hasTryLeft } = request;
    const open = this.#open.get(name);
    if (open) {
      return open.step;
    }

    const kind = kindOf(request);
    const step = {
      name,
      kind,
      state: "open",
      error,
      error_type,
      total: calls.length,
      subtasks: [],
      started_at: this.#formatTime(request.ran_ms),
    };
    this.#steps.set(name, step);

    if (kind !== "run") {
      const until = this.#clock + toMilliseconds(kind, request.sleep ?? request.timeout ?? 0);
      this.#open.set(name, { step, request, calls, until });
    } else if (error === undefined) {
      this.#close(step, "finished", JSON.stringify(request.value));
    } else if (retry) {
      step.state = "retrying";
    } else {
      this.#close(step, "failed");
    }

    this.#bytes += (STEP_OVERHEAD_BYTES + name.length) * (1 + calls.length);
    this.#checkLimits();
    return step;
  }

  #checkLimits(): void {
    const limits = [
      [this.#steps.size, STEPS_MAX, "steps"],
      [this.#bytes, STEPS_BYTES_MAX, "bytes in its steps"],
      [this.#open.size, OPEN_STEPS_MAX, "open steps"],
    ] as const;

    for (const [size, limit, unit] of limits) {
      if (size > limit) {
        const detail = `a run has at most ${limit} ${unit}; move a part of the work into subtasks`;
        throw new Refused({ status: 422, code: "invalid", detail } as Refused["httpError"]);
      }
    }
  }

  #close(step: LocalStep, state: string, json?: string): void {
    this.#open.delete(step.name);
    this.#bytes += Buffer.byteLength(json ?? "");
    this.#clock++;

    step.state = state;
    step.value_json = json;
    step.ended_at = this.#formatTime();
  }

  /** Returns the run's time, which is the real time and all that was skipped. */
  #formatTime(msAgo = 0): string {
    return new Date(performance.now() + this.#clock - msAgo).toISOString();
  }

  /** Closes the gathers, or else the wait with an answer, or else skips time. */
  async wake(runSubtasks: RunSubtasks): Promise<void> {
    const gathers = [...this.#open.values()].filter(({ step }) => step.kind === "gather");
    for (const { step, request, calls } of gathers) {
      this.#closeGather(step, await runSubtasks(request, calls));
    }
    if (gathers.length > 0 || this.#deliverAnswer()) {
      return;
    }

    const [first] = [...this.#open.values()].sort((a, b) => a.until - b.until);
    if (first) {
      this.#clock = Math.max(this.#clock, first.until);
      this.#close(first.step, first.step.kind === "sleep" ? "finished" : "timed_out");
    }
  }

  #closeGather(step: LocalStep, subtasks: Subtask[]): void {
    for (const subtask of subtasks) {
      this.#bytes += Buffer.byteLength(subtask.result ?? "");
      const error = `all steps have at most ${STEPS_BYTES_MAX} bytes`;
      const fits = this.#bytes <= STEPS_BYTES_MAX;
      step.subtasks.push(fits ? subtask : { state: "failed", result: undefined, error });
    }

    this.#close(step, step.subtasks.some(({ error }) => error) ? "failed" : "finished");
  }

  #deliverAnswer(): boolean {
    for (const [position, [name, json]] of this.mailbox.entries()) {
      for (const { step, request } of this.#open.values()) {
        if (Object.hasOwn(request.answers ?? {}, name)) {
          this.mailbox.splice(position, 1);
          step.answer_name = name;
          step.answer_number = this.#clock;
          this.#close(step, "finished", json);
          return true;
        }
      }
    }
    return false;
  }
}

function kindOf(request: StepRequest): "gather" | "wait" | "sleep" | "run" {
  if (request.calls) {
    return "gather";
  }
  if (request.timeout) {
    return "wait";
  }
  return request.sleep ? "sleep" : "run";
}
