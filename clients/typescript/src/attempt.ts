// Tells code that has no context, such as an error's constructor, in which attempt it runs.

import { AsyncLocalStorage } from "node:async_hooks";

/** The part of an attempt's context that such code uses. */
export interface CurrentAttempt {
  /** The first snooze that the job's code has created. */
  snooze: Error | undefined;
}

export const currentAttempt = new AsyncLocalStorage<CurrentAttempt>();
