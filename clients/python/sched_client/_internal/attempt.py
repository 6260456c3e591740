"""The state of a running attempt, which the worker, steps and Django backend share."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from contextvars import ContextVar
from datetime import UTC, datetime
from functools import cached_property
from typing import Any
from weakref import WeakKeyDictionary

from ..context import Context, ErrorClasses, GiveUp, Retry
from .failures import unwrap_decision
from .protocol import Assignment

#: Takes the seconds until an alarm signal, and the seconds that replace the job's time
#: limit. Each may be `None`.
SetTimeLimits = Callable[[float | None, float | None], None]


class AttemptState:
    """An attempt in the process that runs it. Jobs see only its ``context``."""

    replay: Any = None
    """The attempt's ``Replay``, once the job's function has started."""
    task: asyncio.Task[Any] | None = None
    """The task that runs the function of an ``async`` job."""
    retry_on: ErrorClasses | None = None
    """The job's option of this name."""
    last_output = ""
    """The text of the newest write to standard output or standard error."""
    result_for_next_try: Any = None
    """A result to report although the job raises an error, or ``None``.

    The cluster stores it, and the next attempt gets it as its ``last_result``. The
    Django backend passes the errors of earlier tries on in this way.
    """

    passes_step_errors = False
    """Whether a step's exception reaches the job as it is, and is not stored.

    The tasks of Celery decide about their retries themselves.
    """

    def __init__(
        self, context: Context, set_time_limits: SetTimeLimits = lambda *_: None
    ) -> None:
        self.context = context
        self.set_time_limits = set_time_limits

    @cached_property
    def work_in_threads(self) -> set[Future[Any]]:
        """The unfinished work that the attempt has given to the worker's executors."""
        return set()

    @cached_property
    def transactions(self) -> WeakKeyDictionary[Any, str | None]:
        """The sessions and connections in use, each with the key of its step."""
        return WeakKeyDictionary()

    async def await_job(self, job: Awaitable[Any]) -> Any:
        """Awaits the job's coroutine, and notes the task that does so."""
        self.task = asyncio.current_task()
        return await job

    def may_retry(self, error: BaseException) -> bool:
        """Whether the job or step that has raised this error may get another try."""
        error = unwrap_decision(error)
        if isinstance(error, GiveUp):
            return False
        if isinstance(error, Retry) or self.retry_on is None:
            return True

        if isinstance(error, BaseExceptionGroup):
            _, unlisted_errors = error.split(self.retry_on)
            return unlisted_errors is None
        return isinstance(error, self.retry_on)


CURRENT = ContextVar[AttemptState | None]("sched_client.current", default=None)
#: The key of the step whose function is running. It is empty outside of one.
KEY = ContextVar("sched_client.key", default="")


def current_attempt() -> AttemptState:
    """Returns the running attempt. A direct call gets a new one each time."""
    return CURRENT.get() or local_attempt("0:0", headers={})


def local_attempt(
    run: str,
    try_number: int = 1,
    attempt_number: int | None = None,
    *,
    headers: Mapping[str, str],
) -> AttemptState:
    """Returns an attempt of a job that runs without a cluster."""
    assignment: Assignment = {
        "run": run,
        "attempt": run,
        "attempt_number": attempt_number or try_number,
        "try_number": try_number,
        "scheduled_at_ms": 1000 * datetime.now(UTC).timestamp(),
        "headers": headers,
    }
    context = Context(assignment, job="", worker="", report_progress=lambda *_: None)
    return AttemptState(context)
