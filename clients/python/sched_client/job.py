"""A job, one call of a job, and the handle that tracks an enqueued call."""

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
from weakref import WeakValueDictionary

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
from .errors import (
    JobCancelled,
    JobFailed,
    NotFound,
    ResultNotStored,
    Unreachable,
    WrongState,
)

__all__ = ["Call", "CallOptions", "Handle", "Job", "JobOptions", "Status", "current"]

P = ParamSpec("P")
#: ``R`` is the job's result type, and ``D`` is the type returned by calling the job
#: directly. They differ for an ``async`` function.
R = TypeVar("R", covariant=True)
D = TypeVar("D", covariant=True)

#: Initial and maximum poll interval of ``aresult``. That method polls, because a long
#: wait would occupy one of the threads that send requests for coroutines.
RESULT_PAUSE_MIN = 0.01
RESULT_PAUSE_MAX = 0.5
#: Maximum number of tries to enqueue a scheduled call.
SCHEDULE_TRIES = 10

#: All jobs by their names in the cluster, so that a step can restore a handle.
JOBS: WeakValueDictionary[str, Job[..., Any, Any]] = WeakValueDictionary()


class JobOptions(TypedDict, total=False):
    """Options of :meth:`App.job`.

    A duration is a text such as ``"90s"``, a ``timedelta``, or a number of seconds.
    Workers publish these options, so a deployment also changes them for calls that wait
    or are retried.
    """

    name: str
    """Name of the job, which is ``APP.NAME`` in the cluster.

    Default: the name of the function.
    """

    queue: str
    """Queue of the job's calls. Default: the name of the app."""

    tries: int
    """Maximum number of tries, including the first. Default: the cluster's, 1."""

    retry_delay: Duration
    """Delay before the second try, which then doubles. Default: the cluster's, 10 s."""

    retry_on: ErrorClasses
    """The exceptions that get another try. Default: all.

    :class:`Retry` always gets one, and :class:`GiveUp` never does.
    """

    time_limit: Duration
    """Longest attempt. One that takes longer is stopped, and fails. Default: none."""

    progress_timeout: Duration
    """Longest time between calls of :meth:`Context.progress`. Default: none."""

    lease: Duration
    """How long the cluster waits for a silent worker. Default: 10 s.

    A long job that has ``concurrency``, a key or a schedule needs more, or an outage of
    6 s restarts it.
    """

    rate: str
    """Maximum starts per time in the whole cluster, such as ``"10/s"`` or ``"5/10m"``.

    Default: no limit.
    """

    concurrency: int
    """Maximum number of runs at once in the whole cluster. Default: no limit."""

    group_key_rate: str
    """Like ``rate``, for each ``group_key``. Both hold at once. Default: no limit."""

    group_key_concurrency: int
    """Like ``concurrency``, for each ``group_key``. Default: no limit."""

    group_key_ordered: bool
    """Whether the calls of each ``group_key`` run one by one, in strict order.

    No call then passes an earlier one that waits for its next try. Default: ``False``.
    """

    priority: int
    """From -100 to 100; higher starts first. Default: 0."""

    cron: str
    """A cron expression, such as ``"0 3 * * *"``, that makes the job periodic.

    Periodic runs get no arguments. It excludes ``every``.
    """

    tz: str
    """Time zone of ``cron``, such as ``"Europe/Berlin"``. Default: UTC."""

    every: Duration
    """An interval that makes the job periodic. It excludes ``cron``."""

    policy: Mapping[str, Any]
    """Any other policy of a task, such as ``{"delivery": "at-most-once"}``."""


