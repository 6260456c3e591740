// The steps of one attempt. JavaScript has no exception that `catch` lets pass. So a step that ends
// the attempt leaves its promise unsettled, and interrupts the code that waits for the handler
// (`AttemptContext.supervise`).

import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import type { Step } from "./api.js";
import { isTemporary } from "./cluster/transport.js";
import type { AttemptContext } from "./context.js";
import { type Duration, notNegative, toText } from "./duration.js";
import {
  GiveUp,
  Refused,
  Retry,
  Snooze,
  StepFailed,
  StepTimeout,
  Stopped,
  Unreachable,
} from "./errors.js";
import { type AnyJob, type Call, encodeCall } from "./job.js";
import { checkOptions } from "./options.js";
import { decode, describeFailure, describeSchema, encodeValue, type Schema } from "./values.js";

/**
 * Pause before a request is repeated that the transport has given up. During an outage, the
 * transport fails without sending it.
 */
const OUTAGE_PAUSE_MS = 200;

/** A value after JSON has carried it. */
type Stored<Value> = Value extends void ? null : Value;

/** @internal Where an attempt runs: in a worker, or in a test. */
export interface StepHost {
  isStopping?: boolean;
  /**
   * Writes a step. Without a body, lists the steps. `calls` are the calls in the body of a gather.
   */
  requestSteps(run: string, body?: string, calls?: readonly Call[]): Promise<unknown>;
}

/** @internal Ends an attempt that must stop. To hooks it is a snooze, and so no error. */
export class Interrupted extends Snooze {}

/** The step whose function is running, and the error if that function has used another step. */
const enclosing = new AsyncLocalStorage<{ steps: Steps; error?: Error }>();

/**
 * Named values of a run that are written once. Each attempt starts the handler from the top, and
 * stored steps return their values at once. A name may appear only once in an attempt, and a step
 * must neither contain nor await another.
 */
export class Steps {
  readonly #context: AttemptContext;
  readonly #job: AnyJob;
  readonly #aborted: Promise<unknown>;
  readonly #names = new Set<string>();
  readonly #running = new Set<Promise<unknown>>();
  /** The reasons why the attempt cannot finish. */
  readonly #causes: unknown[] = [];
  /**
   * Each attempt has its own unsettled promise, because a shared one would keep all suspended
   * handlers in memory.
   */
  readonly #never = new Promise<never>(() => {});
  #listed: Promise<Map<string, Step>> | undefined;
  #isEnding = false;

  /** @internal */
  constructor(context: AttemptContext, job: AnyJob) {
    this.#context = context;
    this.#job = job;
    this.#aborted = once(context.signal, "abort");
  }

