"""Classes for a job, for one call to a job, and for the handle that tracks an enqueued
call.
"""

from __future__ import annotations

import asyncio
import copy
import functools
import inspect
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import (
    Any,
    Generic,
    Literal,
    ParamSpec,
    Protocol,
    Self,
    TypedDict,
    TypeVar,
    Unpack,
    cast,
)
from uuid import UUID

from ._internal.access import internals_of
from ._internal.app_state import AppState
from ._internal.attempt import current_attempt
from ._internal.definition import JobDefinition
from ._internal.encoding import (
    Duration,
    format_delay,
    format_duration,
    to_json,
    to_seconds,
)
from ._internal.hooks import TRACE_HEADERS
from ._internal.threads import offload
from .client import ENDED_STATES, Client, Record
from .context import Context, ErrorClasses
from .errors import JobCancelled, JobFailed, NotFound, Unreachable, WrongState

P = ParamSpec("P")
#: ``R`` is the job's result type, and ``D`` is the type returned by calling the job
#: directly. They differ for an ``async`` function.
R = TypeVar("R", covariant=True)
D = TypeVar("D", covariant=True)

#: Initial and maximum poll interval of ``aresult``. That method polls, because a long
#: wait would occupy one of the threads that send the requests of coroutines.
RESULT_PAUSE_MIN = 0.01
RESULT_PAUSE_MAX = 0.5
#: Maximum number of tries to enqueue a scheduled call.
SCHEDULE_TRIES = 10


class JobOptions(TypedDict, total=False):
    """Options of :meth:`App.job`. The README describes them."""

    name: str
    queue: str
    tries: int
    retry_delay: Duration
    retry_on: ErrorClasses
    time_limit: Duration
    progress_timeout: Duration
    lease: Duration
    rate: str
    concurrency: int
    priority: int
    """-100 to 100; higher starts first."""
    cron: str
    tz: str
    every: Duration
    policy: Mapping[str, Any]


class CallOptions(TypedDict, total=False):
    """Options of :meth:`Job.options`, as in the README."""

    delay: Duration | None
    at: datetime | None
    expires: Duration | datetime | None
    key: str | int | UUID
    if_exists: Literal["keep", "replace", "join"]
    max_wait: Duration
    group_key: str | int | UUID
    queue: str
    tries: int
    priority: int
    """-100 to 100; higher starts first."""
    request_id: str


class JobOwner(Protocol):
    """The part of an :class:`App` that its jobs use."""

    name: str
    jobs: dict[str, Job[..., Any, Any]]
    _internals: AppState


class Job(Generic[P, R, D]):
    """A function that workers can run. :meth:`App.job` creates it."""

    def __init__(
        self, app: JobOwner, function: Callable[P, D], options: JobOptions
    ) -> None:
        _check_names(options, JobOptions)
        functools.update_wrapper(self, function)

        self.app = app
        self.function = function
        self._internals = self._define(options)
        self._call_fields: dict[str, Any] = {}

        self.name = self._internals.name
        self.task_name = self._internals.task_name
        """The job's name in the cluster."""
        self.queue = self._internals.queue
        self.is_async = inspect.iscoroutinefunction(function)

    def _define(self, options: JobOptions) -> JobDefinition:
        """Builds the job's definition. Django's tasks have their own kind."""
        return JobDefinition(self.app.name, self.function, options)

    def __repr__(self) -> str:
        return f"<Job {self.task_name}>"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> D:
        """Calls the function directly in this process, without enqueuing it."""
        return self.function(*args, **kwargs)

    def options(self, **options: Unpack[CallOptions]) -> Self:
        """Returns a copy of this job that applies these options to each call."""
        _check_names(options, CallOptions)

        fields = dict(self._call_fields)
        for name, value in options.items():
            encoded = _encode_option(name, value)
            if encoded is None:
                fields.pop(name, None)
            else:
                fields[name] = encoded

        if "at" in fields and "delay" in fields:
            raise ValueError("expected either delay or at")
        if "if_exists" in fields and "key" not in fields:
            raise ValueError("if_exists needs a key")
        if "max_wait" in fields and fields.get("if_exists") != "replace":
            raise ValueError('max_wait needs if_exists="replace"')

        job: Self = copy.copy(self)
        job._call_fields = fields
        return job

    def prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Call[R]:
        """Validates and encodes the arguments, and returns the call without enqueuing
        it. Raises :class:`WrongArguments`.
        """
        arguments = self._internals.signature().encode(args, kwargs)
        document = {"job": self.task_name, "args": arguments, **self._call_fields}
        return Call(self, document)

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Enqueues a call to this job, for a worker to run. Raises
        :class:`WrongArguments`, or another :class:`SchedError`.
        """
        return self.prepare(*args, **kwargs).enqueue()

    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Async version of :meth:`enqueue`. If the coroutine is cancelled, the job may
        still be enqueued.
        """
        call = self.prepare(*args, **kwargs)
        return await offload(call.enqueue)

    @property
    def delay(self) -> None:
        """A hint for users of Celery. ``__getattr__`` would make type checkers accept
        any attribute.
        """
        raise AttributeError(
            f"in place of delay and apply_async, use {self.name}.enqueue(…) "
            "or .options(delay=…).enqueue(…)"
        )

    apply_async = delay

    def handle(self, id: str) -> Handle[R]:
        """Returns the handle for an earlier call to this job. If ``id`` does not belong
        to such a call, the handle's methods raise :class:`NotFound`.
        """
        return Handle(id, self, internals_of(self.app).backend, _needs_check=True)

    def find(self, key: str | int | UUID) -> Handle[R] | None:
        """Returns the handle for the newest call with this key, or ``None`` if the
        cluster has no such call.
        """
        backend = internals_of(self.app).backend
        run = backend.find_run(task=self.task_name, key=_encode_option("key", key))
        return self.handle(run) if run else None

    def answer(self, name: str, value: object, *, key: str | int | UUID) -> None:
        """Like :meth:`Handle.answer`, for the oldest unfinished call with this key."""
        backend = internals_of(self.app).backend
        backend.answer(self.task_name, name, value, _encode_option("key", key))

    async def aanswer(self, name: str, value: object, *, key: str | int | UUID) -> None:
        """Async version of :meth:`answer`."""
        await offload(lambda: self.answer(name, value, key=key))

    def unschedule(self, name: str) -> None:
        """Removes a schedule that :meth:`Call.schedule` has made, if it exists."""
        backend = internals_of(self.app).backend
        backend.put_task(_schedule_name(self, name), None)


