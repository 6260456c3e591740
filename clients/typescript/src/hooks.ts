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

/**
 * Texts that travel with a call, from the hooks around its enqueue to `context.headers`. Names and
 * values have at most 4 KiB together. Beyond that, the largest values are left out and logged.
 */
export type Headers = Record<string, string>;

/**
 * A hook that surrounds something. It must call `next`, whose promise settles when that is done. It
 * can replace an error with another, but cannot swallow one. The hook that was added first is the
 * outermost.
 */
export type Hook<Args extends unknown[]> = (
  ...args: [...Args, next: () => Promise<unknown>]
) => unknown;

/** A hook around an enqueue. It gets the calls, and their common headers, which it may change. */
export type EnqueueHook = Hook<[calls: readonly HookCall[], headers: Headers]>;

/** A call as a hook around its enqueue sees it. */
interface HookCall {
  /** The job that is called. */
  job: {
    /** Name of the job, without that of its application. */
    name: string;

    /** Name of the job's task in the cluster, such as `shop.send`. */
    taskName: string;
  };

  /** The argument as the caller has passed it. */
  args: unknown;
}

/** A run that has failed for good. */
export interface Failure {
  /** Name of the job, without that of its application. */
  job: string;

  /** Id of the run, such as `42:7`. */
  run: string;

  /** The argument as JSON has carried it. */
  args: unknown;

  /**
   * Why the run has failed: for example `TypeError in charge (shop.js:42): no card`, or that it has
   * exceeded its time limit. Any release may reword it.
   */
  reason: string;

  /**
   * Type of the error that the handler has thrown, such as `TypeError`. It is `undefined` if the
   * run has failed in another way: by a crash, a time limit, or an uncaught error in a callback.
   */
  errorType: string | undefined;

  /** Whether the run has not failed, but was cancelled after it had begun. */
  isCancelled: boolean;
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
    // Wait for the work even if the hook has not. An error of the work is ignored only here: unless
    // the hook has thrown, the caller gets it through `innerResult` below.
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
      // The error may be the enqueue's own, which the hook has only passed on. `next` enqueues at
      // most once, so it is safe to call it again to find out.
      const enqueueError = await next().catch((cause: unknown) => cause);
      if (error !== enqueueError) {
        console.error("sched: a hook around an enqueue has failed:", error);
      }
    }

    // Enqueue even if the hook has not called `next`, and throw the enqueue's error if it has one.
    await next();
  };
}

/**
 * Returns the headers as texts. Leaves out the largest ones if the cluster would refuse the call
 * because of them. Returns `undefined` if no header remains.
 */
function fitHeaders(headers: Headers): Headers | undefined {
  const entries: { name: string; text: string }[] = [];
  for (const [name, value] of Object.entries(headers)) {
    if (value != null) {
      entries.push({ name, text: String(value).toWellFormed() });
    }
  }
  entries.sort((a, b) => a.text.length - b.text.length);

  // Keep headers, the shortest value first, until one exceeds the limit. That header stays in the
  // total, so all headers after it are left out as well.
  let keptHeaders: Headers | undefined;
  let totalBytes = 0;
  for (const { name, text } of entries) {
    totalBytes += Buffer.byteLength(name + text);
    if (totalBytes <= HEADER_BYTES_MAX) {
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
