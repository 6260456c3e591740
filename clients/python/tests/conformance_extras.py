"""The parts of the driver that only some tests ask for. Each imports its packages late,
because they slow down the start.
"""

import functools
import json
import sys
from pathlib import Path

from sched_client import integrations
from sched_client.outbox import Outbox


def install(app, settings, record):
    """Returns further calls of the driver, by name."""
    if settings.get("has_older_packages"):
        sys.path.insert(0, f"{sys.prefix}/lts")

    parts = {
        "hooks": add_hooks,
        "sentry": add_sentry,
        "opentelemetry": add_opentelemetry,
        "database": add_outbox,
    }
    calls = {}
    for part, add in parts.items():
        if settings.get(part):
            calls.update(add(app, settings, record))
    return calls


def prepare(app, request):
    job = app.jobs[request["job"]].options(**request.get("options", {}))
    return job.prepare(**request["args"])


def add_hooks(app, settings, record):
    is_faulty = Path(settings["folder"], "faulty").exists

    @app.around_enqueue
    def pass_tenant(calls, headers):
        headers["tenant"] = "ann"
        if is_faulty():
            headers["large"] = "x" * 5000
            raise RuntimeError("a faulty hook")
        yield
        record("enqueued", calls[0].job.name)

    @app.around_attempt
    def record_attempt(context):
        if is_faulty():
            raise RuntimeError("a faulty hook")
        record("enter", f"{context.job} {context.headers.get('tenant')}")
        try:
            yield
            record("leave", context.job)
        except Exception as error:
            record("raised", error)

    @app.around_process
    def record_process():
        record("process", "start")
        yield
        record("process", "end")

    @app.on_failure
    async def record_failure(failure):
        record(
            "failure",
            f"{failure.job} {failure.run} {failure.args['tag']}: {failure.reason}",
        )

    return {}


def add_sentry(app, settings, record):
    import sentry_sdk

    assert sentry_sdk.VERSION[0] == ("2" if settings.get("has_older_packages") else "3")
    sentry_sdk.init(
        dsn=settings["sentry"],
        traces_sample_rate=1,
        auto_enabling_integrations=False,
        http_proxy="",
    )
    integrations.use_sentry(app)

    def in_request(request):
        sentry_sdk.continue_trace({})
        start = getattr(sentry_sdk, "start_transaction", sentry_sdk.start_span)
        with start(name="request") as span:
            return prepare(app, request).enqueue().id, span.trace_id

    return {"request": in_request}


def add_opentelemetry(app, settings, record):
    from opentelemetry import trace
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

    class Recorder(SpanProcessor):
        def on_end(self, span):
            fields = {
                "trace": f"{span.context.trace_id:032x}",
                "id": f"{span.context.span_id:016x}",
                "name": span.name,
                "parent": span.parent and f"{span.parent.span_id:016x}",
                "is_error": not span.status.is_ok,
            }
            record("span", json.dumps(fields))

    provider = TracerProvider()
    trace.set_tracer_provider(provider)
    provider.add_span_processor(Recorder())
    integrations.use_opentelemetry(app)

    def in_request(request):
        with trace.get_tracer("web").start_as_current_span("request") as span:
            return prepare(app, request).enqueue().id, f"{span.context.trace_id:032x}"

    return {"request": in_request}


def add_outbox(app, settings, record):
    import sqlalchemy

    engine = sqlalchemy.create_engine(
        f"sqlite:///{settings['folder']}/sqlite"
        if settings["database"] == "sqlite"
        else "postgresql://"
    )
    metadata = sqlalchemy.MetaData()
    outbox = Outbox(app, engine, metadata)

    connection = functools.cache(
        engine.execution_options(isolation_level="AUTOCOMMIT").connect
    )
    return {
        "migrate": lambda _: metadata.create_all(engine),
        "sql": lambda request: connection().exec_driver_sql(request["text"]).close(),
        "add": lambda request: outbox.add(connection(), prepare(app, request)),
        "add_answer": lambda request: outbox.answer(
            connection(),
            app.jobs[request["job"]],
            request["name"],
            request["value"],
            key=request["key"],
        ),
        "flush": lambda _: outbox.flush(),
    }