@dataclass(frozen=True)
class Call(Generic[R]):
    """One call of a job. ``document`` holds the call's arguments and options, as they
    are sent to ``POST /v1/calls``.
    """

    job: Job[..., R, Any] = field(compare=False)
    document: Mapping[str, Any]

    @property
    def arguments(self) -> Mapping[str, Any]:
        """The arguments as the job will get them, by parameter name."""
        return internals_of(self.job).signature().decode(self.document["args"])

    def enqueue(self) -> Handle[R]:
        """Enqueues the call, for a worker to run."""
        app = internals_of(self.job.app)
        backend = app.backend
        runs = app.send([self], backend.enqueue_calls)
        return Handle(runs[0], self.job, backend)

    def schedule(
        self,
        name: str,
        *,
        cron: str | None = None,
        tz: str | None = None,
        every: Duration | None = None,
    ) -> None:
        """Creates or replaces the job's schedule with this name, which enqueues the
        call at each occurrence. It is the task ``APP/JOB/NAME``, so the call can have
        up to 64 KiB.
        """
        if (cron is None) == (every is None):
            raise ValueError(
                f"{self.job.name}: expected either cron, with an optional tz, or every"
            )
        if any(isinstance(value, datetime) for value in self.document.values()):
            raise ValueError(
                f"{self.job.name}: the calls of a schedule cannot share an instant; "
                "expected durations in delay and expires"
            )

        call = self._document_for_schedule()
        interval = None if every is None else format_duration(every)
        times = {"cron": cron, "tz": tz, "every": interval}

        task = {
            "schedule": {
                key: value for key, value in times.items() if value is not None
            },
            "action": {
                "queue": self.document.get("queue", self.job.queue),
                # As a text, the arguments keep the order of their keys and all digits
                # of their numbers.
                "payload": {"call": to_json(call).decode()},
            },
            "policy": {"require": {"app": self.job.app.name}, "tries": SCHEDULE_TRIES},
        }

        backend = internals_of(self.job.app).backend
        backend.put_task(_schedule_name(self.job, name), task)

    def _document_for_schedule(self) -> dict[str, Any]:
        """Returns the document with the headers from the hooks, but with no trace."""
        app = internals_of(self.job.app)
        document = app.send([self], lambda documents: dict(documents[0]))

        headers = document.get("headers", {})
        document["headers"] = {
            name: value for name, value in headers.items() if name not in TRACE_HEADERS
        }
        return document


@dataclass(frozen=True)
class Status:
    """The state of a call at one moment."""

    state: Literal[
        "PENDING", "ASSIGNED", "RUNNING", "LOST", "FINISHED", "FAILED", "TERMINATED"
    ]
    progress: int | None
    """The percentage that the running attempt has last reported, together with ``message``."""
    message: str
    reason: str
    """Why the call has failed, or waits for another attempt."""


