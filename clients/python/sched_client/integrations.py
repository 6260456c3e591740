"""Hooks for Sentry and OpenTelemetry. The application installs and initializes their
SDKs as usual.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from ._internal.failures import cause_of
from .app import App, Failure
from .context import Context, Snooze
from .job import Call

#: The start of a failure's reason if the job has raised an exception.
_RAISED = re.compile(r"\w+( in \S+ \(.*\))?(: |$)")


def use_sentry(app: App) -> None:
    """Continues the caller's trace in each attempt, and sends an event for each
    exception that a job raises. A run that fails for good in any other way, such as a
    crash or a time limit, gets one event. Works with sentry-sdk 2 and 3.
    """
    import sentry_sdk

    sdk: Any = sentry_sdk

    @app.around_enqueue
    def pass_trace(_: object, headers: dict[str, str]) -> Iterator[None]:
        _add_headers(
            headers,
            {"sentry-trace": sdk.get_traceparent(), "baggage": sdk.get_baggage()},
        )
        yield

    @app.around_attempt
    def capture_exception(context: Context) -> Iterator[None]:
        name = f"{app.name}.{context.job}"
        with sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            scope.set_tags({"job": name, "run": context.run, "try": context.try_number})
            if sdk.VERSION.startswith("2."):
                span = sdk.start_transaction(
                    sdk.continue_trace(context.headers, op="queue.process", name=name)
                )
            else:
                sdk.continue_trace(context.headers)
                span = sdk.start_span(
                    name=name,
                    attributes={"sentry.op": "queue.process"},
                    parent_span=None,
                )
            with span:
                try:
                    yield
                except (Exception, SystemExit) as error:
                    if not isinstance(cause_of(error), Snooze):
                        sdk.capture_exception(cause_of(error))
                        raise

    @app.on_failure
    def capture_other_failure(failure: Failure) -> None:
        if not _RAISED.match(failure.reason):
            tags = {"job": f"{app.name}.{failure.job}", "run": failure.run}
            sdk.capture_message(f"{tags['job']}: {failure.reason}", "error", tags=tags)


def use_opentelemetry(app: App) -> None:
    """Records a span for each enqueue, and one for each attempt below it, by the
    semantic conventions for messaging.
    """
    from opentelemetry import context as contexts
    from opentelemetry import propagate, trace

    tracer = trace.get_tracer("sched_client")

    def start_span(operation: str, job: str, kind: trace.SpanKind) -> Any:
        names = {
            "messaging.system": "sched",
            "messaging.operation.name": operation,
            "messaging.destination.name": job,
        }
        return tracer.start_as_current_span(
            f"{operation} {job}", kind=kind, attributes=names
        )

    @app.around_enqueue
    def trace_enqueue(
        calls: Sequence[Call[Any]], headers: dict[str, str]
    ) -> Iterator[None]:
        jobs, own = {call.job.task_name for call in calls}, dict[str, str]()
        with start_span(
            "send", jobs.pop() if len(jobs) == 1 else app.name, trace.SpanKind.PRODUCER
        ):
            propagate.inject(own)
            _add_headers(headers, own)
            yield

    @app.around_attempt
    def trace_attempt(context: Context) -> Iterator[None]:
        # If the nodes export spans too, `traceparent` names theirs, which lies below
        # the caller's.
        token = contexts.attach(
            propagate.extract(
                {**context.headers, "traceparent": context.traceparent or ""}
            )
        )
        try:
            with start_span(
                "process", f"{app.name}.{context.job}", trace.SpanKind.CONSUMER
            ) as span:
                span.set_attribute("messaging.message.id", context.run)
                # A snooze must not mark the span as failed. The worker still gets the
                # snooze, because a hook cannot swallow an exception.
                with suppress(Snooze):
                    yield
        finally:
            contexts.detach(token)


def _add_headers(headers: dict[str, str], more: Mapping[str, str | None]) -> None:
    """Adds headers. Both SDKs write ``baggage``, which is a list."""
    for name, value in more.items():
        if value:
            headers[name] = (
                f"{headers[name]},{value}"
                if name == "baggage" and name in headers
                else value
            )