class CallOptions(TypedDict, total=False):
    """Options of :meth:`Job.options`.

    A duration is a text such as ``"90s"``, a ``timedelta``, or a number of seconds.
    """

    delay: Duration | None
    """Time until the earliest start. It excludes ``at``. Default: ``None``, for now."""

    at: datetime | None
    """Earliest start, with a time zone. It excludes ``delay``. Default: now."""

    expires: Duration | datetime | None
    """The call fails if it has not started within this duration, or by this time.

    By default, a call runs however late it is.
    """

    key: str | int | UUID
    """At most one call of this job with this key waits. Default: no key.

    A call during its run gets one successor. :meth:`Job.find` finds a call by its key.
    """

    if_exists: Literal["keep", "replace", "join", "reuse"]
    """What happens to a waiting call with the same ``key``. Default: ``"keep"``.

    ``"keep"`` leaves it as it is. ``"replace"`` gives it the new arguments and delay
    (debounce). With ``"join"``, a call that has started gets no successor either.
    With ``"reuse"``, nor does one that has finished or failed, until it is deleted.
    """

    max_wait: Duration
    """How long ``"replace"`` can postpone the call. Default: ten times ``delay``."""

    group_key: str | int | UUID | None
    """Whose work the call is, such as the id of a customer. Default: ``None``, no key.

    The group keys of a job take turns, and each can be limited, paused and cancelled.
    """

    queue: str
    """Replaces the job's queue. One that no job names needs a worker's ``--queue``."""

    tries: int
    """Replaces the job's maximum number of tries."""

    priority: int
    """Replaces the job's priority. From -100 to 100; higher starts first."""

    external_id: str | int | UUID
    """Your own id for the call, which need not be unique. Default: none.

    ``schedcli runs --external-id`` finds it, and ``POST /v1/calls/cancel`` cancels it.
    """

    request_id: str
    """An idempotency key. For 24 hours, the same id gets the first call's handle."""


class JobOwner(Protocol):
    """The part of an :class:`App` that its jobs use."""

    name: str
    jobs: dict[str, Job[..., Any, Any]]
    _internals: AppState


