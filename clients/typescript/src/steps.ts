// The steps of one attempt.
//
// A *step* is a named value that the cluster stores for a run. Each attempt runs the handler from
// the top, and a step that is *closed* (finished, failed or timed out) gives its stored outcome
// without being done again. A step is *open* while its sleep, wait or subtasks are not over. The
// attempt then ends with a *snooze*, which frees the slot and uses no try, and a later attempt
// finds the step closed.
//
// To *halt* is to end the attempt from inside a step. An exception cannot do that, because the
// handler could catch it. So such a step leaves its promise unsettled, and interrupts the code that
// waits for the handler (`AttemptContext.supervise`).
//
// Steps can run concurrently, so an attempt can have several *causes* for not finishing. `close`
// throws the gravest one. From the gravest down, they are:
//
// 1. `GiveUp`: the run must fail, for example because a step was misused.
// 2. Any other error: the handler has thrown, or a step has thrown and gets another try.
// 3. `Interrupted`: the attempt's signal has fired.
// 4. `Snooze`: a step is open, the job's code has thrown one, or the worker is stopping.

import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import type { Step, WrittenStep } from "./api.js";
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
 * Pause before repeating a request that the transport has given up. During an outage, the transport
 * fails without sending the request.
 */
const OUTAGE_PAUSE_MS = 200;

/**
 * The delay of the snooze at an open step. Any value would do, because the cluster delays the run
 * until the step closes.
 */
const OPEN_STEP_SNOOZE_MS = 1000;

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

/** The async context in which the function of a step runs. */
interface StepScope {
  steps: Steps;

  /** The error if the function has used another step. */
  nestingError: Error | undefined;
}

const stepScopes = new AsyncLocalStorage<StepScope>();

/** What turns a stored step into the handler's value. */
type Decoding = { schema?: Schema; calls?: readonly Call[]; default?: unknown };

/** Sends a step to the node, and returns it as stored. Returns nothing after a `halt`. */
type WriteStep = () => Promise<Step | undefined>;

/** A step that has finished, failed or timed out, with its decoded value. */
type ClosedStep = Step & { value: unknown };

/**
 * Named values of a run that are written once. Each attempt starts the handler from the top, and
 * stored steps return their values at once. A handler finds them in `context.steps`.
 *
 * A name may appear only once in an attempt, and a step must neither contain nor await another. A
 * misused step fails the run, whatever the handler catches. A step that ends the attempt never
 * settles, so `catch` and `finally` around it do not run.
 */
export class Steps {
  readonly #context: AttemptContext;
  readonly #job: AnyJob;
  readonly #aborted: Promise<unknown>;
  readonly #usedNames = new Set<string>();
  readonly #running = new Set<Promise<unknown>>();

  /** The reasons why the attempt cannot finish. */
  readonly #causes: unknown[] = [];

  /**
   * What a step returns if the handler must not continue. Each attempt has its own unsettled
   * promise, because a shared one would keep all suspended handlers in memory.
   */
  readonly #never = new Promise<never>(() => {});

  /** The steps that earlier attempts have stored, by name. They are read at the first use. */
  #earlierSteps: Promise<Map<string, Step>> | undefined;

  #isEnding = false;

  /** @internal */
  constructor(context: AttemptContext, job: AnyJob) {
    this.#context = context;
    this.#job = job;
    this.#aborted = once(context.signal, "abort");
  }

  /**
   * Calls `work` unless the step is stored. If `work` throws, the attempt ends, and the step gets
   * another try. The job's `tries` count for each step.
   *
   * @param name - Name of the step, unique in the run.
   * @param work - Returns the step's value, with up to 64 KiB as JSON. It can run twice if its
   *   worker dies, so it gets an idempotency key: the run's key, `/` and the name.
   * @param options - The schema of the value.
   * @returns The stored value, as JSON has carried it. `undefined` becomes `null`.
   * @throws `StepFailed` after the last try, or after an error that gets no further try, such as
   *   `GiveUp`.
   * @throws `TypeError` if an option is unknown.
   *
   * @example
   * ```ts
   * const fulfil = app.job("fulfil", { tries: 2 }, async (_, { steps, attemptNumber }) => {
   *   const payment = await steps.run("charge", () => `paid in attempt ${attemptNumber}`);
   *   if (attemptNumber === 1) {
   *     throw new Error("the warehouse is busy");
   *   }
   *   return payment;
   * });
   *
   * const handle = await fulfil.enqueue();
   * console.log(await handle.result()); // paid in attempt 1
   * ```
   */
  run<Value, Output = Stored<Value>>(
    name: string,
    work: (key: string) => Value | PromiseLike<Value>,
    options: {
      /** Schema of the value. The step returns the schema's output. A `Date` needs a schema. */
      schema?: Schema<Value, Output>;
    } = {},
  ): Promise<NoInfer<Output>> {
    checkOptions(name, options, ["schema"]);
    return this.#step(name, "run", options, () => this.#runAndWrite(name, work, options.schema));
  }

