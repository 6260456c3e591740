// Hooks for Sentry and OpenTelemetry. The application passes its own copy of each SDK, so this
// package depends on neither.

import type { App } from "./app.js";
import type { Context } from "./context.js";
import { Retry, Snooze } from "./errors.js";
import type { Headers } from "./hooks.js";

/** The parts of an SDK that a hook uses. Their types would make the SDK a dependency. */
type Sdk<Parts extends string> = Record<Parts, any>;

type Sentry = Sdk<
  | "getTraceData"
  | "withIsolationScope"
  | "continueTrace"
  | "startSpan"
  | "captureException"
  | "captureMessage"
>;
type SentryScope = Sdk<"setTags" | "setFingerprint" | "addEventProcessor">;
type OpenTelemetry = Sdk<
  "trace" | "context" | "propagation" | "ROOT_CONTEXT" | "SpanKind" | "SpanStatusCode"
>;
type Span = Sdk<"setStatus" | "end">;

/**
 * Continues the caller's trace in each attempt, and sends an event for each error that a handler
 * throws. A run that fails for good in any other way, such as a crash or a time limit, gets one
 * event.
 *
 * @param app - The application that gets the hooks, among them one for `onFailure`.
 * @param sentry - The module `@sentry/node`.
 */
export function useSentry(app: App, sentry: Sentry): void {
  app.aroundEnqueue((_, headers, next) => {
    addHeaders(headers, sentry.getTraceData());
    return next();
  });

  app.aroundAttempt((context, next) =>
    inSentrySpan(sentry, `${app.name}.${context.job}`, context, next),
  );

  // A failure with an `errorType` was thrown by the handler, so the hook above has sent its event.
  // All other failures get their event here. That includes an uncaught error in a callback, because
  // @sentry/node 11 captures only the first such error of a process.
  app.onFailure(({ job, run, reason, errorType }) => {
    if (errorType === undefined) {
      const tags = { job: `${app.name}.${job}`, run };
      sentry.captureMessage(`${tags.job}: ${reason}`, { level: "error", tags });
    }
  });
}

/** Runs an attempt in its own scope and in a span of the caller's trace, and captures its error. */
function inSentrySpan(
  sentry: Sentry,
  taskName: string,
  context: Context,
  attempt: () => Promise<unknown>,
): unknown {
  // A snooze or a stop is no failure, so it stays out of Sentry. The worker still gets the error,
  // because a hook cannot swallow one.
  const captureError = (error: unknown) => {
    if (error instanceof Snooze || context.signal.aborted) {
      return;
    }
    sentry.captureException(Retry.causeOf(error));
    throw error;
  };

  return sentry.withIsolationScope((scope: SentryScope) => {
    avoidDeduplication(scope, context.assignment.attempt);
    scope.setTags({ job: taskName, run: context.run, try: context.tryNumber });

    const { "sentry-trace": sentryTrace, baggage } = context.headers;
    const spanOptions = { name: taskName, op: "queue.process" };
    const runInSpan = () => sentry.startSpan(spanOptions, () => attempt().catch(captureError));
    return sentry.continueTrace({ sentryTrace, baggage }, runInSpan);
  });
}

/**
 * Makes the events of an attempt differ from all others, because @sentry/node 11 drops an event
 * that equals the previous one, however old. A scope's processors run after that comparison, so the
 * mark does not reach the server, where it would split the issue.
 */
function avoidDeduplication(scope: SentryScope, mark: string): void {
  scope.setFingerprint([mark]);
  scope.addEventProcessor((event: { fingerprint?: string[] }) => {
    const otherParts = event.fingerprint?.filter((part) => part !== mark);
    return { ...event, fingerprint: otherParts?.length ? otherParts : undefined };
  });
}

/**
 * Records a span for each enqueue, and one for each attempt below it.
 *
 * @param app - The application that gets the hooks.
 * @param api - The module `@opentelemetry/api`.
 */
export function useOpenTelemetry(app: App, api: OpenTelemetry): void {
  const spans = new SpanRecorder(api);

  app.aroundEnqueue((calls, headers, next) => {
    // The span is named after the job, or after the application if the calls have several jobs.
    const taskNames = new Set(calls.map(({ job }) => job.taskName));
    const [firstName = app.name] = taskNames;
    const destination = taskNames.size > 1 ? app.name : firstName;

    return spans.record("send", destination, api.context.active(), () => {
      const traceHeaders = {};
      api.propagation.inject(api.context.active(), traceHeaders);
      addHeaders(headers, traceHeaders);
      return next();
    });
  });

  app.aroundAttempt(({ job, run, headers, assignment }, next) => {
    // If the nodes export spans too, `traceparent` names their span, which lies below the caller's.
    const traceHeaders = { ...headers, traceparent: assignment.traceparent };
    const parent = api.propagation.extract(api.ROOT_CONTEXT, traceHeaders);

    return spans.record("process", `${app.name}.${job}`, parent, () => {
      api.trace.getActiveSpan()?.setAttribute("messaging.message.id", run);
      return next();
    });
  });
}

/** Records the spans of this library with OpenTelemetry. */
class SpanRecorder {
  readonly #api: OpenTelemetry;
  readonly #tracer: Sdk<"startActiveSpan">;

  constructor(api: OpenTelemetry) {
    this.#api = api;
    this.#tracer = api.trace.getTracer("sched-client");
  }

  /** Does `work` in a new span below `parent`. Any error but a snooze marks the span as failed. */
  record(
    operation: "send" | "process",
    destination: string,
    parent: unknown,
    work: () => Promise<unknown>,
  ): unknown {
    const { SpanKind, SpanStatusCode } = this.#api;
    const name = `${operation} ${destination}`;
    const options = {
      kind: operation === "send" ? SpanKind.PRODUCER : SpanKind.CONSUMER,
      attributes: {
        "messaging.system": "sched",
        "messaging.operation.name": operation,
        "messaging.destination.name": destination,
      },
    };

    return this.#tracer.startActiveSpan(name, options, parent, async (span: Span) => {
      // The caller still gets the error, because a hook cannot swallow one.
      await work().catch((error) => {
        if (!(error instanceof Snooze)) {
          span.setStatus({ code: SpanStatusCode.ERROR }).recordException(error);
        }
      });
      span.end();
    });
  }
}

/** Adds headers. Both SDKs write `baggage`, which is a list. */
function addHeaders(headers: Headers, newHeaders: Partial<Headers>): void {
  for (const [name, value] of Object.entries(newHeaders)) {
    if (!value) {
      continue;
    }

    const extendsList = name === "baggage" && headers[name];
    headers[name] = extendsList ? `${headers[name]},${value}` : value;
  }
}
