// The parts of the driver that only some tests ask for. Each imports its packages late, because
// they slow down the start.

import { existsSync } from "node:fs";
import { useOpenTelemetry, useSentry } from "sched-client";

/** Returns further calls of the driver, by name. */
export async function install(app, settings, record, findJob) {
  const calls = {};
  const enqueueIn = async (span, { job, args }) => [
    (await findJob(job).enqueue(args)).id,
    span.spanContext().traceId,
  ];

  if (settings.hooks) addHooks(app, record, () => existsSync(`${settings.folder}/faulty`));

  if (settings.sentry) {
    const Sentry = await import("@sentry/node");
    Sentry.init({ dsn: settings.sentry, tracesSampleRate: 1 });
    useSentry(app, Sentry);
    calls.request = (request) =>
      Sentry.startNewTrace(() =>
        Sentry.startSpan({ name: "request" }, (span) => enqueueIn(span, request)),
      );
  }

  if (settings.opentelemetry) {
    const [api, { NodeTracerProvider }] = [
      await import("@opentelemetry/api"),
      await import("@opentelemetry/sdk-trace-node"),
    ];
    const onEnd = (span) => {
      const [{ traceId: trace, spanId: id }, parent] = [
        span.spanContext(),
        span.parentSpanContext?.spanId,
      ];
      record(
        "span",
        JSON.stringify({
          trace,
          id,
          parent,
          name: span.name,
          is_error: span.status.code === api.SpanStatusCode.ERROR,
        }),
      );
    };
    new NodeTracerProvider({ spanProcessors: [{ onStart() {}, onEnd }] }).register();
    useOpenTelemetry(app, api);

    const tracer = api.trace.getTracer("web");
    calls.request = (request) =>
      tracer.startActiveSpan("request", (span) =>
        enqueueIn(span, request).finally(() => span.end()),
      );
  }

  if (settings.database) {
    const pool = new (await import("pg")).Pool({ allowExitOnIdle: true });
    const outbox = app.outbox(pool);

    let client;
    calls.sql = async ({ text }) => void (await (client ??= await pool.connect()).query(text));
    calls.migrate = () => calls.sql({ text: outbox.schema });
    calls.add = ({ job, args, options: { group_key: groupKey, ...options } }) =>
      outbox.add(client ?? pool, findJob(job).prepare(args, { ...options, groupKey }));
    calls.add_answer = ({ job, name, value, key }) =>
      outbox.answer(client ?? pool, findJob(job), name, value, { key });
    calls.flush = () => outbox.flush();
  }

  return calls;
}

function addHooks(app, record, isFaulty) {
  app.aroundEnqueue(async (calls, headers, next) => {
    headers.tenant = "ann";
    if (isFaulty()) {
      headers.large = "x".repeat(5000);
      throw new Error("a faulty hook");
    }
    await next();
    record("enqueued", calls[0].job.name);
  });

  app.aroundAttempt(async ({ job, headers }, next) => {
    if (isFaulty()) throw new Error("a faulty hook");
    record("enter", `${job} ${headers.tenant}`);
    try {
      await next();
      record("leave", job);
    } catch (error) {
      record("raised", error.message);
    }
  });

  app.aroundProcess(async (next) => {
    record("process", "start");
    await next();
    record("process", "end");
  });

  app.onFailure(({ job, run, args, reason }) =>
    record("failure", `${job} ${run} ${args.tag}: ${reason}`),
  );
}
