// Calls the hooks of an application. A hook that surrounds something gets a function `next`, like
// the middleware of a web server.

import type { Context } from "./context.js";

/**
 * The job that the cluster calls after the last failure of any other job in the same application.
 */
export const FAILURE_JOB = "on_failure";

/** Maximum size of the names and values of a call's headers. */
const HEADER_BYTES_MAX = 4096;

/** Headers that describe the request which made a call. A schedule does not keep them. */
export const TRACE_HEADERS = ["traceparent", "tracestate", "baggage", "sentry-trace"];

export type Headers = Record<string, string>;

/**
 * A hook that surrounds something. It must call `next`, whose promise settles when that is done.
 */
export type Hook<Args extends unknown[]> = (
  ...args: [...Args, next: () => Promise<unknown>]
) => unknown;

export type EnqueueHook = Hook<
  [calls: readonly { job: { name: string; taskName: string }; args: unknown }[], headers: Headers]
>;

/** A run that has failed for good. */
export interface Failure {
  job: string;
  run: string;

  /** The argument as JSON has carried it. */
  args: unknown;

  /**
   * For example `TypeError in charge (shop.js:42): no card`, or that the run has exceeded its time
   * limit.
   */
  reason: string;
}

/** The hooks of an application. In a list of surrounding hooks, the first is the outermost. */
export class Hooks {
  readonly enqueue: EnqueueHook[] = [];
  readonly attempt: Hook<[context: Context]>[] = [];
  readonly process: Hook<[]>[] = [];
  readonly failure: ((failure: Failure, context: Context) => unknown)[] = [];

  /** Runs the hooks of an enqueue around `store`, which gets the headers if there are any. */
  send<T>(
    calls: Parameters<EnqueueHook>[0],
    store: (headers: Headers | undefined) => Promise<T>,
  ): Promise<T> {
    const headers: Headers = {};
    const hooks = this.enqueue.map(loggingErrors);
    return around(hooks, [calls, headers], () => store(fitHeaders(headers)));
  }
}

/**
 * Does `work` once, inside hooks. A hook can replace its error with another, but cannot make it
 * succeed.
 */
export async function around<Args extends unknown[], T>(
  hooks: Hook<Args>[],
  args: Args,
  work: () => T,
): Promise<Awaited<T>> {
  const [outerHook, ...innerHooks] = hooks;
  if (!outerHook) {
    return await work();
  }

  // If the hook calls `next` again, it gets the same promise.
  let innerResult: Promise<Awaited<T>> | undefined;
  const next = () => {
    innerResult ??= around(innerHooks, args, work);
    return innerResult;
  };

  try {
    await outerHook(...args, next);
  } finally {
    // Wait for the work even if the hook has not.
    await innerResult?.catch(() => {});
  }

  if (!innerResult) {
    throw new TypeError("a hook has returned without calling next()");
  }
  return innerResult;
}

/** Wraps a hook, so that an error of the hook itself is logged and the enqueue still happens. */
function loggingErrors(hook: EnqueueHook): EnqueueHook {
  return async (calls, headers, next) => {
    try {
      await hook(calls, headers, next);
    } catch (error) {
      const enqueueError = await next().catch((cause: unknown) => cause);
      if (error !== enqueueError) {
        console.error("sched: a hook around an enqueue has failed:", error);
      }
    }

    await next();
  };
}

/**
 * Returns the headers as texts. Leaves out the largest ones if the cluster would refuse the call
 * because of them.
 */
function fitHeaders(headers: Headers): Headers | undefined {
  const entries: { name: string; text: string }[] = [];
  for (const [name, value] of Object.entries(headers)) {
    if (value != null) {
      entries.push({ name, text: String(value).toWellFormed() });
    }
  }
  entries.sort((a, b) => a.text.length - b.text.length);

  let keptHeaders: Headers | undefined;
  let bytes = 0;
  for (const { name, text } of entries) {
    bytes += Buffer.byteLength(name + text);
    if (bytes <= HEADER_BYTES_MAX) {
      keptHeaders ??= {};
      keptHeaders[name] = text;
    } else {
      console.error(
        "sched: the header %s is left out: the headers of a call have at most %d bytes",
        name,
        HEADER_BYTES_MAX,
      );
    }
  }

  return keptHeaders;
}
