import type { HttpError } from "./api.js";
import { currentAttempt } from "./attempt.js";
import { type Duration, notNegative, toMilliseconds } from "./duration.js";
import type { Handle } from "./handle.js";

/** Base class of this library's errors. */
export class SchedError extends Error {
  /** Name of the error's class, such as `"JobFailed"`. */
  override get name(): string {
    return this.constructor.name;
  }
}

/**
 * A handler throws this to fail its run without a retry.
 *
 * @example
 * ```ts
 * const mail = app.job("mail", { tries: 5 }, () => {
 *   throw new GiveUp("no such address");
 * });
 *
 * const handle = await mail.enqueue();
 * const error = await handle.result().catch((error: Error) => error);
 * console.log(error.name); // JobFailed
 * ```
 */
export class GiveUp extends SchedError {}

/**
 * A step has failed for good. Unless the handler catches this, the run fails. It has no `cause`,
 * because later attempts must see the same error.
 */
export class StepFailed extends GiveUp {
  /**
   * Creates the error of a step.
   *
   * @param step - Name of the step.
   * @param reason - Text of the failure.
   * @param results - Results of a gather's calls.
   * @param errors - Errors of a gather's calls.
   * @param errorType - Type of the error in `reason`.
   */
  constructor(
    /** Name of the step. */
    readonly step: string,
    /** Text of the last failure, such as `RangeError: boom`, or a gather's first error. */
    readonly reason: unknown,
    /** For a gather, the result of each call in order, or `null` if that call has failed. */
    readonly results: unknown[] = [],
    /** For a gather, the error of each call in order, or `null` if that call has finished. */
    readonly errors: (string | null)[] = [],
    /** Type of the error in `reason`, such as `RangeError`, if one was thrown. */
    readonly errorType?: string,
  ) {
    super(`step "${step}" has failed: ${reason}`);
  }
}

/**
 * A wait without a default has got no answer in time. Unless the handler catches this, the run
 * fails.
 */
export class StepTimeout extends GiveUp {}

/**
 * A handler throws this to run again later. The current attempt does not count against the job's
 * limit on tries. A snooze counts even if it is caught, because frameworks for agents catch all
 * errors of their tools.
 */
export class Snooze extends SchedError {
  /** Time until the run starts again, in milliseconds. */
  readonly delayMs: number;

  /**
   * Creates a request to run again later.
   *
   * @param delay - Time until the run starts again. A negative number means now.
   * @param reason - Why the run waits; empty by default.
   * @throws `RangeError` if `delay` is not a duration.
   */
  constructor(delay: Duration, reason = "") {
    super(reason);
    this.delayMs = toMilliseconds("delay", notNegative(delay));

    const attempt = currentAttempt.getStore();
    if (attempt && !("isInternal" in new.target)) {
      attempt.snooze ??= this;
    }
  }
}

/**
 * A handler throws this to fail its try, and to start the next one after `delay`. It gets another
 * try whatever `retryOn` says, if the job has one left.
 */
export class Retry extends SchedError {
  /** Time until the next try, in milliseconds. */
  readonly delayMs: number;

  /**
   * Creates a failure with its own delay.
   *
   * @param delay - Time until the next try. A negative number means now.
   * @param cause - The error or text that the failure shows as its reason.
   * @throws `RangeError` if `delay` is not a duration.
   */
  constructor(delay: Duration, cause?: unknown) {
    super(typeof cause === "string" ? cause : "", { cause });
    this.delayMs = toMilliseconds("delay", notNegative(delay));
  }

  /** @internal Returns the error that explains a failed try. */
  static causeOf(error: unknown): unknown {
    return error instanceof Retry && error.cause instanceof Error ? error.cause : error;
  }
}

/** The value of `signal.reason` when the worker stops a handler. */
export class Stopped extends SchedError {}

/**
 * An argument or result is too large, does not match its schema, or cannot be represented in JSON.
 * The message names the value.
 */
export class InvalidValue extends SchedError {}

/** The job has failed and has no try left, or is LOST. */
export class JobFailed extends SchedError {}

/** The job was cancelled. */
export class JobCancelled extends SchedError {}

/**
 * The job has finished, but its result was too large, could not be represented in JSON, or did not
 * match its schema.
 */
export class ResultNotStored extends SchedError {}

/** The job has not ended within the timeout passed to `result`. The job itself is not cancelled. */
export class ResultTimeout extends SchedError {}

/** The token is missing or cannot be read. Any request to the cluster can throw this. */
export class CredentialsError extends SchedError {}

/**
 * No server at the endpoints belongs to the token's cluster, so the token was not sent. Any request
 * to the cluster can throw this.
 */
export class Untrusted extends SchedError {}

/** No node has responded in time. The cluster may still have carried out the request. */
export class Unreachable extends SchedError {}

/** The cluster has rejected a request. */
export class Refused extends SchedError {
  /**
   * Creates the error for a node's response.
   *
   * @param httpError - The body of the response. Its `detail` becomes the message.
   */
  constructor(
    /** The node's description of the error, with the HTTP `status` and a `code` for programs. */
    readonly httpError: HttpError,
  ) {
    super(httpError.detail);
  }
}

/** `enqueueMany` has failed after the cluster accepted the first calls. */
export class PartlyEnqueued extends SchedError {
  /**
   * Creates the error for a batch that has failed after earlier ones.
   *
   * @param handles - Handles of the accepted calls.
   * @param cause - The error of the batch.
   */
  constructor(
    /** Handles of the calls that are known to be enqueued, in the order of their arguments. */
    readonly handles: Handle<unknown>[],
    cause: Error,
  ) {
    const summary = `only the first ${handles.length} calls are known to be enqueued`;
    super(`${summary}: ${cause.message}`, { cause });
  }
}
