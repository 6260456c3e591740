// Hooks for Sentry and OpenTelemetry. The application passes its own copy of each SDK, so this
// package depends on neither.

import type { App } from "./app.js";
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

/**
 * The start of a failure's reason if the handler has thrown. An uncaught error in a callback does
 * not match, because @sentry/node 11 captures only the first such error of a process.
 */
const THROWN = /^(thrown )?[\w$]+( in .+ \(.*\))?: /;

/**
 * Continues the caller's trace in each attempt, and sends an event for each error that a handler
 * throws. A run that fails for good in any other way, such as a crash or a time limit, gets one
 * event. `sentry` is the module `@sentry/node`.
 */
export function useSentry(app: App, sentry: Sentry): void {
  app.aroundEnqueue((_, headers, next) => {
    addHeaders(headers, sentry.getTraceData());
    return next();
  });
  app.aroundAttempt((context, next) => {
    const name = `${app.name}.${context.job}`;
    const capture = (error: unknown) => {
      if (error instanceof Snooze || context.signal.aborted) return;
      sentry.captureException(Retry.causeOf(error));
      throw error;
    };
    return sentry.withIsolationScope((scope: SentryScope) => {
      avoidDeduplication(scope, context.assignment.attempt);
      scope.setTags({ job: name, run: context.run, try: context.tryNumber });
      const trace = {
        sentryTrace: context.headers["sentry-trace"],
        baggage: context.headers.baggage,
      };
      return sentry.continueTrace(trace, () =>
        sentry.startSpan({ name, op: "queue.process" }, () => next().catch(capture)),
      );
    });
  });
  app.onFailure(({ job, run, reason }) => {
    const tags = { job: `${app.name}.${job}`, run };
    if (!THROWN.test(reason))
      sentry.captureMessage(`${tags.job}: ${reason}`, { level: "error", tags });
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
    const own = event.fingerprint?.filter((part) => part !== mark);
    return { ...event, fingerprint: own?.length ? own : undefined };
  });
}

/**
 * Records a span for each enqueue, and one for each attempt below it. `api` is the module
 * `@opentelemetry/api`.
 */
export function useOpenTelemetry(app: App, api: OpenTelemetry): void {
  const tracer = api.trace.getTracer("sched-client");
  function inSpan(
    operation: "send" | "process",
    job: string,
    parent: unknown,
    work: () => Promise<unknown>,
  ): unknown {
    const attributes = {
      "messaging.system": "sched",
      "messaging.operation.name": operation,
      "messaging.destination.name": job,
    };
    const options = {
      kind: operation === "send" ? api.SpanKind.PRODUCER : api.SpanKind.CONSUMER,
      attributes,
    };
    return tracer.startActiveSpan(
      `${operation} ${job}`,
      options,
      parent,
      async (span: Sdk<"setStatus" | "end">) => {
        // The caller still gets the error, because a hook cannot swallow one.
        await work().catch(
          (error) =>
            error instanceof Snooze ||
            span.setStatus({ code: api.SpanStatusCode.ERROR }).recordException(error),
        );
        span.end();
      },
    );
  }
  app.aroundEnqueue((calls, headers, next) => {
    const [job = app.name, other] = new Set(calls.map(({ job }) => job.taskName));
    return inSpan("send", other ? app.name : job, api.context.active(), () => {
      const own = {};
      api.propagation.inject(api.context.active(), own);
      addHeaders(headers, own);
      return next();
    });
  });
  app.aroundAttempt(({ job, run, headers, assignment: { traceparent } }, next) =>
    // If the nodes export spans too, `traceparent` names theirs, which lies below the caller's.
    inSpan(
      "process",
      `${app.name}.${job}`,
      api.propagation.extract(api.ROOT_CONTEXT, { ...headers, traceparent }),
      () => {
        api.trace.getActiveSpan()?.setAttribute("messaging.message.id", run);
        return next();
      },
    ),
  );
}

/** Adds headers. Both SDKs write `baggage`, which is a list. */
function addHeaders(headers: Headers, more: Partial<Headers>): void {
  for (const [name, value] of Object.entries(more)) {
    if (value)
      headers[name] = name === "baggage" && headers[name] ? `${headers[name]},${value}` : value;
  }
}