class Job(Generic[P, R, D]):
    """A function that workers can run. :meth:`App.job` creates it.

    :meth:`enqueue` sends a call to the cluster. A direct call runs the function here.
    """

    def __init__(
        self, app: JobOwner, function: Callable[P, D], options: JobOptions
    ) -> None:
        """Creates a job, but does not add it to the app. Use :meth:`App.job` instead.

        Args:
            app: The job's app.
            function: The function that workers run.
            options: The job's options.
        """
        _check_names(options, JobOptions)
        functools.update_wrapper(self, function)

        self.app = app
        """The app that the job belongs to."""
        self.function = function
        """The function that the job runs."""
        self._internals = self._define(options)
        self._call_fields: dict[str, Any] = {}

        self.name = self._internals.name
        """The job's name in its app."""
        self.task_name = self._internals.task_name
        """The job's name in the cluster, ``APP.NAME``."""
        self.queue = self._internals.queue
        """The queue of the job's calls, unless a call names another."""
        self.is_async = inspect.iscoroutinefunction(function)
        """Whether the function is ``async``."""

        JOBS[self.task_name] = self

    def _define(self, options: JobOptions) -> JobDefinition:
        """Builds the job's definition. Django's tasks have their own kind."""
        return JobDefinition(self.app.name, self.function, options)

    def __repr__(self) -> str:
        """Shows the job's name in the cluster."""
        return f"<Job {self.task_name}>"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> D:
        """Calls the function directly in this process, without enqueuing it."""
        return self.function(*args, **kwargs)

    def options(self, **options: Unpack[CallOptions]) -> Self:
        """Returns a copy of this job that applies these options to each call.

        Args:
            **options: Delay, key and more; see :class:`CallOptions`. They are added to
                those of an earlier ``options``.

        Returns:
            The copy. This job stays as it is.

        Raises:
            TypeError: An option is unknown, or has a wrong type.
            ValueError: A ``datetime`` has no time zone, or the options do not fit
                together.

        Example:
            >>> from sched_client import App, testing
            >>> app = App("shop")
            >>> @app.job()
            ... def remind(order: int) -> None: ...
            >>> with testing.capture(app):
            ...     handle = remind.options(delay="10m", key="order-42").enqueue(42)
            ...     remind.find("order-42") == handle
            True
        """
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
        """Validates and encodes the arguments of a call, without enqueuing it.

        Args:
            *args: The function's positional arguments.
            **kwargs: The function's keyword arguments.

        Returns:
            A call for :meth:`App.enqueue_many`, :func:`steps.gather`, an outbox or a
            schedule.

        Raises:
            WrongArguments: The arguments do not fit the function's signature and type
                hints, or have more than 1 MiB.

        Example:
            >>> from sched_client import App
            >>> app = App("shop")
            >>> @app.job()
            ... def remind(order: int) -> None: ...
            >>> remind.prepare(42).arguments
            {'order': 42}
        """
        arguments = self._internals.signature().encode(args, kwargs)
        document = {"job": self.task_name, "args": arguments, **self._call_fields}
        return Call(self, document)

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Enqueues a call of this job, for a worker to run.

        When this returns, a majority of the cluster has the call on disk.

        Args:
            *args: The function's positional arguments.
            **kwargs: The function's keyword arguments.

        Returns:
            A handle for the call's result and state.

        Raises:
            WrongArguments: The arguments do not fit the function's signature and type
                hints, or have more than 1 MiB.
            Overloaded: The namespace's quota for waiting calls is full.
            Unreachable: No node has responded within the client's deadline.
            SchedError: The request has failed for another reason.

        Example:
            >>> from sched_client import App, testing
            >>> app = App("shop")
            >>> @app.job()
            ... def add(a: int, b: int) -> int:
            ...     return a + b
            >>> with testing.capture(app, inline=True):
            ...     handle = add.enqueue(2, b=3)
            >>> handle.result()
            5
        """
        return self.prepare(*args, **kwargs).enqueue()

    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Async version of :meth:`enqueue`.

        If the coroutine is cancelled, the call may still be enqueued.

        Args:
            *args: The function's positional arguments.
            **kwargs: The function's keyword arguments.

        Returns:
            A handle for the call's result and state.

        Raises:
            WrongArguments: The arguments do not fit the function's signature and type
                hints, or have more than 1 MiB.
            Overloaded: The namespace's quota for waiting calls is full.
            Unreachable: No node has responded within the client's deadline.
            SchedError: The request has failed for another reason.
        """
        call = self.prepare(*args, **kwargs)
        return await offload(call.enqueue)

    # A property instead of `__getattr__`, which would make type checkers accept any
    # attribute.
    @property
    def delay(self) -> None:
        """A hint for users of Celery: use :meth:`enqueue` and :meth:`options`.

        Raises:
            AttributeError: Always.
        """
        raise AttributeError(
            f"in place of delay and apply_async, use {self.name}.enqueue(…) "
            "or .options(delay=…).enqueue(…)"
        )

    apply_async = delay

    def handle(self, id: str) -> Handle[R]:
        """Returns the handle for an earlier call of this job, without a request.

        Args:
            id: The :attr:`Handle.id` of the call, such as ``"42:7"``.

        Returns:
            The handle. If ``id`` does not belong to a call of this job, its methods
            raise :class:`NotFound`.
        """
        return Handle(id, self, internals_of(self.app).backend, _needs_check=True)

    def find(self, key: str | int | UUID) -> Handle[R] | None:
        """Looks for the newest call of this job with a key.

        Args:
            key: The option ``key`` of the call.

        Returns:
            The call's handle, or ``None`` if the cluster has no such call.

        Raises:
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        backend = internals_of(self.app).backend
        run = backend.find_run(task=self.task_name, key=_encode_option("key", key))
        return self.handle(run) if run else None

    def answer(self, name: str, value: object, *, key: str | int | UUID) -> None:
        """Answers a wait of the oldest unfinished call with a key.

        If there is no call with the key yet, the answer is kept for an hour.

        Args:
            name: The name in :func:`steps.wait`.
            value: The answer, which must fit the wait's type.
            key: The option ``key`` of the call.

        Raises:
            ValueError: The value cannot be encoded as JSON.
            Invalid: The answer does not fit the type of the open wait.
            WrongState: The answer is too late, or contradicts an earlier yes or no.
            Unreachable: No node has responded within the client's deadline.
        """
        backend = internals_of(self.app).backend
        backend.answer(self.task_name, name, value, _encode_option("key", key))

    async def aanswer(self, name: str, value: object, *, key: str | int | UUID) -> None:
        """Async version of :meth:`answer`.

        Args:
            name: The name in :func:`steps.wait`.
            value: The answer, which must fit the wait's type.
            key: The option ``key`` of the call.

        Raises:
            ValueError: The value cannot be encoded as JSON.
            Invalid: The answer does not fit the type of the open wait.
            WrongState: The answer is too late, or contradicts an earlier yes or no.
            Unreachable: No node has responded within the client's deadline.
        """
        await offload(lambda: self.answer(name, value, key=key))

    def unschedule(self, name: str) -> None:
        """Removes a schedule that :meth:`Call.schedule` has made, if it exists.

        Args:
            name: Name of the schedule.

        Raises:
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        backend = internals_of(self.app).backend
        backend.put_task(_schedule_name(self, name), None)


