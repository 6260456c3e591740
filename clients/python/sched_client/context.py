"""The API for code inside a job: the current attempt, progress reports, and exceptions
that control retries.
"""

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from ._internal.encoding import Duration, format_delay, format_duration, to_seconds
from ._internal.protocol import Assignment

#: Longest snooze, in seconds. The policy `snooze_max` is far lower by default.
SNOOZE_MAX = 366 * 86400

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
        self.results = results
        self.errors = errors
        self.reason = reason


class StepTimeout(GiveUp):
    """A wait without a default has reached its timeout."""


class _Delayed(Exception):
    def __init__(self, delay: Duration, reason: str = "") -> None:
        super().__init__(reason)

        # Validate the delay now. An invalid delay would make the node reject the
        # worker's whole request, which also carries the results of other jobs.
        seconds = to_seconds(format_delay(delay))
        self.delay = format_duration(min(seconds, SNOOZE_MAX))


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


class Context:
    """One attempt of a job."""

    def __init__(
        self,
        assignment: Assignment,
        job: str,
        worker: str,
        report_progress: Callable[[int, str], None],
    ) -> None:
        self.job = job
        self.run = assignment["run"]
        """``TASK:NUMBER``; the same for all attempts."""
        self.attempt = assignment["attempt"]
        self.attempt_number = assignment["attempt_number"]
        self.try_number = assignment["try_number"]
        self.worker = worker

        seconds = assignment["scheduled_at_ms"] / 1000
        self.scheduled_at = datetime.fromtimestamp(seconds, UTC)

        self.headers: Mapping[str, str] = assignment.get("headers", {})
        self.params: Mapping[str, str] = assignment.get("params", {})
        self.inputs: Mapping[str, Any] = assignment.get("inputs", {})
        self.last_result: Any = assignment.get("last_result")
        self.traceparent: str | None = assignment.get("traceparent")

        self._report_progress = report_progress

    def progress(self, percent: float, message: str = "") -> None:
        """Reports progress for
        ``schedcli get`` and the dashboard, and restarts the ``progress_timeout``.
        """
        if not 0 <= percent <= 100:
            raise ValueError(f"percent: {percent}; expected 0 to 100")

        self._report_progress(int(percent), message)
