"""Classes for a job, for one call to a job, and for the handle that tracks an enqueued call."""

from __future__ import annotations

import asyncio
import contextvars
import copy
import functools
import inspect
import os
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Generic, Literal, ParamSpec, Protocol, Self, TypedDict, TypeVar, Unpack, cast
from uuid import UUID

from .client import Accepted, Record
from .encoding import (
    RESULT_BYTES_MAX,
    Duration,
    Signature,
    format_delay,
    format_duration,
    require_stored,
    to_json,
    to_seconds,
    unstored_result,
)
from .errors import JobCancelled, JobFailed, NotFound, Unreachable, WrongState

P = ParamSpec("P")
#: ``R`` is the job's result type, and ``D`` is the type returned by calling the job directly. They differ for an ``async`` function.
R = TypeVar("R", covariant=True)
D = TypeVar("D", covariant=True)

#: Number of threads that send requests on behalf of coroutines. They form a separate pool, so that a cluster outage does not use up
#: asyncio's own threads.
ASYNC_REQUESTS_MAX = 32
#: Initial and maximum poll interval of ``aresult``. That method polls, because a long wait would occupy one of the ``ASYNC_REQUESTS_MAX``
#: request threads.
RESULT_PAUSE_MIN, RESULT_PAUSE_MAX = 0.01, 0.5


class JobOptions(TypedDict, total=False):
    """Options of :meth:`App.job`. The README describes them."""

    name: str
    queue: str
    tries: int
    retry_delay: Duration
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
    key: str | int | UUID
    if_exists: Literal["keep", "replace"]
    priority: int
    """-100 to 100; higher starts first."""
    request_id: str


class Backend(Protocol):
    """The subset of :class:`Client` methods that is used by jobs. Tests can provide their own implementation."""

    def enqueue(self, document: Mapping[str, Any], /) -> Accepted: ...
    def enqueue_many(self, documents: Iterable[Mapping[str, Any]], /) -> list[Accepted]: ...
    def get_task(self, task: int, /) -> Record: ...
    def wait(self, task: int, timeout: float | None, /) -> Record: ...
    def dequeue(self, task: int, /, *, kill: bool) -> object: ...


class JobOwner(Protocol):
    """The part of an :class:`App` that its jobs use."""

    name: str
    jobs: dict[str, Job[..., Any, Any]]

    @property
    def _backend(self) -> Backend: ...


class Job(Generic[P, R, D]):
    """A function that workers can run. :meth:`App.job` creates it."""

    def __init__(self, app: JobOwner, function: Callable[P, D], options: JobOptions) -> None:
        _check_names(options, JobOptions)
        functools.update_wrapper(self, function)
        self.app = app
        self.function = function
        self.name = options.get("name", function.__name__)
        self.queue = options.get("queue", app.name)
        self.is_async = inspect.iscoroutinefunction(function)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{self.name}: a generator cannot be a job; return a list")
        self._schedule = _pick(options, "cron", "tz", durations=["every"])
        if ("cron" in options and "every" in options) or self._schedule.keys() == {"tz"}:
            raise ValueError(f"{self.name}: expected either cron, with an optional tz, or every")
        self._action = {"queue": self.queue, **_pick(options, durations=["progress_timeout"])}
        self._policy = _pick(options, "tries", "rate", "priority", durations=["retry_delay", "time_limit", "lease"])
        if "rate" in options or "concurrency" in options:
            self._policy["group"] = f"{app.name}.{self.name}" + (f":{options['concurrency']}" if "concurrency" in options else "")
        self._policy.update(options.get("policy", {}))
        self._call_options: CallOptions = {}
        # Delay reading the signature until its first use, because a type hint can name a class that is defined later in the job's module.
        self._signature = functools.cache(lambda: Signature(self.name, function))

    def __repr__(self) -> str:
        return f"<Job {self.app.name}.{self.name}>"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> D:
        """Calls the function directly in this process, without enqueuing it."""
        return self.function(*args, **kwargs)

    def options(self, **options: Unpack[CallOptions]) -> Self:
        """Returns a copy of this job that applies these options to each call."""
        _check_names(options, CallOptions)
        options = self._call_options | options
        at = options.get("at")
        if at is not None and options.get("delay") is not None:
            raise ValueError("expected either delay or at")
        if at is not None and not (isinstance(at, datetime) and at.tzinfo):
            raise ValueError(f"at: {at!r}; expected a datetime with a time zone")
        if not isinstance(options.get("key", ""), (str, int, UUID)):
            raise TypeError(f"key: {options['key']!r}; expected a text, an integer or a UUID")
        if "if_exists" in options and "key" not in options:
            raise ValueError("if_exists needs a key")
        job = copy.copy(self)
        job._call_options = options
        return job

    def prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Call[R]:
        """Validates and encodes the arguments, and returns the call without enqueuing it. Raises :class:`WrongArguments`."""
        options = self._call_options
        policy = self._policy | _pick(options, "priority")
        document = {
            "action": {**self._action, "payload": {"job": self.name, "args": self._signature().encode(args, kwargs)}},
            "labels": {"job": self.name},
            "policy": policy,
            **_pick(options, "request_id"),
        }
        if (delay := options.get("delay")) is not None:
            document["schedule"] = {"in": format_delay(delay)}
        if (at := options.get("at")) is not None:
            document.update(schedule={"at": at}, late_ok=True)
        if "key" in options:
            # A task's name may not contain a comma or end in `:NUMBER`, so the key is escaped and put in brackets.
            document["name"] = f"{self.app.name}:{self.name}[{str(options['key']).replace('%', '%25').replace(',', '%2C')}]"
            policy["if_exists"] = options.get("if_exists", "keep")
        return Call(self, document)

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Enqueues a call to this job, for a worker to run. Raises :class:`WrongArguments`, or another :class:`SchedError`."""
        return self.prepare(*args, **kwargs).enqueue()

    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Async version of :meth:`enqueue`. If the coroutine is cancelled, the job may still be enqueued."""
        return await offload(self.prepare(*args, **kwargs).enqueue)

    def handle(self, id: int) -> Handle[R]:
        """Returns the handle for an earlier call to this job. If ``id`` does not belong to such a call, the handle's methods raise
        :class:`NotFound`.
        """
        return Handle(id, self, self.app._backend, _needs_check=True)

    def _periodic_document(self) -> dict[str, Any] | None:
        if not self._schedule:
            return None
        call = cast("Job[[], R, D]", self).prepare()
        return {**call.document, "name": f"{self.app.name}.{self.name}", "schedule": self._schedule}

    def _bind(self, arguments: object) -> Callable[[], Any]:
        return self._signature().bind({} if arguments is None else arguments)

    def _encode_result(self, value: object) -> Any:
        try:
            result = self._signature().result.encode("result", value)
            if result is not None and (size := len(to_json(result))) > RESULT_BYTES_MAX:
                raise ValueError(f"result: has {size} bytes, at most {RESULT_BYTES_MAX // 1024} KiB; return the address of large data")
        except Exception as error:
            return unstored_result(error)
        return result