  /**
   * Calls the function of a step, and writes its value or its error. Ends the attempt, and returns
   * nothing, if the function snoozes or if the step gets another try.
   */
  async #runAndWrite(
    name: string,
    work: (key: string) => unknown,
    schema: Schema | undefined,
  ): Promise<Step | undefined> {
    const scope: StepScope = { steps: this, nestingError: undefined };
    const startedAt = performance.now();
    const working = stepScopes.run(scope, async () => work(`${this.#context.key}/${name}`));
    const [outcome] = await Promise.allSettled([working]);
    const ranMs = Math.round(performance.now() - startedAt);

    if (scope.nestingError) {
      throw scope.nestingError;
    }

    if (outcome.status === "fulfilled") {
      const head = this.#encodeStep(name, { ran_ms: ranMs });
      const body = await encodeValue(head, outcome.value, schema);
      return this.#write(body);
    }

    const { reason } = outcome;
    if (reason instanceof Snooze) {
      this.halt(reason);
      return undefined;
    }

    // Without `retry`, the node decides by the tries that the step has left.
    const cause = Retry.causeOf(reason);
    const { reason: error, error_type } = describeFailure(cause);
    const retry = this.#job.mayRetry(reason) ? undefined : false;
    const fields = { ran_ms: ranMs, error, error_type, retry };
    const step = await this.#write(this.#encodeStep(name, fields));
    if (!step) {
      return undefined;
    }
    if (!isClosed(step)) {
      this.halt(reason);
      return undefined;
    }

    console.error("sched: step %s has failed:", name, cause);
    return step;
  }

  /**
   * Gives up the worker's slot, and continues in a new attempt after a time.
   *
   * @param name - Name of the step, unique in the run.
   * @param duration - How long to sleep. A negative number counts as 0.
   *
   * @example
   * ```ts
   * const followUp = app.job("follow_up", async (_, { steps }) => {
   *   await steps.sleep("pause", "3d");
   *   return "How do you like it?";
   * });
   *
   * console.log(await runJob(followUp, undefined)); // How do you like it?
   * ```
   */
  async sleep(name: string, duration: Duration): Promise<void> {
    await this.#step(name, "sleep", {}, () => {
      const fields = { sleep: toText(notNegative(duration)) };
      return this.#write(this.#encodeStep(name, fields));
    });
  }

  /**
   * Gives up the worker's slot until the step gets an answer, for example from `handle.answer` or
   * `job.answer`.
   *
   * @param name - Name of the step, unique in the run.
   * @param options - How long to wait, and for what.
   * @returns The answer, or `default` after the timeout.
   * @throws `StepTimeout` if no answer came in time, and there is no `default`.
   * @throws `TypeError` if an option is unknown.
   *
   * @example
   * ```ts
   * const ship = app.job("ship", async (_, { steps }) => {
   *   const options = { timeout: "3d", schema: z.boolean(), default: false, prompt: "Ship it?" };
   *   const isApproved = await steps.wait("approval", options);
   *   return isApproved ? "shipped" : "refunded";
   * });
   *
   * const handle = await ship.enqueue();
   * await handle.answer("approval", true);
   * console.log(await handle.result()); // shipped
   * ```
   */
  wait<Answer = unknown, Default = Answer>(
    name: string,
    options: {
      /** Longest wait, such as `"3d"`. A negative number counts as 0. */
      timeout: Duration;

      /** A question for people. It opens a problem, which the channels announce. */
      prompt?: string;

      /** Schema of the answer. An answer that does not match it fails the run. */
      schema?: Schema<unknown, Answer>;

      /** The value after a timeout, in place of `StepTimeout`. It may be `undefined`. */
      default?: Default;
    },
  ): Promise<Answer | Default> {
    checkOptions(name, options, ["timeout", "prompt", "schema", "default"]);
    const { timeout, prompt, schema } = options;

    // If the wait is for a boolean, the node refuses other answers.
    const jsonSchema = JSON.parse(describeSchema(schema) ?? "{}");
    const isBoolean = jsonSchema.type === "boolean";

    return this.#step(name, "wait", options, () => {
      const fields = { prompt, boolean: isBoolean, timeout: toText(notNegative(timeout)) };
      return this.#write(this.#encodeStep(name, fields));
    });
  }

  /**
   * Enqueues calls as subtasks, and gives up the worker's slot until all have ended.
   *
   * @param name - Name of the step, unique in the run.
   * @param calls - Up to 1,000 calls from `job.prepare`, without keys, and with 1 MiB in all.
   * @returns The results in the order of the calls. Each can have up to 16 KiB as JSON.
   * @throws `StepFailed` if a subtask has failed. It has the `results` and `errors` of all calls.
   *
   * @example
   * ```ts
   * const square = app.job("square", (number: number) => number * number);
   * const squareAll = app.job("square_all", (numbers: number[], { steps }) => {
   *   const calls = numbers.map((number) => square.prepare(number));
   *   return steps.gather("squares", calls);
   * });
   *
   * console.log(await runJob(squareAll, [1, 2, 3])); // [ 1, 4, 9 ]
   * ```
   */
  gather<Results extends readonly unknown[] | []>(
    name: string,
    calls: { readonly [N in keyof Results]: Call<Results[N]> },
  ): Promise<Results> {
    return this.#step(name, "gather", { calls }, async () => {
      const encodedArgs = await Promise.all(calls.map(({ job, args }) => job.encodeArgs(args)));

      return this.#job.hooks.send(calls, (headers) => {
        const encodedCalls = calls.map(({ job, options }, index) =>
          encodeCall(job, encodedArgs[index], options, { headers }),
        );
        const head = this.#encodeStep(name);
        const body = `${head.slice(0, -1)},"calls":[${encodedCalls.join()}]}`;
        return this.#write(body, calls);
      });
    });
  }

  /** @internal Ends the attempt as soon as the running steps are stored. */
  halt(cause: unknown): void {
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

    if (this.#causes.length > 0) {
      throw this.#causes.reduce((gravest, cause) =>
        rankOf(cause) < rankOf(gravest) ? cause : gravest,
      );
    }
  }

  /**
   * Returns the value of a step to the handler, and calls `write` unless the step is closed. If the
   * attempt ends instead, the promise never settles.
   */
  async #step(name: string, kind: string, decoding: Decoding, write: WriteStep): Promise<any> {
    // A nested step throws, because the outer step would wait forever for an unsettled promise.
    const outerScope = stepScopes.getStore();
    if (outerScope?.steps === this) {
      outerScope.nestingError = new Error(`it contains step "${name}"; steps cannot be nested`);
      throw outerScope.nestingError;
    }

    if (this.#isEnding) {
      return this.#never;
    }

    const running = this.#readOrWrite(name, kind, decoding, write).catch((error) => {
      const isInterrupted = error instanceof Interrupted;
      this.halt(isInterrupted ? error : new GiveUp(`step "${name}": ${error?.message}`));
    });
    this.#running.add(running);
    const step = await running;
    this.#running.delete(running);

    // An open step does not halt the attempt at once, because concurrent branches of the handler,
    // as in `Promise.all`, may still have steps to do. Give them one turn of the event loop to
    // start their next step, and halt only if none is running then.
    if (this.#causes.length > 0) {
      setImmediate(() => this.#haltIfIdle());
    }

    if (!step || this.#isEnding) {
      return this.#never;
    }
    return valueOrThrow(name, step, decoding);
  }

  #haltIfIdle(): void {
    if (this.#running.size === 0) {
      this.halt(this.#causes[0]);
    }
  }

  /**
   * Returns a closed step with its decoded value, or nothing if the attempt must end. Any error but
   * `Interrupted` fails the run.
   */
  async #readOrWrite(
    name: string,
    kind: string,
    { schema, calls }: Decoding,
    write: WriteStep,
  ): Promise<ClosedStep | undefined> {
    if (this.#usedNames.has(name)) {
      throw new Error("the name is used twice; in a loop, use names such as `page/${n}`");
    }
    this.#usedNames.add(name);

    let step: Step | undefined;
    if (this.#context.attemptNumber > 1) {
      this.#earlierSteps ??= this.#list();
      step = (await this.#earlierSteps).get(name);
    }

    // Write the step if it is new, or if an earlier attempt has not closed it.
    if (!step || (step.kind === kind && !isClosed(step))) {
      const { signal, host } = this.#context;
      if (signal.aborted) {
        throw new Interrupted(0, signal.reason.message);
      }
      if (host.isStopping) {
        // Snooze instead of stopping, so that an at-most-once run continues too.
        this.halt(new Snooze(0, "the worker is stopping"));
        return undefined;
      }

      step = await write();
      if (!step) {
        return undefined;
      }
    }

    checkSameUse(step, kind, calls);
    if (!isClosed(step)) {
      this.#causes.push(new Snooze(OPEN_STEP_SNOOZE_MS, `waits for step "${name}"`));
      return undefined;
    }

    let value: unknown = JSON.parse(step.value_json ?? "null");
    if (schema && step.state === "finished") {
      value = await decode("value", value, schema);
    }
    if (calls) {
      value = await decodeResults(step, calls);
    }
    return { ...step, value };
  }

  async #list(): Promise<Map<string, Step>> {
    const { steps } = await this.#request<{ steps: Step[] }>();
    return new Map(steps.map((step) => [step.name, step]));
  }

  /** Returns the JSON body of the request that writes a step. */
  #encodeStep(name: string, fields?: object): string {
    return JSON.stringify({ attempt: this.#context.assignment.attempt, name, ...fields });
  }

  /** Writes a step. Halts the attempt, and returns `undefined`, if it must wait for room. */
  async #write(body: string, calls?: readonly Call[]): Promise<Step | undefined> {
    const step = await this.#request<WrittenStep>(body, calls);

    // A failure that will be repeated ends the attempt anyway, and must use its try.
    if (step.needs_room && step.state !== "retrying") {
      this.halt(new Snooze(0, "waits for room in its namespace"));
      return undefined;
    }
    return step;
  }

  /**
   * Repeats a request until the attempt is stopped. After that nothing is stored, because the
   * signal may have cut a step's work short.
   */
  async #request<Reply>(body?: string, calls?: readonly Call[]): Promise<Reply> {
    const { host, run, signal } = this.#context;

    while (!signal.aborted) {
      try {
        const reply = await Promise.race([host.requestSteps(run, body, calls), this.#aborted]);
        if (!signal.aborted) {
          return reply as Reply;
        }
      } catch (error) {
        if (error instanceof Refused && error.httpError.code === "stale_attempt") {
          this.#context.abort(new Stopped(error.httpError.detail));
        } else if (isOutage(error)) {
          await sleep(OUTAGE_PAUSE_MS);
        } else {
          throw error;
        }
      }
    }

    throw new Interrupted(0, signal.reason.message);
  }
}

