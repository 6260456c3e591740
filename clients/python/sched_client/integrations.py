"""Hooks for Sentry and OpenTelemetry.

The application installs and initializes their SDKs as usual.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from ._internal.failures import cause_of
from .app import App, Failure
from .context import Context, Snooze
from .job import Call

__all__ = ["use_opentelemetry", "use_sentry"]


def use_sentry(app: App) -> None:
    """Continues the caller's trace in each attempt, and reports failures to Sentry.

    Each exception that a job raises gets an event. A run that fails for good in any
    other way, such as a crash or a time limit, gets one event.

    Args:
        app: The app that gets the hooks.

    Raises:
        ImportError: sentry-sdk, in version 2 or 3, is not installed.
    """
    import sentry_sdk

    sdk: Any = sentry_sdk

    @app.around_enqueue
    def pass_trace(_: object, headers: dict[str, str]) -> Iterator[None]:
        trace = {"sentry-trace": sdk.get_traceparent(), "baggage": sdk.get_baggage()}
        _add_headers(headers, trace)
        yield

    @app.around_attempt
    def capture_exception(context: Context) -> Iterator[None]:
        name = f"{app.name}.{context.job}"
        with sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            scope.set_tags({"job": name, "run": context.run, "try": context.try_number})

            with _start_sentry_span(sdk, name, context.headers):
                try:
                    yield
                except (Exception, SystemExit) as error:
                    # A snooze is no failure, so it gets no event and must not reach the
                    # span. `hooks.around` still passes it on to the worker.
                    cause = cause_of(error)
                    if not isinstance(cause, Snooze):
                        sdk.capture_exception(cause)
                        raise

    @app.on_failure
    def capture_other_failure(failure: Failure) -> None:
        # An exception has got its event in the attempt already.
        if failure.error_type is None:
            tags = {"job": f"{app.name}.{failure.job}", "run": failure.run}
            sdk.capture_message(f"{tags['job']}: {failure.reason}", "error", tags=tags)


def _start_sentry_span(sdk: Any, name: str, headers: Mapping[str, str]) -> Any:
    """Starts the span of an attempt, in the trace that the call's headers name."""
    if sdk.VERSION.startswith("2."):
        transaction = sdk.continue_trace(headers, op="queue.process", name=name)
        return sdk.start_transaction(transaction)

    sdk.continue_trace(headers)
    attributes = {"sentry.op": "queue.process"}
    return sdk.start_span(name=name, attributes=attributes, parent_span=None)


def use_opentelemetry(app: App) -> None:
    """Records a span for each enqueue, and one for each attempt below it.

    The spans follow the semantic conventions for messaging.

    Args:
        app: The app that gets the hooks.

    Raises:
        ImportError: opentelemetry-api is not installed.
    """
    from opentelemetry import context as contexts
    from opentelemetry import propagate, trace

    tracer = trace.get_tracer("sched_client")

    def start_span(operation: str, job: str, kind: trace.SpanKind) -> Any:
        attributes = {
            "messaging.system": "sched",
            "messaging.operation.name": operation,
            "messaging.destination.name": job,
        }
        return tracer.start_as_current_span(
            f"{operation} {job}", kind=kind, attributes=attributes
        )

    @app.around_enqueue
    def trace_enqueue(
        calls: Sequence[Call[Any]], headers: dict[str, str]
    ) -> Iterator[None]:
        jobs = {call.job.task_name for call in calls}
        destination = jobs.pop() if len(jobs) == 1 else app.name

        with start_span("send", destination, trace.SpanKind.PRODUCER):
            trace_headers: dict[str, str] = {}
            propagate.inject(trace_headers)
            _add_headers(headers, trace_headers)
            yield

    @app.around_attempt
    def trace_attempt(context: Context) -> Iterator[None]:
        # Take the parent span from `context.traceparent`, and not from the caller's
        # header. If the nodes export spans, it names their span for the run, which is
        # in the caller's trace. Otherwise it names the caller's span.
        headers = {**context.headers, "traceparent": context.traceparent or ""}
        token = contexts.attach(propagate.extract(headers))

        job = f"{app.name}.{context.job}"
        try:
            with start_span("process", job, trace.SpanKind.CONSUMER) as span:
                span.set_attribute("messaging.message.id", context.run)
                # An exception that leaves the span marks it as failed, but a snooze is
                # no failure. This hides the snooze only from the span: `hooks.around`
                # raises the job's exception again, even if a hook has caught it.
                with suppress(Snooze):
                    yield
        finally:
            contexts.detach(token)


def _add_headers(headers: dict[str, str], more: Mapping[str, str | None]) -> None:
    """Sets the headers that have a value.

    Sentry and OpenTelemetry both write ``baggage``. That header is a list, so a second
    value is appended to the first.
    """
    for name, value in more.items():
        if not value:
            continue

        if name == "baggage" and name in headers:
            headers[name] = f"{headers[name]},{value}"
        else:
            headers[name] = value
