"""The API for code inside a job: the current attempt, progress reports, and exceptions
that control retries.
"""

import traceback
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any

from ._internal.encoding import Duration, format_delay, format_duration, to_seconds

#: Longest snooze, in seconds. The policy `snooze_max` is far lower by default.
SNOOZE_MAX = 366 * 86400
#: Maximum size of a reason or message, in bytes. The whole traceback is still available
#: in the attempt's output.
TEXT_BYTES_MAX = 1000

ErrorClasses = type[Exception] | tuple[type[Exception], ...]


class GiveUp(Exception):
    """Raise this in a job to fail it without any retry."""


class StepFailed(GiveUp):
    """A step has failed for good. For a gather,
    ``results`` and ``errors`` follow the order of its calls, with ``None`` in the gaps.
    """

    def __init__(
        self,
        message: str,
        results: Sequence[Any] = (),
        errors: Sequence[str | None] = (),
        *,
        reason: str = "StepFailed",
    ) -> None:
        super().__init__(message)
        self.results, self.errors, self._reason = results, errors, reason


class StepTimeout(GiveUp):
    """A wait without a default has reached its timeout."""


class _Delayed(Exception):
    def __init__(self, delay: Duration, reason: str = "") -> None:
        super().__init__(reason)
        # Validate the delay now. An invalid delay would make the node reject the
        # worker's whole request, which also carries the results of other jobs.
        self.delay = format_duration(min(to_seconds(format_delay(delay)), SNOOZE_MAX))


class Snooze(_Delayed):
    """Raise this in a job to run it again after ``delay``. The current attempt does not
    count as a try.
    """


class Retry(_Delayed):
    """Raise this in a job to fail the try, and to start the next one after
    ``delay``. With ``from error``, that error is the reason.
    """


class Stopped(KeyboardInterrupt):
    """Raised inside a synchronous job when the job must stop. An
    ``async`` job gets ``asyncio.CancelledError`` instead.

    This class derives from ``KeyboardInterrupt`` because libraries clean up when they
    see that exception. For example, psycopg 3 cancels its query on the server.
    """


def unwrap_decision(error: BaseException) -> BaseException:
    """Unwraps an exception group that contains only :class:`Snooze`, :class:`Retry` and
    :class:`GiveUp`. Returns others unchanged.
    """
    while (
        isinstance(error, BaseExceptionGroup)
        and error.split((_Delayed, GiveUp))[1] is None
    ):
        error = (error.subgroup(GiveUp) or error).exceptions[0]
    return error


def cause_of(error: BaseException) -> BaseException:
    """Returns the error that explains a failed try."""
    error = unwrap_decision(error)
    return (error.__cause__ or error) if isinstance(error, Retry) else error


def describe_error(error: BaseException, place: str = "") -> str:
    """Returns the error's class and message. Unlike
    ``str(error)``, this works even if the exception's ``__str__`` raises.
    """
    # The cluster groups failures by class and place, so a failed step gives the class
    # of its own error.
    name = (
        error._reason.partition(": ")[0].partition(" in ")[0]
        if isinstance(error, StepFailed)
        else type(error).__name__
    )
    return shorten(
        f"{name}{place}: {traceback.TracebackException(type(error), error, None)}".removesuffix(
            ": "
        )
    )


def shorten(text: object) -> str:
    return (
        str(text)
        .encode(errors="backslashreplace")[:TEXT_BYTES_MAX]
        .decode(errors="ignore")
    )


class Context:
    """One attempt of a job."""

    # The attempt's `Replay`, once the job's function has started.
    _replay: Any = None
    _retry_on: ErrorClasses | None = None

    def __init__(
        self, start: Mapping[str, Any], worker: str, report: Callable[[int, str], None]
    ) -> None:
        self.job: str = start.get("job", "")
        self.headers: Mapping[str, str] = start.get("headers", {})
        """Values from the hooks around the call's enqueue."""
        self.run: str = start["run"]
        """``TASK:NUMBER``; the same for all attempts."""
        self.attempt: str = start["attempt"]
        self.attempt_number: int = start["attempt_number"]
        """Number of this attempt, from 1. Unlike ``try_number``, it also grows after a snooze or a lost worker."""
        self.try_number: int = start["try_number"]
        self.scheduled_at = datetime.fromtimestamp(start["scheduled_at_ms"] / 1000, UTC)
        self.params: Mapping[str, str] = start.get("params", {})
        self.inputs: Mapping[str, Any] = start.get("inputs", {})
        """Results of the upstream tasks, by name."""
        self.last_result: Any = start.get("last_result")
        self.traceparent: str | None = start.get("traceparent")
        self.worker = worker
        self._report = report
        self._last_output = ""
        # If the attempt fails, the next one gets this as its `last_result`.
        self._result_of_failure: Any = None

    def progress(self, percent: float, message: str = "") -> None:
        """Reports progress for
        ``schedcli get`` and the dashboard, and restarts the ``progress_timeout``.
        """
        if not 0 <= percent <= 100:
            raise ValueError(f"percent: {percent}; expected 0 to 100")
        self._report(int(percent), message)

    def _may_retry(self, error: BaseException) -> bool:
        """Whether the job or step that has raised this error may get another try."""
        error = unwrap_decision(error)
        if isinstance(error, (GiveUp, Retry)) or self._retry_on is None:
            return not isinstance(error, GiveUp)
        return (
            error.split(self._retry_on)[1] is None
            if isinstance(error, BaseExceptionGroup)
            else isinstance(error, self._retry_on)
        )


CURRENT = ContextVar[Context | None]("sched_client.current", default=None)


def current() -> Context:
    """Returns the context of the current attempt. If the job was called directly,
    without a worker, the context's ``run`` is ``0:0`` and progress reports are
    discarded.
    """
    return CURRENT.get() or local_context("0:0")


def local_context(run: str, try_number: int = 1, **fields: Any) -> Context:
    """Returns the context of a job that runs without a cluster."""
    now_ms = 1000 * datetime.now(UTC).timestamp()
    start = {
        "run": run,
        "attempt": run,
        "attempt_number": try_number,
        "try_number": try_number,
        "scheduled_at_ms": now_ms,
    }
    return Context(start | fields, "", lambda *_: None)