  /**
   * Calls `work` unless the step is stored, and returns the stored value. `work` can run twice if
   * its worker dies, so it gets `RUN/NAME` as an idempotency key. If it throws, the attempt ends.
   * After the last try, or after `GiveUp`, the step throws `StepFailed`.
   */
  run<Value, Output = Stored<Value>>(
    name: string,
    work: (key: string) => Value | PromiseLike<Value>,
    options: { schema?: Schema<Value, Output> } = {},
  ): Promise<NoInfer<Output>> {
    checkOptions(name, options, ["schema"]);
    return this.#step(name, "run", options, async () => {
      const [scope, startedAt] = [{ steps: this, error: undefined }, performance.now()];
      const [outcome] = await Promise.allSettled([
        enclosing.run(scope, async () => work(`${this.#context.run}/${name}`)),
      ]);
      const ran_ms = Math.round(performance.now() - startedAt);
      if (scope.error) throw scope.error;
      if (outcome.status === "fulfilled")
        return this.#request(
          await encodeValue(this.#head(name, { ran_ms }), outcome.value, options.schema),
        );
      const { reason } = outcome;
      if (!(reason instanceof Snooze)) {
        const cause = Retry.causeOf(reason);
        const error = describeFailure(cause);
        const step = await this.#request(
          this.#head(name, { ran_ms, error, retry: this.#job.mayRetry(reason) && undefined }),
        );
        if (isClosed(step)) {
          console.error("sched: step %s has failed:", name, cause);
          return step;
        }
      }
      this.halt(reason);
    });
  }

  /** Gives up the worker's slot, and continues after `duration`. */
  async sleep(name: string, duration: Duration): Promise<void> {
    await this.#step(name, "sleep", {}, () =>
      this.#request(this.#head(name, { sleep: toText(notNegative(duration)) })),
    );
  }

  /**
   * Gives up the worker's slot until the step gets an answer, and returns that. After `timeout`, it
   * returns `default` if there is one, and otherwise throws `StepTimeout`. A `prompt` asks people
   * for the answer.
   */
  wait<Answer = unknown, Default = Answer>(
    name: string,
    options: {
      timeout: Duration;
      prompt?: string;
      schema?: Schema<unknown, Answer>;
      default?: Default;
    },
  ): Promise<Answer | Default> {
    checkOptions(name, options, ["timeout", "prompt", "schema", "default"]);
    const { timeout, prompt, schema } = options;
    const fields = {
      prompt,
      boolean: JSON.parse(describeSchema(schema) ?? "{}").type === "boolean",
    };
    return this.#step(name, "wait", options, () =>
      this.#request(this.#head(name, { ...fields, timeout: toText(notNegative(timeout)) })),
    );
  }

  /**
   * Enqueues calls as subtasks, and gives up the worker's slot until all have ended. Returns their
   * results, or throws `StepFailed`.
   */
  gather<Results extends readonly unknown[] | []>(
    name: string,
    calls: { readonly [N in keyof Results]: Call<Results[N]> },
  ): Promise<Results> {
    return this.#step(name, "gather", { calls }, async () => {
      const encoded = await Promise.all(calls.map(({ job, args }) => job.encodeArgs(args)));
      return this.#job.hooks.send(calls, (headers) => {
        const list = calls.map(({ job, options }, index) =>
          encodeCall(job, encoded[index], options, { headers }),
        );
        return this.#request(`${this.#head(name).slice(0, -1)},"calls":[${list}]}`, calls);
      });
    });
  }

  /** @internal Ends the attempt as soon as the running steps are stored. */
  halt(cause: unknown): undefined {
    this.#isEnding = true;
    this.#causes.push(cause);
    this.#context.interrupt(cause);
  }

  /**
   * @internal Waits for the running steps. Then throws the gravest reason why the attempt cannot
   * finish, if there is any.
   */
  async close(): Promise<void> {
    this.#isEnding = true;
    await Promise.all(this.#running);
    const rank = (cause: unknown) =>
      cause instanceof GiveUp
        ? 0
        : cause instanceof Interrupted
          ? 2
          : cause instanceof Snooze
            ? 3
            : 1;
    if (this.#causes.length > 0) throw this.#causes.reduce((a, b) => (rank(b) < rank(a) ? b : a));
  }

  /**
   * Returns the value of a step to the handler. `write` is called unless the step is closed, and
   * returns nothing after a `halt`.
   */
  async #step(
    name: string,
    kind: string,
    options: Decoding,
    write: () => Promise<Step | void>,
  ): Promise<any> {
    const outer = enclosing.getStore();
    // This throws, because the outer step would wait forever for an unsettled promise.
    if (outer?.steps === this)
      throw (outer.error = new Error(`it contains step "${name}"; steps cannot be nested`));
    if (this.#isEnding) return this.#never;
    const running = this.#resolve(name, kind, options, write).catch((error) =>
      this.halt(
        error instanceof Interrupted ? error : new GiveUp(`step "${name}": ${error?.message}`),
      ),
    );
    this.#running.add(running);
    const step = await running;
    this.#running.delete(running);
    // Beside an open step, the handler's other branches go on. The attempt suspends when none of
    // them has reached a further step.
    if (this.#causes.length > 0)
      setImmediate(() => this.#running.size || this.halt(this.#causes[0]));
    if (!step || this.#isEnding) return this.#never;
    if (step.state === "finished") return step.value;
    if (step.state === "failed") {
      const errors = step.subtasks.map(({ error }) => error ?? null);
      throw new StepFailed(
        name,
        step.error ?? errors.find(Boolean),
        options.calls && (step.value as unknown[]),
        errors,
      );
    }
    if ("default" in options) return options.default;
    throw new StepTimeout(`step "${name}" has got no answer in time`);
  }

  /**
   * Returns a closed step with its decoded value, or nothing if the attempt must end. Any error but
   * `Interrupted` fails the run.
   */
  async #resolve(
    name: string,
    kind: string,
    { schema, calls }: Decoding,
    write: () => Promise<Step | void>,
  ) {
    if (this.#names.has(name))
      throw new Error("the name is used twice; in a loop, use names such as `page/${n}`");
    this.#names.add(name);
    let step: Step | void =
      this.#context.attemptNumber > 1
        ? (await (this.#listed ??= this.#list())).get(name)
        : undefined;
    if (!step || (step.kind === kind && !isClosed(step))) {
      if (this.#context.signal.aborted)
        throw new Interrupted(0, this.#context.signal.reason.message);
      // A snooze and not a stop, so that an at-most-once run continues too.
      if (this.#context.host.isStopping) return this.halt(new Snooze(0, "the worker is stopping"));
      if (!(step = await write())) return;
    }
    if (step.kind !== kind)
      throw new Error(`it is stored as a ${step.kind}, but the job uses it as a ${kind}`);
    if (calls && step.total !== calls.length)
      throw new Error(`it has ${step.total} subtasks, but the job gathers ${calls.length}`);
    if (!isClosed(step))
      return void this.#causes.push(new Snooze(1000, `waits for step "${name}"`));
    let value: unknown = JSON.parse(step.value_json ?? "null");
    if (schema && step.state === "finished") value = await decode("value", value, schema);
    if (calls) {
      value = await Promise.all(
        step.subtasks.map(({ state, result }, n) =>
          state === "finished" ? calls[n]!.job.decodeResult(JSON.parse(result ?? "null")) : null,
        ),
      );
    }
    return { ...step, value };
  }

  async #list(): Promise<Map<string, Step>> {
    return new Map(
      (await this.#request<{ steps: Step[] }>()).steps.map((step) => [step.name, step]),
    );
  }

  #head(name: string, fields?: object): string {
    return JSON.stringify({ attempt: this.#context.assignment.attempt, name, ...fields });
  }

  /**
   * Repeats a request until the attempt is stopped. After that nothing is stored, because the
   * signal may have cut a step's work short.
   */
  async #request<Reply = Step>(body?: string, calls?: readonly Call[]): Promise<Reply> {
    const { host, run, signal } = this.#context;
    while (!signal.aborted) {
      try {
        const reply = await Promise.race([host.requestSteps(run, body, calls), this.#aborted]);
        if (!signal.aborted) return reply as Reply;
      } catch (error) {
        const httpError = error instanceof Refused ? error.httpError : undefined;
        if (httpError?.code === "stale_attempt") this.#context.abort(new Stopped(httpError.detail));
        else if (httpError ? isTemporary(httpError) : error instanceof Unreachable)
          await sleep(OUTAGE_PAUSE_MS);
        else throw error;
      }
    }
    throw new Interrupted(0, signal.reason.message);
  }
}

/** What turns a stored step into the handler's value. */
type Decoding = { schema?: Schema; calls?: readonly Call[]; default?: unknown };

function isClosed({ state }: Step): boolean {
  return ["finished", "failed", "timed_out"].includes(state);
}
