"""The API for code inside a job: its attempt, and exceptions that control retries."""

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import Any

from ._internal.encoding import Duration, format_delay, format_duration, to_seconds
from ._internal.protocol import Assignment

__all__ = [
    "Context",
    "ErrorClasses",
    "GiveUp",
    "Retry",
    "Snooze",
    "StepFailed",
    "StepTimeout",
    "Stopped",
]

#: Longest snooze, in seconds. The policy `snooze_max` is far lower by default.
SNOOZE_MAX = 366 * 86400

#: The header with which a schedule gives its call the time of the occurrence, in
#: milliseconds since 1970.
OCCURRENCE_HEADER = "sched-occurrence"

#: The snoozes that the running attempt has created, in case a framework swallows one.
SNOOZES = ContextVar[list["Snooze"] | None]("sched_client.snoozes", default=None)

ErrorClasses = type[Exception] | tuple[type[Exception], ...]
"""A class of exceptions or a tuple of them, as ``except`` takes it."""


class GiveUp(Exception):
    """Raise this in a job to fail it without any retry.

    Its message becomes part of the failure's reason.
    """


class StepFailed(GiveUp):
    """A step has failed for good.

    A job may catch this, for example to undo earlier steps. Otherwise the job fails
    without any retry.
    """

    def __init__(
        self,
        message: str,
        results: Sequence[Any] = (),
        errors: Sequence[str | None] = (),
        *,
        error_type: str = "",
    ) -> None:
        """Creates the exception.

        Args:
            message: Name of the step, and its error.
            results: Results of a gather's calls.
            errors: Errors of a gather's calls.
            error_type: Name of the class of the step's error.
        """
        super().__init__(message)
        self.results = results
        """For a gather, each call's result in order; ``None`` for a failed call."""
        self.errors = errors
        """For a gather, each call's error in order; ``None`` for a finished call."""
        self.error_type = error_type
        """Name of the class of the step's error, such as ``"KeyError"``.

        For a gather, it is that of the first failed call. It is empty if that call has
        raised nothing, as after a time limit.
        """


class StepTimeout(GiveUp):
    """A wait without a default has reached its timeout.

    Unless the job catches this, it fails without any retry.
    """


class _Delayed(Exception):
    def __init__(self, delay: Duration, reason: str = "") -> None:
        """Creates the exception.

        Args:
            delay: Time until the job starts again, such as ``"30s"``, a ``timedelta``
                or seconds. A negative number counts as 0, and the maximum is 366 days.
            reason: Explanation for people.

        Raises:
            TypeError: The delay is not a text, a ``timedelta`` or a number.
            ValueError: The delay is a text, but no duration.
        """
        super().__init__(reason)

        # Validate the delay now. An invalid delay would make the node reject the
        # worker's whole request, which also carries the results of other jobs.
        seconds = to_seconds(format_delay(delay))
        self.delay = format_duration(min(seconds, SNOOZE_MAX))
        """The delay, as a text such as ``"30000ms"``."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets ``pickle`` pass the delay, which is not among the ``args``."""
        return type(self), (self.delay, *self.args), vars(self)


class Snooze(_Delayed):
    """Raise this in a job to run it again after a delay, without using a try.

    The run fails once its snoozes add up to more than the policy ``snooze_max``, which
    is one day by default. A snooze that is raised counts even if it is caught, because
    frameworks for agents catch all errors of their tools.
    """

    def __init__(self, delay: Duration, reason: str = "") -> None:
        """Creates the exception.

        Args:
            delay: Time until the job starts again, such as ``"30s"``, a ``timedelta``
                or seconds. A negative number counts as 0, and the maximum is 366 days.
            reason: Explanation for people.

        Raises:
            TypeError: The delay is not a text, a ``timedelta`` or a number.
            ValueError: The delay is a text, but no duration.
        """
        super().__init__(delay, reason)

        snoozes = SNOOZES.get()
        if snoozes is not None:
            snoozes.append(self)


class Retry(_Delayed):
    """Raise this in a job to fail the try, and to choose the delay before the next one.

    The job gets that try whatever its ``retry_on`` says, if it has tries left. With
    ``raise Retry("30s") from error``, that error is the reason of the failure.
    """


class Stopped(KeyboardInterrupt):
    """Raised inside a synchronous job when the job must stop.

    The job then has 3 s to clean up. An ``async`` job gets ``asyncio.CancelledError``
    instead.

    This class derives from ``KeyboardInterrupt`` because libraries clean up when they
    see that exception. For example, psycopg 3 cancels its query on the server.
    """


class Context:
    """One attempt of a job. Inside the job, :func:`current` returns it."""

    def __init__(
        self,
        assignment: Assignment,
        job: str,
        worker: str,
        report_progress: Callable[[int, str], None],
    ) -> None:
        """Creates a context. Only the library does this.

        Args:
            assignment: The attempt, as the cluster describes it.
            job: Name of the job.
            worker: Name of the worker.
            report_progress: Receives each percentage with its message.
        """
        self.job = job
        """Name of the job, without the name of the app. Empty in a direct call."""
        self.run = assignment["run"]
        """Id of the run, ``TASK:NUMBER``."""
        self.key = assignment.get("key", self.run)
        """The run's idempotency key, for systems that must act once.

        It is the same for all attempts. A subtask keeps it even if it gets a new run.
        """
        self.attempt = assignment["attempt"]
        """Id of this attempt."""
        self.attempt_number = assignment["attempt_number"]
        """Number of this attempt, from 1.

        Unlike ``try_number``, it also grows after a snooze or a lost worker.
        """
        self.try_number = assignment["try_number"]
        """Number of this try, from 1. It is 1 again after each stored step."""
        self.worker = worker
        """Name of the worker. Empty without a worker."""

        headers = dict(assignment.get("headers", {}))
        occurrence = headers.pop(OCCURRENCE_HEADER, "")
        is_time = occurrence.isdecimal() and len(occurrence) <= 14
        time_ms = int(occurrence) if is_time else assignment["scheduled_at_ms"]
        self.scheduled_at = datetime.fromtimestamp(time_ms / 1000, UTC)
        """When the run was scheduled to start, in UTC."""

        self.headers: Mapping[str, str] = headers
        """Texts that travel with the call beside its arguments, such as a tenant.

        The caller sets them in a hook; see :meth:`App.around_enqueue`.
        """
        self.params: Mapping[str, str] = assignment.get("params", {})
        """Values of the task's parameters, by name."""
        self.inputs: Mapping[str, Any] = assignment.get("inputs", {})
        """Results of the upstream tasks, by name."""
        self.last_result: Any = assignment.get("last_result")
        """Newest result of an earlier attempt, or ``None``."""
        self.traceparent: str | None = assignment.get("traceparent")
        """The run's trace context as a W3C ``traceparent`` header, or ``None``."""

        self._internals = assignment
        self._report_progress = report_progress

    def progress(self, percent: float, message: str = "") -> None:
        """Reports progress, and restarts the job's ``progress_timeout``.

        :meth:`Handle.status`, ``schedcli get`` and the dashboard show it.

        Args:
            percent: How much is done, from 0 to 100. It is rounded down.
            message: What the job is doing. Its first 1,000 bytes are kept.

        Raises:
            ValueError: ``percent`` is outside of its range.
        """
        if not 0 <= percent <= 100:
            raise ValueError(f"percent: {percent}; expected 0 to 100")

        self._report_progress(int(percent), message)
