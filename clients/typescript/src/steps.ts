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
// Concurrent steps are replayed in the order in which they have closed, so that a race has the same
// winner in each attempt.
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
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import type { Step, WrittenStep } from "./api.js";
import { isTemporary } from "./cluster/transport.js";
import type { AttemptContext } from "./context.js";
import { type Duration, notNegative, toMilliseconds, toText } from "./duration.js";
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
import { tag, untag } from "./tags.js";
import { findOpenTransaction } from "./transactions.js";
import {
  decode,
  describeFailure,
  encodeValue,
  isUnstored,
  type Schema,
  shorten,
  toJsonSchema,
  UNSTORED_KEY,
  unstoredValue,
  VALUE_BYTES_MAX,
} from "./values.js";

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

/** After this time without contact, the attempt's lease may have ended. */
const CONTACT_AGE_MS_MAX = 1000;

/** Steps that begin within this time of each other count as started together. */
const SLOW_STEP_MS_MIN = 20;

/** The stored times of steps are rounded, and so may be wrong by this much. */
const TIME_ERROR_MS_MAX = 2;

/** The line of a stack trace for `Promise.race` or `Promise.any`. */
const RACE_FRAME = /\b(Function|Promise)\.(race|any) \(<anonymous>\)/;

/** Maximum size of the name of a step or an answer. */
const NAME_BYTES_MAX = 256;

/** Maximum number of subtasks that one request starts. */
const PART_CALLS_MAX = 1000;

/** Size that a subtask counts for its headers, which hooks add after the split. */
const HEADER_BYTES_USUAL = 512;

/** Maximum size of the schemas of one wait. Larger ones are checked only by the job. */
const SCHEMA_BYTES_MAX = 16_000;

/** @internal Maximum number of sleeps, waits and gathers that a run has open at once. */
export const OPEN_STEPS_MAX = 100;

/** The answers that a wait takes, each with its schema or `undefined`. */
type AnswerSchemas = Record<string, Schema | undefined>;

/** The answer that has won, out of those in `Schemas`. */
type Winner<Schemas> = {
  [Name in keyof Schemas]: {
    /** Name of the answer. */
    name: Name;

    /** Its value. */
    value: Schemas[Name] extends Schema<any, infer Output> ? Output : unknown;
  };
}[keyof Schemas];

/** @internal Where an attempt runs: in a worker, or in a test. */
export interface StepHost {
  isStopping?: boolean;

  /**
   * Writes a step. Without a body, lists the steps. `calls` are the calls in the body of a gather.
   */
  requestSteps(run: string, body?: string, calls?: readonly Call[]): Promise<unknown>;

  /** Stores a step's value beside those of other attempts. After `false`, it must be written. */
  storeInBatch?(body: string): Promise<boolean>;
}

/** @internal Ends an attempt that must stop. To hooks it is a snooze, and so no error. */
export class Interrupted extends Snooze {
  static readonly isInternal = true;
}

/** @internal Ends an attempt that has reached an open step. */
export class Suspension extends Snooze {
  static readonly isInternal = true;
}

/** The subtasks of a gather that one request starts. */
interface Part {
  calls: Call[];
  encodedArgs: (string | undefined)[];
}

const BOOLEAN_SCHEMA: Schema & { "~standard": { jsonSchema: object } } = {
  "~standard": {
    version: 1,
    validate: (value) =>
      typeof value === "boolean" ? { value } : { issues: [{ message: "expected true or false" }] },
    jsonSchema: { input: () => ({ type: "boolean" }) },
  },
};

/** The async context in which the function of a step runs. */
interface StepScope {
  steps: Steps;

  /** The error if the function has used another step. */
  nestingError: Error | undefined;
}

const stepScopes = new AsyncLocalStorage<StepScope>();

/** What turns a stored step into the handler's value. */
type Decoding = {
  schema?: Schema | undefined;
  calls?: readonly Call[];
  answers?: AnswerSchemas;

  /** Whether the value is the decision of `patched`. */
  isPatch?: boolean;
};

/**
 * Sends a step to the node, with any further fields, and returns it as stored. Returns nothing
 * after a `halt`.
 */
type WriteStep = (fields?: object) => Promise<Step | undefined>;

/** A step that has finished, failed or timed out, with its decoded value. */
type ClosedStep = Step & { value: unknown };