@dataclass(frozen=True)
class Call(Generic[R]):
    """One call of a job. ``document`` is the task document that holds the call's arguments and options."""

    job: Job[..., R, Any] = field(compare=False)
    document: Mapping[str, Any]

    @property
    def arguments(self) -> Mapping[str, Any]:
        """The arguments as the job will get them, by parameter name."""
        return self.job._signature().decode(self.document["action"]["payload"]["args"])

    def enqueue(self) -> Handle[R]:
        """Enqueues the call, for a worker to run."""
        backend = self.job.app._backend
        return Handle(backend.enqueue(self.document).id, self.job, backend)


@dataclass(frozen=True)
class Handle(Generic[R]):
    """Refers to an enqueued job call. ``id`` is the id of the task that the cluster created for the call."""

    id: int
    job: Job[..., R, Any] = field(compare=False)
    _backend: Backend = field(compare=False, repr=False)
    _needs_check: bool = field(default=False, compare=False, repr=False)

    def result(self, timeout: Duration | None = None) -> R:
        """Waits for the result. Raises :class:`JobFailed`, :class:`ResultNotStored`, or ``TimeoutError``; ``timeout=0`` checks once."""
        self._check_job()
        run = self._backend.wait(self.id, _timeout_seconds(timeout))
        if run.state == "FINISHED":
            return cast(R, self.job._signature().result.decode("result", require_stored(run.get("result"))))
        if run.state == "TERMINATED":
            raise JobCancelled(f"{self.job.name} (task {self.id}) was cancelled")
        error = JobFailed(f"{self.job.name} (task {self.id}) failed: {run.get('reason') or f'see `schedcli explain {self.id}`'}")
        if run.get("output_tail"):
            error.add_note(run.output_tail)
        raise error

    async def aresult(self, timeout: Duration | None = None) -> R:
        """Async version of :meth:`result`."""
        timeout = _timeout_seconds(timeout)
        clock = asyncio.get_running_loop().time
        until, pause = float("inf") if timeout is None else clock() + timeout, RESULT_PAUSE_MIN
        while True:
            try:
                return await offload(lambda: self.result(0))
            except Unreachable:
                if clock() >= until:
                    raise
            except TimeoutError:
                if clock() >= until:
                    raise TimeoutError(f"{self.job.name} (task {self.id}) has not ended within {timeout} s") from None
            await asyncio.sleep(min(pause, until - clock()))
            pause = min(1.5 * pause, RESULT_PAUSE_MAX)

    def cancel(self) -> None:
        """Cancels the call, and stops it if it is running. A call that has already ended keeps its result."""
        self._check_job()
        with suppress(WrongState):
            self._backend.dequeue(self.id, kill=True)

    async def acancel(self) -> None:
        """Async version of :meth:`cancel`."""
        await offload(self.cancel)

    def _check_job(self) -> None:
        """Raises ``NotFound`` if the task belongs to another job. Without this check, a user who supplies a task id could read or cancel
        unrelated tasks.
        """
        if not self._needs_check:
            return
        match self._backend.get_task(self.id):
            case {"document": {"action": {"payload": {"job": self.job.name}}}}:
                return
        raise NotFound({"status": 404, "code": "not_found", "detail": f"task {self.id} is not a call of {self.job.name}"})


async def offload(function: Callable[[], R]) -> R:
    """Runs a blocking function in a thread pool, and awaits its result."""
    return await asyncio.wrap_future(_thread_pool(os.getpid()).submit(contextvars.copy_context().run, function))


@functools.cache
def _thread_pool(process: int) -> ThreadPoolExecutor:
    """Returns the thread pool for the given process id. Each process needs its own pool, because threads do not survive a fork."""
    return ThreadPoolExecutor(ASYNC_REQUESTS_MAX, f"sched-{process}")


def _timeout_seconds(timeout: Duration | None) -> float | None:
    return timeout if timeout is None or isinstance(timeout, (int, float)) else to_seconds(timeout)


def _check_names(options: Mapping[str, object], known: type) -> None:
    if unknown := options.keys() - known.__annotations__.keys():
        raise TypeError(f"unknown option {min(unknown)!r}; expected {', '.join(known.__annotations__)}")


def _pick(options: Mapping[str, Any], *names: str, durations: Iterable[str] = ()) -> dict[str, Any]:
    plain = {name: options[name] for name in names if name in options}
    return plain | {name: format_duration(options[name]) for name in durations if name in options}