@dataclass(frozen=True)
class Handle(Generic[R]):
    """Refers to an enqueued job call. ``id`` is the id of its run, such as ``"42:7"``."""

    id: str
    job: Job[..., R, Any] = field(compare=False)
    _backend: Client = field(compare=False, repr=False)
    _needs_check: bool = field(default=False, compare=False, repr=False)

    def result(self, timeout: Duration | None = None) -> R:
        """Waits for the result. Raises :class:`JobFailed`, :class:`ResultNotStored`, or
        ``TimeoutError``; ``timeout=0`` checks once.
        """
        if self._needs_check:
            self._read_run()

        run = self._backend.wait(self.id, _timeout_seconds(timeout))
        if run.state == "FINISHED":
            return cast(R, internals_of(self.job).decode_result(run.get("result")))
        if run.state == "TERMINATED":
            raise JobCancelled(f"{self.job.name} (run {self.id}) was cancelled")

        reason = run.get("reason") or f"see `schedcli explain {self.id}`"
        error = JobFailed(f"{self.job.name} (run {self.id}) failed: {reason}")
        if run.get("output_tail"):
            error.add_note(run.output_tail)
        raise error

    async def aresult(self, timeout: Duration | None = None) -> R:
        """Async version of :meth:`result`."""
        timeout = _timeout_seconds(timeout)
        clock = asyncio.get_running_loop().time
        until = float("inf") if timeout is None else clock() + timeout
        pause = RESULT_PAUSE_MIN
        while True:
            try:
                return await offload(lambda: self.result(0))
            except Unreachable:
                if clock() >= until:
                    raise
            except TimeoutError:
                if clock() >= until:
                    raise TimeoutError(
                        f"{self.job.name} (run {self.id}) has not ended "
                        f"within {timeout} s"
                    ) from None
            await asyncio.sleep(min(pause, until - clock()))
            pause = min(1.5 * pause, RESULT_PAUSE_MAX)

    def status(self) -> Status:
        """Returns the call's state and progress, without waiting."""
        run = self._read_run()
        progress = run.get("progress") or {}

        return Status(
            state=run.state,
            progress=progress.get("percent"),
            message=progress.get("message") or "",
            reason=run.get("reason") or "",
        )

    async def astatus(self) -> Status:
        """Async version of :meth:`status`."""
        return await offload(self.status)

    def cancel(self) -> None:
        """Cancels the call, and stops it if it is running. A call that has already
        ended keeps its result.
        """
        # Check the state first, because cancelling a failed call would dismiss its
        # failure.
        if self._read_run().state not in ENDED_STATES:
            with suppress(WrongState):
                self._backend.cancel_run(self.id)

    async def acancel(self) -> None:
        """Async version of :meth:`cancel`."""
        await offload(self.cancel)

    def answer(self, name: str, value: object) -> None:
        """Answers the call's wait with this name, even before the call has reached it.
        Raises :class:`errors.Refused` if the wait has another answer or has timed out,
        or if the call has ended.
        """
        if self._needs_check:
            self._read_run()
        self._backend.answer(self.id, name, value)

    async def aanswer(self, name: str, value: object) -> None:
        """Async version of :meth:`answer`."""
        await offload(lambda: self.answer(name, value))

    def _read_run(self) -> Record:
        """Reads the run, and raises ``NotFound`` if it belongs to another job.

        Without this check, a user who supplies an id could read or cancel unrelated
        runs.
        """
        run = self._backend.get_run(self.id)
        if run.get("name") != self.job.task_name:
            detail = f"run {self.id} is not a call of {self.job.name}"
            raise NotFound({"status": 404, "code": "not_found", "detail": detail})
        return run


def current() -> Context:
    """Returns the context of the current attempt. If the job was called directly,
    without a worker, the context's ``run`` is ``0:0`` and progress reports are
    discarded.
    """
    return current_attempt().context


def _schedule_name(job: Job[..., Any, Any], name: str) -> str:
    """Returns the name of the task that is one of a job's schedules."""
    return f"{job.app.name}/{job.name}/{name}"


def _timeout_seconds(timeout: Duration | None) -> float | None:
    if timeout is None or isinstance(timeout, (int, float)):
        return timeout
    return to_seconds(timeout)


def _encode_option(name: str, value: Any) -> Any:
    """Checks one of the ``CallOptions``, and returns its value in a call's document."""
    if name in ("key", "group_key"):
        if not isinstance(value, (str, int, UUID)):
            raise TypeError(f"{name}: {value!r}; expected a text, an integer or a UUID")
        return str(value)

    if value is None:
        return None

    is_instant = name == "at" or (name == "expires" and isinstance(value, datetime))
    if is_instant:
        if not (isinstance(value, datetime) and value.tzinfo):
            raise ValueError(f"{name}: {value!r}; expected a datetime with a time zone")
        return value

    if name in ("delay", "expires", "max_wait"):
        return format_delay(value)
    return value


def _check_names(options: Mapping[str, object], option_type: type) -> None:
    """Raises ``TypeError`` for an option that the ``TypedDict`` does not have."""
    known = option_type.__annotations__.keys()
    unknown = options.keys() - known
    if unknown:
        raise TypeError(f"unknown option {min(unknown)!r}; expected {', '.join(known)}")