/**
 * Named values of a run that are written once. Each attempt starts the handler from the top, and
 * stored steps return their values at once. A handler finds them in `context.steps`.
 *
 * Only a wait may repeat its name in an attempt, and a step must neither contain nor await another.
 * A misused step fails the run, whatever the handler catches. A step that ends the attempt never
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

  /** The number of waits so far under each name. */
  readonly #waitCounts = new Map<string, number>();

  /** The waits that have not returned yet. */
  readonly #unfinishedWaits = new Set<string>();

  /** The order in which the earlier steps have closed. */
  readonly #ranks = new Map<Step, number>();

  /** The closed steps that are being replayed. */
  readonly #replaying = new Set<Step>();

  /** Unlike the monotonic clock, this one goes on while the machine is suspended. */
  #contactAt: number;

  /** The number of failed steps that wait for the other steps. */
  #heldFailures = 0;

  /** Whether an earlier wait was answered with no. */
  #hasRefusal = false;

  #isEnding = false;

  /** @internal */
  constructor(context: AttemptContext, job: AnyJob) {
    this.#context = context;
    this.#job = job;
    this.#contactAt = context.startedAt;
    this.#aborted = once(context.signal, "abort");
  }

  /**
   * Calls `work` unless the step is stored. If `work` throws, the attempt ends, and the step gets
   * another try. The job's `tries` count for each step.
   *
   * @param name - Name of the step, unique in the run.
   * @param work - Does the work, and commits it. It can run twice if its worker dies, so it gets an
   *   idempotency key: the run's key, `/` and the name. Its signal fires at the time limit, and
   *   when the attempt is stopped.
   * @param options - The schema of the value, and a time limit.
   * @returns The stored value. Beside JSON, it can hold dates, buffers, maps, sets, handles and any
   *   primitive. If it has more than 1 MiB, or holds an instance of another class, the step is done
   *   all the same, and a use of the value throws `GiveUp`.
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
  run<Value, Output = Value>(
    name: string,
    work: (key: string, signal: AbortSignal) => Value | PromiseLike<Value>,
    options: {
      /** Schema of the value. The step returns the schema's output. */
      schema?: Schema<Value, Output>;

      /** Longest try. One that takes longer fails with a `TimeoutError`. */
      timeLimit?: Duration;
    } = {},
  ): Promise<NoInfer<Output>> {
    checkOptions(name, options, ["schema", "timeLimit"]);
    const { schema, timeLimit } = options;
    const limitMs = timeLimit === undefined ? undefined : toMilliseconds("timeLimit", timeLimit);

    const limitedWork = (key: string) =>
      withTimeLimit(limitMs, this.#context.signal, (signal) => work(key, signal));
    const write = () => this.#runAndWrite(name, limitedWork, schema);
    const step = this.#step(name, "run", { schema }, write);
    return this.#refuseRace(
      name,
      step.then((closed) => valueOrThrow(name, closed)),
    );
  }

  /**
   * Tells new code whether the run was still before this place when it was deployed. Put it around
   * steps that you add to a job, so that runs which are already past them do not catch up on them.
   * Call it outside of concurrent branches.
   *
   * @param name - Name of the step that stores the decision, unique in the run.
   * @returns `false` if older code has taken the run past this place, and else `true`.
   *
   * @example
   * ```ts
   * const trial = app.job("trial", async (_, { steps }) => {
   *   if (await steps.patched("with-welcome")) {
   *     await steps.run("welcome", () => console.log("Welcome!"));
   *   }
   *   await steps.sleep("trial", "1s");
   * });
   * ```
   */
  async patched(name: string): Promise<boolean> {
    const step = await this.#step(name, "run", { isPatch: true }, async () => {
      const isNew = !(await this.#hasStepsAhead());
      return this.#write(this.#encodeStep(name, { value: isNew }));
    });
    return step.value === true;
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
    // An attempt that has lost its run could not store the value.
    if (Math.abs(Date.now() - this.#contactAt) > CONTACT_AGE_MS_MAX) {
      await this.#request(this.#encodeStep(name, { check: true }));
    }

    const earlier = (await this.#readEarlierSteps()).get(name);
    const suffix = this.#context.assignment.step_key_suffix ?? "";
    const key = `${this.#context.key}/${earlier ? (earlier.name_in_keys ?? name) : name + suffix}`;

    const scope: StepScope = { steps: this, nestingError: undefined };
    const startedAt = performance.now();
    const working = stepScopes.run(scope, async () => work(key));
    const [outcome] = await Promise.allSettled([working]);
    const ranMs = Math.round(performance.now() - startedAt);

    if (scope.nestingError) {
      throw scope.nestingError;
    }

    if (outcome.status === "fulfilled") {
      refuseOpenTransaction(this.#context, scope);

      // The work is done, so a value that cannot be stored must not make it run again.
      const head = this.#encodeStep(name, { ran_ms: ranMs });
      const body = await encodeValue(
        head,
        schema ? outcome.value : tag(outcome.value),
        schema,
      ).catch((error) => {
        const value = { [UNSTORED_KEY]: shorten(String(error?.message)) };
        return this.#encodeStep(name, { ran_ms: ranMs, value });
      });
      return (await this.#storeInBatch(head, body)) ?? this.#write(body);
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
   * @param duration - How long to sleep, or until when. A negative number counts as 0.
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
  sleep(name: string, duration: Duration | Date): Promise<void> {
    const step = this.#step(name, "sleep", {}, () => {
      const length = duration instanceof Date ? duration.getTime() - Date.now() : duration;
      const fields = { sleep: toText(notNegative(length)) };
      return this.#write(this.#encodeStep(name, fields));
    });
    return this.#refuseRace(
      name,
      step.then(() => {}),
    );
  }

  /**
   * Gives up the worker's slot until an answer arrives, for example from `handle.answer` or
   * `job.answer`. Answers of one name queue up, even before the job waits, and each wait takes the
   * next. A yes or no is taken only once.
   *
   * @param name - Name of the answer. A loop may wait for it again, unless the wait has a prompt,
   *   or is for a boolean.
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

      /**
       * Schema of the answer. An answer that does not match it is refused or dropped, and the wait
       * goes on. It is that of a boolean if `default` is one, or if there is a prompt and no
       * default.
       */
      schema?: Schema<unknown, Answer>;

      /** The value after a timeout, in place of `StepTimeout`. It may be `undefined`. */
      default?: Default;
    },
  ): Promise<Answer | Default> {
    checkOptions(name, options, ["timeout", "prompt", "schema", "default"]);

    // As any JSON value, the text "no" would count as a yes.
    const asksYesOrNo =
      "default" in options ? typeof options.default === "boolean" : !!options.prompt;
    const isYesOrNo = !options.schema && asksYesOrNo;
    const answers = { [name]: isYesOrNo ? BOOLEAN_SCHEMA : options.schema };

    const answer = this.#wait(name, answers, options).then((step) => {
      const takesDefault = step.state === "timed_out" && "default" in options;
      return takesDefault ? options.default : valueOrThrow(step.name, step);
    });
    return this.#refuseRace(name, answer);
  }

  /**
   * Like `wait`, for the first to arrive of several answers.
   *
   * @param name - Name of the step. A loop may use it again.
   * @param answers - The schema of each answer, or `undefined`, by its name. There can be up to 16.
   * @param options - How long to wait.
   * @returns The name of the answer, and its value.
   * @throws `StepTimeout` if no answer came in time.
   * @throws `TypeError` if an option is unknown.
   *
   * @example
   * ```ts
   * const order = app.job("order", async (_, { steps }) => {
   *   const answers = { paid: z.number(), cancelled: z.string() };
   *   const { name } = await steps.waitAny("end", answers, { timeout: "1d" });
   *   return name;
   * });
   *
   * const handle = await order.enqueue();
   * await handle.answer("cancelled", "too slow");
   * console.log(await handle.result()); // cancelled
   * ```
   */
  waitAny<Schemas extends AnswerSchemas>(
    name: string,
    answers: Schemas,
    options: {
      /** Longest wait, such as `"3d"`. A negative number counts as 0. */
      timeout: Duration;

      /** A question for people. It opens a problem, which the channels announce. */
      prompt?: string;
    },
  ): Promise<Winner<Schemas>> {
    checkOptions(name, options, ["timeout", "prompt"]);

    const winner = this.#wait(name, answers, options).then((step) => {
      const value = valueOrThrow(step.name, step);
      return { name: step.answer_name, value } as Winner<Schemas>;
    });
    return this.#refuseRace(name, winner);
  }

  /**
   * Makes the promise of a step fail the run if it is passed to `Promise.race` or `Promise.any`.
   * The loser would go on, and might win in a later attempt. These functions call `then` at once,
   * while `await` does not call it at all.
   */
  #refuseRace<Value>(name: string, promise: Promise<Value>): Promise<Value> {
    const then: Promise<Value>["then"] = (...callbacks) => {
      const caller = new Error().stack?.split("\n")[2] ?? "";
      if (!RACE_FRAME.test(caller)) {
        return Promise.prototype.then.apply(promise, callbacks) as Promise<never>;
      }

      this.halt(new GiveUp(`step "${name}": it is in a race; use its timeLimit, or waitAny`));
      return this.#never;
    };
    return Object.defineProperty(promise, "then", { value: then });
  }

  async #wait(
    name: string,
    answers: AnswerSchemas,
    { timeout, prompt }: { timeout: Duration; prompt?: string },
  ): Promise<ClosedStep> {
    // Two kinds of wait keep the name of the one before, and so are refused. Beside an unfinished
    // wait, their order could differ in the next attempt. And a second click on a decision would
    // answer the next wait of a loop.
    const isDecision = !!prompt || Object.values(answers).some(isBooleanSchema);
    const mayRepeat = !isDecision && !this.#unfinishedWaits.has(name);
    const earlierCount = this.#waitCounts.get(name) ?? 0;
    const count = mayRepeat ? earlierCount + 1 : Math.max(earlierCount, 1);
    const stepName = count === 1 ? name : `${name}#${count}`;
    this.#waitCounts.set(name, count);
    this.#unfinishedWaits.add(name);

    const step = await this.#step(stepName, "wait", { answers }, (more) => {
      const fields = { prompt, timeout: toText(notNegative(timeout)), ...describeAnswers(answers) };
      return this.#write(this.#encodeStep(stepName, { ...fields, ...more }));
    });

    this.#unfinishedWaits.delete(name);
    return { ...step, name: stepName };
  }

  /**
   * Enqueues calls as subtasks, and gives up the worker's slot until all have ended.
   *
   * @param name - Name of the step, unique in the run.
   * @param calls - Calls from `job.prepare`, without keys. A long list is split into the steps
   *   `NAME`, `NAME#2` and so on.
   * @returns The results in the order of the calls.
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
    return this.#refuseRace(name, this.#gather(name, calls as readonly Call[]) as Promise<Results>);
  }

  async #gather(name: string, calls: readonly Call[]): Promise<unknown[]> {
    const parts = await this.#track(name, this.#splitGather(name, calls));
    if (!parts) {
      return this.#never;
    }

    const closedParts = await Promise.all(
      parts.map((part, index) => {
        const partName = index === 0 ? name : `${name}#${index + 1}`;
        const decoding = { calls: part.calls };
        return this.#step(partName, "gather", decoding, () => this.#startSubtasks(partName, part));
      }),
    );

    const subtasks = closedParts.flatMap((step) => step.subtasks);
    const results = closedParts.flatMap((step) => step.value as unknown[]);
    const failure = subtasks.find(({ error }) => error);
    if (failure) {
      const errors = subtasks.map(({ error }) => error ?? null);
      throw new StepFailed(name, failure.error, results, errors, failure.error_type);
    }
    return results;
  }

  async #splitGather(name: string, calls: readonly Call[]): Promise<Part[]> {
    const parts = await splitCalls(calls);
    if ((await this.#readEarlierSteps()).has(`${name}#${parts.length + 1}`)) {
      throw new Error(`it had more subtasks, but the job gathers ${calls.length}`);
    }
    if (this.#isEnding && this.#causes.length === 0) {
      throw new Error("the handler has returned before it; await each step");
    }
    return parts;
  }

  #startSubtasks(name: string, { calls, encodedArgs }: Part): Promise<Step | undefined> {
    return this.#job.hooks.send(calls, (headers) => {
      const encodedCalls = calls.map(({ job, options }, index) =>
        encodeCall(job, encodedArgs[index], options, { headers }),
      );
      const head = this.#encodeStep(name);
      const body = `${head.slice(0, -1)},"calls":[${encodedCalls.join()}]}`;
      return this.#write(body, calls);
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
    const hasReturned = !this.#isEnding;
    const hasLeftSteps = this.#running.size > 0 || this.#heldFailures > 0;
    this.#isEnding = true;
    await Promise.all(this.#running);

    // A branch that is left behind an open step would go on after the handler's decision.
    const isOnlySuspended = this.#causes.every((cause): boolean => cause instanceof Suspension);
    if (hasReturned && isOnlySuspended && (hasLeftSteps || this.#causes.length > 0)) {
      const message = "a step was still running when the handler returned; await each step";
      this.#causes.push(new GiveUp(message));
    }
    if (this.#causes.length === 0) {
      await this.#refusePassedSteps(undefined).catch((error) => this.#causes.push(error));
      await this.#refusePassedFallback().catch((error) => this.#causes.push(error));
    }
    if (this.#causes.length > 0) {
      throw this.#causes.reduce((gravest, cause) =>
        rankOf(cause) < rankOf(gravest) ? cause : gravest,
      );
    }
  }

  /**
   * Returns a closed step, and calls `write` unless it was closed before. If the attempt ends
   * instead, the promise never settles.
   */
  async #step(
    name: string,
    kind: string,
    decoding: Decoding,
    write: WriteStep,
  ): Promise<ClosedStep> {
    // A nested step throws, because the outer step would wait forever for an unsettled promise.
    const outerScope = stepScopes.getStore();
    if (outerScope?.steps === this) {
      outerScope.nestingError = new Error(`it contains step "${name}"; steps cannot be nested`);
      throw outerScope.nestingError;
    }

    // A framework may have caught a snooze that the handler has thrown.
    const { snooze } = this.#context;
    if (snooze && !this.#isEnding) {
      this.halt(snooze);
    }
    if (this.#isEnding) {
      return this.#never;
    }

    const step = await this.#track(name, this.#readOrWrite(name, kind, decoding, write));
    if (step?.state === "failed" || step?.state === "timed_out") {
      await this.#holdFailure();
    }
    return !step || this.#isEnding ? this.#never : step;
  }

  /**
   * Lets concurrent branches come to rest before the handler sees a failure. `Promise.all` would
   * otherwise let a `catch` undo work that is still being done.
   */
  async #holdFailure(): Promise<void> {
    this.#heldFailures++;
    do {
      await Promise.all(this.#running);
      await nextTurn();
    } while (this.#running.size > 0);
    this.#heldFailures--;

    if (this.#causes.length > 0) {
      setImmediate(() => this.#haltIfIdle());
    }
  }

  /** Counts some work for a step as running. If it throws, the run fails. */
  async #track<Result>(name: string, work: Promise<Result>): Promise<Result | undefined> {
    const running = work.catch((error) => {
      const isInterrupted = error instanceof Interrupted;
      this.halt(isInterrupted ? error : new GiveUp(`step "${name}": ${error?.message}`));
      return undefined;
    });
    this.#running.add(running);
    const result = await running;
    this.#running.delete(running);

    // An open step does not halt the attempt at once, because concurrent branches of the handler,
    // as in `Promise.all`, may still have steps to do. Give them one turn of the event loop to
    // start their next step, and halt only if none is running then.
    if (this.#causes.length > 0) {
      setImmediate(() => this.#haltIfIdle());
    }
    return result;
  }

  #haltIfIdle(): void {
    if (this.#running.size === 0 && this.#heldFailures === 0) {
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
    decoding: Decoding,
    write: WriteStep,
  ): Promise<ClosedStep | undefined> {
    checkName(name);
    if (this.#usedNames.has(name)) {
      throw new Error("the name is used twice; in a loop, use names such as `page/${n}`");
    }
    this.#usedNames.add(name);
    refuseOpenTransaction(this.#context, undefined);

    const earlier = (await this.#readEarlierSteps()).get(name);
    if (earlier && (earlier.kind !== kind || isClosed(earlier))) {
      return this.#replay(earlier, () => this.#decode(earlier, kind, decoding, write));
    }

    // Write the step if it is new, or if an earlier attempt has not closed it.
    await this.#waitForTurn(undefined);

    // A patch has no effect, so it may come before a wait that was answered with no.
    if (!decoding.isPatch || this.#context.assignment.has_newer_steps) {
      await this.#refusePassedSteps(name);
    }

    const { signal, host } = this.#context;
    if (this.#causes.some((cause) => cause instanceof GiveUp)) {
      return undefined;
    }
    if (signal.aborted) {
      throw new Interrupted(0, signal.reason.message);
    }
    if (host.isStopping) {
      // Snooze instead of stopping, so that an at-most-once run continues too.
      this.halt(new Snooze(0, "the worker is stopping"));
      return undefined;
    }

    const written = await write();
    return written && this.#decode({ ...written, name }, kind, decoding, write);
  }

  /** Returns a step with its decoded value. Suspends the attempt if the step is open. */
  async #decode(
    step: Step,
    kind: string,
    decoding: Decoding,
    write: WriteStep,
  ): Promise<ClosedStep | undefined> {
    const { schema, calls, answers } = decoding;

    checkSameUse(step, kind, decoding);
    if (!isClosed(step)) {
      this.#causes.push(new Suspension(OPEN_STEP_SNOOZE_MS, `waits for step "${step.name}"`));
      return undefined;
    }
    if (calls) {
      return { ...step, value: await decodeResults(step, calls) };
    }

    const value: unknown = JSON.parse(step.value_json ?? "null");
    if (!answers && isUnstored(value)) {
      return { ...step, value: unstoredValue(step.name, value) };
    }

    if (!answers && !schema) {
      return { ...step, value: untag(value) };
    }

    const valueSchema = answers ? answers[step.answer_name ?? step.name] : schema;
    if (!valueSchema || step.state !== "finished") {
      return { ...step, value };
    }

    try {
      return { ...step, value: await decode("value", value, valueSchema) };
    } catch (error) {
      // An answer is dropped, and its wait goes on, unless the run has already acted on it.
      if (!answers || (await this.#hasStepsAhead())) {
        throw error;
      }

      const reason = shorten(String((error as Error).message));
      const next = await write({ unfit_answer: step.answer_number, unfit_reason: reason });
      if (next && isClosed(next) && next.answer_number === step.answer_number) {
        throw error;
      }
      return next && this.#decode({ ...next, name: step.name }, kind, decoding, write);
    }
  }

  /** Reads a closed step after the concurrent steps that have closed before it. */
  async #replay<Result>(step: Step, read: () => Promise<Result>): Promise<Result> {
    this.#replaying.add(step);
    try {
      await this.#waitForTurn(step);
      return await read();
    } finally {
      this.#replaying.delete(step);
    }
  }

  /**
   * Waits until no earlier step has been replayed for a whole turn of the event loop, in which the
   * handler can react to that step. A step that is not closed comes after all others.
   */
  async #waitForTurn(step: Step | undefined): Promise<void> {
    if (this.#context.attemptNumber === 1) {
      return;
    }

    const hasClosedBefore = (other: Step) =>
      !step || this.#ranks.get(other)! < this.#ranks.get(step)!;
    for (let turnsAsFirst = 0; turnsAsFirst < 2;) {
      await nextTurn();
      turnsAsFirst = [...this.#replaying].some(hasClosedBefore) ? 0 : turnsAsFirst + 1;
    }
  }

  /**
   * Fails if the handler has skipped a step before `name` that it must not skip.
   */
  async #refusePassedSteps(name: string | undefined): Promise<void> {
    // A branch whose failure is held back has yet to reach its later steps.
    const hasNewerSteps = this.#context.assignment.has_newer_steps;
    if (!(hasNewerSteps || this.#hasRefusal) || this.#heldFailures > 0) {
      return;
    }

    for (const step of (await this.#readEarlierSteps()).values()) {
      if (step.name === name) {
        return;
      }
      if (this.#usedNames.has(step.name)) {
        continue;
      }

      if (hasNewerSteps) {
        throw new GiveUp(
          `newer code has stored step "${step.name}", which this older code passes over; ` +
            "deploy the newer code and retry, or retry --from that step",
        );
      }
      // Not every change of the code changes its version.
      if (isRefusal(step)) {
        throw new GiveUp(
          `step "${step.name}" was answered with no, and this code passes over it; ` +
            "cancel the run, or retry --from that step",
        );
      }
    }
  }

  /**
   * Fails if the handler has skipped a step that began while a replayed one was running. A timer
   * has started such a step in place of a slow one. A replayed step takes no time, so it has now
   * won against that timer.
   */
  async #refusePassedFallback(): Promise<void> {
    if (!this.#earlierSteps || !(await this.#hasStepsAhead())) {
      return;
    }

    // The times at which a skipped step began, or a replayed one began to be slow.
    const events = [];
    for (const step of (await this.#earlierSteps).values()) {
      const startedAt = Date.parse(step.started_at);
      if (!this.#usedNames.has(step.name)) {
        events.push({ at: startedAt, step });
      } else if (step.kind === "run" && isClosed(step)) {
        events.push({ at: startedAt + SLOW_STEP_MS_MIN, step });
      }
    }

    let slow: Step | undefined;
    for (const { at, step } of events.sort((a, b) => a.at - b.at)) {
      if (this.#usedNames.has(step.name)) {
        slow = slow && endOf(slow) > endOf(step) ? slow : step;
      } else if (slow && at + TIME_ERROR_MS_MAX < endOf(slow)) {
        throw new GiveUp(
          `step "${step.name}" began while "${slow.name}" was running, and this attempt has ` +
            "passed over it; in place of a timer, use the option timeLimit",
        );
      }
    }
  }

  /** Whether an earlier attempt has reached a step that this one has not. */
  async #hasStepsAhead(): Promise<boolean> {
    const names = [...(await this.#readEarlierSteps()).keys()];
    return names.some((name) => !this.#usedNames.has(name));
  }

  #readEarlierSteps(): Promise<Map<string, Step>> {
    this.#earlierSteps ??= this.#list();
    return this.#earlierSteps;
  }

  async #list(): Promise<Map<string, Step>> {
    if (this.#context.attemptNumber === 1) {
      return new Map();
    }

    const { steps } = await this.#request<{ steps: Step[] }>();
    const reached = steps.filter((step) => step.state !== "answered");

    this.#hasRefusal = reached.some(isRefusal);

    // The sort is stable, so steps that have closed in the same millisecond keep their order.
    const closed = reached.filter(isClosed).sort((a, b) => endOf(a) - endOf(b));
    for (const [rank, step] of closed.entries()) {
      this.#ranks.set(step, rank);
    }

    return new Map(reached.map((step) => [step.name, step]));
  }

  /** Returns the JSON body of the request that writes a step. */
  #encodeStep(name: string, fields?: object): string {
    return JSON.stringify({ attempt: this.#context.assignment.attempt, name, ...fields });
  }

  /** Tries to store a value in a batch. `body` is the object `head` with the field `value`. */
  async #storeInBatch(head: string, body: string): Promise<Step | undefined> {
    const { host, signal } = this.#context;
    if (signal.aborted || !host.storeInBatch) {
      return undefined;
    }

    const isStored = await Promise.race([host.storeInBatch(body), this.#aborted]);
    if (isStored !== true || signal.aborted) {
      return undefined;
    }

    this.#contactAt = Date.now();
    const valueJson = body.slice(head.length + '"value":'.length, -1);
    return { kind: "run", state: "finished", value_json: valueJson } as Step;
  }

  /** Writes a step. Halts the attempt, and returns `undefined`, if it must wait for room. */
  async #write(body: string, calls?: readonly Call[]): Promise<Step | undefined> {
    const step = await this.#request<WrittenStep>(body, calls);
    this.#contactAt = Date.now();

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

/** Throws if a rollback could undo the work of a step. `scope` is set after the step's function. */
function refuseOpenTransaction(context: AttemptContext, scope: StepScope | undefined): void {
  if (findOpenTransaction(context, scope)) {
    const state = scope ? "has left a transaction open" : "is inside a transaction";
    throw new Error(`it ${state}; open and commit the transaction inside the step's function`);
  }
}

/** @internal Returns what identifies the step whose function is running, if there is one. */
export function currentStep(): object | undefined {
  return stepScopes.getStore();
}

/** Calls `work`, and stops waiting for it at its time limit. */
async function withTimeLimit(
  limitMs: number | undefined,
  stop: AbortSignal,
  work: (signal: AbortSignal) => unknown,
): Promise<unknown> {
  if (limitMs === undefined) {
    return work(stop);
  }

  const controller = new AbortController();
  const passOnStop = () => controller.abort(stop.reason);
  stop.addEventListener("abort", passOnStop);

  let timer: NodeJS.Timeout | undefined;
  const timeIsUp = new Promise((_, reject) => {
    timer = setTimeout(
      () => {
        const error = new DOMException(
          `the step has taken more than ${limitMs} ms`,
          "TimeoutError",
        );
        reject(error);
        controller.abort(error);
      },
      Math.min(limitMs, 2 ** 31 - 1),
    );
  });

  try {
    return await Promise.race([work(controller.signal), timeIsUp]);
  } finally {
    clearTimeout(timer);
    stop.removeEventListener("abort", passOnStop);
  }
}

/** Throws for the name of a step or an answer that a node would refuse. */
function checkName(name: unknown): void {
  const isValid =
    typeof name === "string" &&
    Buffer.byteLength(name) <= NAME_BYTES_MAX &&
    /^(?!\s)[^\p{Cc}\p{Cs}]+(?<!\s)$/u.test(name);
  if (!isValid) {
    throw new Error(
      `a name is a text of 1 to ${NAME_BYTES_MAX} bytes, without control characters, ` +
        "and without spaces at its ends",
    );
  }
}

function isBooleanSchema(schema: Schema | undefined): boolean {
  return (toJsonSchema(schema) as { type?: unknown } | null)?.type === "boolean";
}

/** Returns the fields of a request by which the node checks the answers to a wait. */
function describeAnswers(answers: AnswerSchemas): object {
  const entries = Object.entries(answers);
  if (entries.length === 0) {
    throw new Error("expected the name of at least one answer");
  }

  const schemas: Record<string, object | null> = {};
  for (const [name, schema] of entries) {
    checkName(name);
    schemas[name] = toJsonSchema(schema);
  }

  const isBoolean = Object.values(answers).every(isBooleanSchema);
  if (Buffer.byteLength(JSON.stringify(schemas)) > SCHEMA_BYTES_MAX) {
    return { answers: Object.fromEntries(entries.map(([name]) => [name, null])) };
  }
  return { boolean: isBoolean, answers: schemas };
}

/** Splits the calls of a gather into parts that fit into one request each. */
async function splitCalls(calls: readonly Call[]): Promise<Part[]> {
  let part: Part = { calls: [], encodedArgs: [] };
  let partBytes = 0;
  const parts = [part];

  for (const call of calls) {
    if (call.options.key !== undefined) {
      throw new Error("a subtask has no key");
    }

    const args = await call.job.encodeArgs(call.args);
    const callBytes = Buffer.byteLength(args ?? "") + HEADER_BYTES_USUAL;
    const isTooLarge = part.calls.length > 0 && partBytes + callBytes > VALUE_BYTES_MAX;
    if (part.calls.length === PART_CALLS_MAX || isTooLarge) {
      part = { calls: [], encodedArgs: [] };
      partBytes = 0;
      parts.push(part);
    }

    part.calls.push(call);
    part.encodedArgs.push(args);
    partBytes += callBytes;
  }

  if (parts.length > OPEN_STEPS_MAX) {
    throw new Error(
      `its calls need ${parts.length} steps, and at most ${OPEN_STEPS_MAX} can be open; ` +
        "gather subtasks that each gather a share of them",
    );
  }
  return parts;
}

function isRefusal(step: Step): boolean {
  return step.kind === "wait" && step.value_json === "false";
}

function endOf(step: Step): number {
  return Date.parse(step.ended_at ?? "");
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
function checkSameUse(step: Step, kind: string, { calls, answers }: Decoding): void {
  if (step.kind !== kind) {
    throw new Error(`it is stored as a ${step.kind}, but the job uses it as a ${kind}`);
  }
  if (calls && step.total !== calls.length) {
    throw new Error(`it has ${step.total} subtasks, but the job gathers ${calls.length}`);
  }
  if (answers && step.answer_name && !Object.hasOwn(answers, step.answer_name)) {
    throw new Error(`it has the answer "${step.answer_name}", which the job no longer takes`);
  }
}

/** Returns the results of a gather's subtasks, with `null` for each that has not finished. */
function decodeResults(step: Step, calls: readonly Call[]): Promise<unknown[]> {
  const results = step.subtasks.map(({ state, result }, index) => {
    if (state !== "finished") {
      return null;
    }

    const value: unknown = JSON.parse(result ?? "null");
    return isUnstored(value)
      ? unstoredValue(step.name, value)
      : calls[index]!.job.decodeResult(value);
  });
  return Promise.all(results);
}

/** Returns the value that the handler gets for a closed step, or throws the step's error. */
function valueOrThrow(name: string, step: ClosedStep): any {
  if (step.state === "failed") {
    throw new StepFailed(name, step.error, [], [], step.error_type);
  }
  if (step.state === "timed_out") {
    throw new StepTimeout(`step "${name}" has got no answer in time`);
  }
  return step.value;
}

/** Whether a request that has failed with this error may succeed later. */
function isOutage(error: unknown): boolean {
  return error instanceof Refused ? isTemporary(error.httpError) : error instanceof Unreachable;
}
