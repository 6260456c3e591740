import type { HttpError } from "./api.js";
import { type Duration, notNegative, toMilliseconds } from "./duration.js";
import type { Handle } from "./handle.js";

/** Base class of this library's errors. */
export class SchedError extends Error {
  override get name(): string {
    return this.constructor.name;
  }
}

/** A handler throws this to fail its run without a retry. */
export class GiveUp extends SchedError {}

/**
 * A step has failed for good. Unless the handler catches this, the run fails. It has no `cause`,
 * because later attempts must see the same error. For a gather, `results` and `errors` are in the
 * order of the calls, and each call has `null` in one of them.
 */
export class StepFailed extends GiveUp {
  constructor(
    readonly step: string,
    readonly reason: unknown,
    readonly results: unknown[] = [],
    readonly errors: (string | null)[] = [],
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
 * limit on tries.
 */
export class Snooze extends SchedError {
  readonly delayMs: number;

  constructor(delay: Duration, reason = "") {
    super(reason);
    this.delayMs = toMilliseconds("delay", notNegative(delay));
  }
}

/**
 * A handler throws this to fail its try, and to start the next one after `delay`. The failure shows
 * `cause` as its reason.
 */
export class Retry extends SchedError {
  readonly delayMs: number;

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

/** The token is missing or cannot be read. */
export class CredentialsError extends SchedError {}

/** The server does not belong to the token's cluster, so the token was not sent to it. */
export class Untrusted extends SchedError {}

/** No node has responded in time. The cluster may still have carried out the call. */
export class Unreachable extends SchedError {}

/** The cluster has rejected a call. */
export class Refused extends SchedError {
  constructor(readonly httpError: HttpError) {
    super(httpError.detail);
  }
}

/**
 * `enqueueMany` has failed after the cluster accepted the first calls. `handles` has their handles.
 */
export class PartlyEnqueued extends SchedError {
  constructor(
    readonly handles: Handle<unknown>[],
    cause: Error,
  ) {
    const summary = `only the first ${handles.length} calls are known to be enqueued`;
    super(`${summary}: ${cause.message}`, { cause });
  }
}
