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

/**
 * The hooks of an application. Of those that surround something, the first one is the outermost.
 */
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
    return around(this.enqueue.map(loggingErrors), [calls, headers], () =>
      store(fitHeaders(headers)),
    );
  }
}

/**
 * Does `work` once, inside hooks. A hook can replace its error with another, but cannot make it
 * succeed.
 */
export async function around<Args extends unknown[], T>(
  [hook, ...others]: Hook<Args>[],
  args: Args,
  work: () => T,
): Promise<Awaited<T>> {
  if (!hook) return await work();
  let inner: Promise<Awaited<T>> | undefined;
  try {
    await hook(...args, () => (inner ??= around(others, args, work)));
  } finally {
    await inner?.catch(() => {});
  }
  if (!inner) throw new TypeError("a hook has returned without calling next()");
  return inner;
}

function loggingErrors(hook: EnqueueHook): EnqueueHook {
  return async (calls, headers, next) => {
    try {
      await hook(calls, headers, next);
    } catch (error) {
      if (error !== (await next().catch((own: unknown) => own)))
        console.error("sched: a hook around an enqueue has failed:", error);
    }
    await next();
  };
}

/**
 * Returns the headers as texts. Leaves out the largest ones if the cluster would refuse the call
 * because of them.
 */
function fitHeaders(headers: Headers): Headers | undefined {
  const given = Object.entries(headers).flatMap(([name, value]) =>
    value == null ? [] : [{ name, text: String(value).toWellFormed() }],
  );
  let fitting: Headers | undefined;
  let space = HEADER_BYTES_MAX;
  for (const { name, text } of given.sort((a, b) => a.text.length - b.text.length)) {
    if ((space -= Buffer.byteLength(name + text)) >= 0) (fitting ??= {})[name] = text;
    else
      console.error(
        "sched: the header %s is left out: the headers of a call have at most %d bytes",
        name,
        HEADER_BYTES_MAX,
      );
  }
  return fitting;
}