@dataclass(frozen=True)
class Call(Generic[R]):
    """One call of a job, with checked arguments. :meth:`Job.prepare` creates it.

    Calls are equal if their documents are.
    """

    job: Job[..., R, Any] = field(compare=False)
    """The job that is called."""

    document: Mapping[str, Any]
    """The call's job, arguments and options, as ``POST /v1/calls`` takes them."""

    @property
    def arguments(self) -> Mapping[str, Any]:
        """The arguments as the job will get them, by parameter name."""
        return internals_of(self.job).signature().decode(self.document["args"])

    def enqueue(self) -> Handle[R]:
        """Enqueues the call, for a worker to run.

        Returns:
            A handle for the call's result and state.

        Raises:
            Overloaded: The namespace's quota for waiting calls is full.
            Unreachable: No node has responded within the client's deadline.
            SchedError: The request has failed for another reason.
        """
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
        """Creates or replaces a schedule that enqueues the call at each occurrence.

        The schedule is the task ``APP/JOB/NAME``, so the call can have up to 64 KiB.
        Its run waits for the call, so that the calls of one schedule do not overlap.
        Call this again after the job's name, queue or parameters change.

        Args:
            name: Name of the schedule, unique for the job.
            cron: A cron expression, such as ``"0 8 1 * *"``.
            tz: Time zone of ``cron``, such as ``"Europe/Berlin"``. Default: UTC.
            every: An interval in place of ``cron``, such as ``"1h"``, a ``timedelta``
                or seconds.

        Raises:
            ValueError: Both or none of ``cron`` and ``every`` are given, the call has
                a key, or one of its options is a ``datetime``.
            SchedError: The cluster has refused the request, or cannot be reached.

        Example:
            >>> from sched_client import App, testing
            >>> app = App("shop")
            >>> @app.job()
            ... def send_report(to: str) -> None: ...
            >>> call = send_report.prepare("ann@example.org")
            >>> with testing.capture(app) as queue:
            ...     call.schedule("ann", cron="0 8 1 * *")
            >>> list(queue.schedules)
            ['shop/send_report/ann']
        """
        if (cron is None) == (every is None):
            raise ValueError(
                f"{self.job.name}: expected either cron, with an optional tz, or every"
            )
        if "key" in self.document:
            raise ValueError(
                f"{self.job.name}: the calls of a schedule have no key, because it "
                "would merge its occurrences; they do not overlap without one either"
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
    """The state of a call at one moment, as :meth:`Handle.status` returns it."""

    state: Literal[
        "PENDING", "ASSIGNED", "RUNNING", "LOST", "FINISHED", "FAILED", "TERMINATED"
    ]
    """State of the call's run. A cancelled call is ``TERMINATED``."""

    progress: int | None
    """The percentage that the running attempt has last reported, or ``None``."""

    message: str
    """The message of that report. Empty without one."""

    reason: str
    """Why the call has failed, or waits for another attempt."""

    step: str | None
    """Name of the step for which a suspended call waits, or ``None``."""


@dataclass(frozen=True)
class Handle(Generic[R]):
    """Refers to an enqueued call. :meth:`Job.enqueue` and :meth:`Job.handle` return it.

    Example:
        >>> from sched_client import App, testing
        >>> app = App("shop")
        >>> @app.job()
        ... def clean_up() -> None: ...
        >>> with testing.capture(app):
        ...     handle = clean_up.enqueue()
        >>> handle.status().state
        'PENDING'
        >>> handle.cancel()
        >>> handle.status().state
        'TERMINATED'
    """

    id: str
    """Id of the call's run, such as ``"42:7"``. :meth:`Job.handle` takes it."""

    job: Job[..., R, Any] = field(compare=False)
    """The job that is called."""

    _backend: Client = field(compare=False, repr=False)
    # Set if the id came from the caller, and so may name a run of another job.
    _needs_check: bool = field(default=False, compare=False, repr=False)

    def result(self, timeout: Duration | None = None) -> R:
        """Waits for the call to end, even across an outage, and returns its result.

        Args:
            timeout: Longest wait, such as ``"30s"``, a ``timedelta`` or seconds. With
                0 it checks once. By default it waits without a limit.

        Returns:
            The job's return value, as the type of its return hint.

        Raises:
            JobFailed: The call has failed, or is LOST.
            JobCancelled: The call was cancelled.
            ResultNotStored: The job has finished, but its result could not be stored.
            TimeoutError: The call has not ended in time. It continues.
            Unreachable: The timeout has passed during an outage.
            NotFound: The cluster has no such call of this job.

        Example:
            >>> from sched_client import App, testing
            >>> from datetime import date
            >>> app = App("shop")
            >>> @app.job()
            ... def due_date() -> date:
            ...     return date(2027, 3, 1)
            >>> with testing.capture(app, inline=True):
            ...     due_date.enqueue().result(timeout="30s")
            datetime.date(2027, 3, 1)
        """
        if self._needs_check:
            self._read_run()

        run = self._backend.wait(self.id, _timeout_seconds(timeout))
        if run.get("reason_code") == "result_dropped":
            subject = f"{self.job.name} (run {self.id})"
            raise ResultNotStored(f"{subject} has finished, but {run.reason}")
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
        """Async version of :meth:`result`. It polls, at least every 0.5 s.

        Args:
            timeout: Longest wait, such as ``"30s"``, a ``timedelta`` or seconds. With
                0 it checks once. By default it waits without a limit.

        Returns:
            The job's return value, as the type of its return hint.

        Raises:
            JobFailed: The call has failed, or is LOST.
            JobCancelled: The call was cancelled.
            ResultNotStored: The job has finished, but its result could not be stored.
            TimeoutError: The call has not ended in time. It continues.
            Unreachable: The timeout has passed during an outage.
            NotFound: The cluster has no such call of this job.
        """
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
        """Reads the call's state and progress, without waiting for its end.

        Returns:
            The state, the progress, and the reason of a failure.

        Raises:
            NotFound: The cluster has no such call of this job.
            Unreachable: No node has responded within the client's deadline.
        """
        run = self._read_run()
        progress = run.get("progress") or {}

        return Status(
            state=run.state,
            progress=progress.get("percent"),
            message=progress.get("message") or "",
            reason=run.get("reason") or "",
            step=run.get("awaited_step"),
        )

    async def astatus(self) -> Status:
        """Async version of :meth:`status`.

        Returns:
            The state, the progress, and the reason of a failure.

        Raises:
            NotFound: The cluster has no such call of this job.
            Unreachable: No node has responded within the client's deadline.
        """
        return await offload(self.status)

    def cancel(self) -> None:
        """Cancels the call, and stops it if it is running.

        A call that has already ended keeps its result.

        Raises:
            NotFound: The cluster has no such call of this job.
            Unreachable: No node has responded within the client's deadline.
        """
        # Check the state first, because cancelling a failed call would dismiss its
        # failure.
        if self._read_run().state not in ENDED_STATES:
            with suppress(WrongState):
                self._backend.cancel_run(self.id)

    async def acancel(self) -> None:
        """Async version of :meth:`cancel`.

        Raises:
            NotFound: The cluster has no such call of this job.
            Unreachable: No node has responded within the client's deadline.
        """
        await offload(self.cancel)

    def answer(self, name: str, value: object) -> None:
        """Answers a wait of the call, even before the call has reached it.

        Args:
            name: The name in :func:`steps.wait`.
            value: The answer, which must fit the wait's type.

        Raises:
            ValueError: The value cannot be encoded as JSON.
            Invalid: The answer does not fit the type of the open wait.
            WrongState: The answer is too late, or contradicts an earlier yes or no.
            Unreachable: No node has responded within the client's deadline.
        """
        if self._needs_check:
            self._read_run()
        self._backend.answer(self.id, name, value)

    async def aanswer(self, name: str, value: object) -> None:
        """Async version of :meth:`answer`.

        Args:
            name: The name in :func:`steps.wait`.
            value: The answer, which must fit the wait's type.

        Raises:
            ValueError: The value cannot be encoded as JSON.
            Invalid: The answer does not fit the type of the open wait.
            WrongState: The answer is too late, or contradicts an earlier yes or no.
            Unreachable: No node has responded within the client's deadline.
        """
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
    """Returns the context of the current attempt.

    Returns:
        The context. If the job was called directly, its ``run`` is ``"0:0"``, and
        progress reports are discarded.

    Example:
        >>> from sched_client import App, current
        >>> app = App("shop")
        >>> @app.job()
        ... def charge() -> str:
        ...     current().progress(50, "charging")
        ...     return f"receipt {current().run}"
        >>> charge()
        'receipt 0:0'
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
    if name == "group_key" and value is None:
        return None

    if name in ("key", "group_key", "external_id"):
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
