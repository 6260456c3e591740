// Finds a timeout that a handler has put around a sleep, a wait or a gather.
//
// Such a step ends the attempt, and the next attempt starts the timer again. So the step always
// wins, however long it has taken. A worker can refuse only the promise of the step itself in a
// race. To see the timer behind a function that wraps the step, it would need an async hook, which
// slows every promise of the process. Tests can afford that.

import { AsyncLocalStorage, createHook } from "node:async_hooks";
import { GiveUp } from "./errors.js";
import { currentStep, Suspension } from "./steps.js";

/** The stack trace of a timer that settles a promise: its caller is a promise's executor. */
const PROMISE_FRAMES = /node:timers:.*\n.*\n\s*at new Promise |node:timers\/promises/;

/** Depth of a stack trace that reaches from an async hook to the caller of `setTimeout`. */
const FRAMES_MAX = 12;

/** Node.js has no public way to tell whether a timer has fired or was cleared. */
type Timer = NodeJS.Timeout & { _destroyed?: boolean };

/** The timers of the attempt in whose async context the code runs. */
const timersOfAttempt = new AsyncLocalStorage<Timer[]>();

/**
 * @internal Runs an attempt, and returns its result.
 *
 * @throws `GiveUp` if the attempt is suspended while a timer of its handler is pending.
 */
export async function refusePendingTimers<Result>(attempt: () => Promise<Result>): Promise<Result> {
  const timers: Timer[] = [];
  const hook = createHook({
    init(_id, type, _triggerId, resource) {
      const isOfHandler = type === "Timeout" && timersOfAttempt.getStore() === timers;
      if (isOfHandler && !currentStep() && isCalledForPromise()) {
        timers.push(resource as Timer);
      }
    },
  });

  hook.enable();
  try {
    return await timersOfAttempt.run(timers, attempt);
  } catch (error) {
    const pending = timers.filter((timer) => timer._destroyed === false);
    if (!(error instanceof Suspension) || pending.length === 0) {
      throw error;
    }

    for (const timer of pending) {
      clearTimeout(timer);
    }
    throw new GiveUp(
      `the job ${error.message} while a timer is pending, which the next attempt would start ` +
        "again; use the wait's timeout, or clear the timer before the step",
    );
  } finally {
    hook.disable();
  }
}

function isCalledForPromise(): boolean {
  const usualLimit = Error.stackTraceLimit;
  Error.stackTraceLimit = FRAMES_MAX;
  const stack = new Error().stack ?? "";
  Error.stackTraceLimit = usualLimit;

  return PROMISE_FRAMES.test(stack);
}