function isClosed({ state }: Step): boolean {
  return ["finished", "failed", "timed_out"].includes(state);
}

/** Ranks a reason why an attempt cannot finish. The reason with the lowest rank is reported. */
function rankOf(cause: unknown): number {
  if (cause instanceof GiveUp) {
    return 0;
  }
  if (cause instanceof Interrupted) {
    return 2;
  }
  if (cause instanceof Snooze) {
    return 3;
  }
  return 1;
}

/** Throws if the handler uses a step differently than the attempt that has stored it. */
function checkSameUse(step: Step, kind: string, calls: readonly Call[] | undefined): void {
  if (step.kind !== kind) {
    throw new Error(`it is stored as a ${step.kind}, but the job uses it as a ${kind}`);
  }
  if (calls && step.total !== calls.length) {
    throw new Error(`it has ${step.total} subtasks, but the job gathers ${calls.length}`);
  }
}

/** Returns the results of a gather's subtasks, with `null` for each that has not finished. */
function decodeResults(step: Step, calls: readonly Call[]): Promise<unknown[]> {
  const results = step.subtasks.map(({ state, result }, index) => {
    if (state !== "finished") {
      return null;
    }
    return calls[index]!.job.decodeResult(JSON.parse(result ?? "null"));
  });
  return Promise.all(results);
}

/** Returns the value that the handler gets for a closed step, or throws the step's error. */
function valueOrThrow(name: string, step: ClosedStep, decoding: Decoding): unknown {
  if (step.state === "finished") {
    return step.value;
  }

  if (step.state === "failed") {
    const errors = step.subtasks.map(({ error }) => error ?? null);
    const firstFailure = step.error ? step : step.subtasks.find(({ error }) => error);
    const results = decoding.calls ? (step.value as unknown[]) : undefined;
    throw new StepFailed(name, firstFailure?.error, results, errors, firstFailure?.error_type);
  }

  // The step is a wait that has timed out.
  if ("default" in decoding) {
    return decoding.default;
  }
  throw new StepTimeout(`step "${name}" has got no answer in time`);
}

/** Whether a request that has failed with this error may succeed later. */
function isOutage(error: unknown): boolean {
  return error instanceof Refused ? isTemporary(error.httpError) : error instanceof Unreachable;
}
