"""An application: jobs that are deployed together."""

import asyncio
import functools
import inspect
import os
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar, Unpack, overload

from ._internal.app_state import AppState
from ._internal.hooks import (
    FAILURE_JOB,
    logging_errors,
    to_hook,
)
from ._internal.threads import offload
from .client import Client
from .context import Context
from .job import Call, Handle, Job, JobOptions, P, R


@dataclass(frozen=True)
class Failure:
    """A run that has failed for good."""

    job: str
    run: str
    args: Any
    """The arguments as JSON values, by name. ``None`` for a run of the job's own schedule."""
    reason: str
    """For example ``KeyError in charge (shop.py:42): 'card'``, or ``exceeded its time limit of 2 s``."""


EnqueueHook = Callable[[Sequence[Call[Any]], dict[str, str]], Iterator[None]]
AttemptHook = Callable[[Context], Iterator[None]]
ProcessHook = Callable[[], Iterator[None]]
FailureHook = TypeVar("FailureHook", bound=Callable[[Failure], object])


class JobDecorator(Protocol):
    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Job[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Job[P, R, R]: ...


class App:
    """A set of jobs. ``name`` is the name of their queue, and the prefix for their
    names in the cluster. The app connects on its first request.
    """

    def __init__(self, name: str, client: Client | None = None) -> None:
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
            raise ValueError(
                f"{name!r} is not the name of an application; "
                "expected 1 to 64 letters, digits, - and _"
            )
        self.name = name
        self.jobs: dict[str, Job[..., Any, Any]] = {}

        self._client = client
        self._failure_hooks: list[Callable[[Failure], object]] = []
        self._internals = AppState(lambda: self.client)

    @property
    def client(self) -> Client:
        """The client that was passed to the constructor, or else a client that is
        configured from the current environment variables.
        """
        if self._client:
            return self._client

        names = ("SCHED_ENDPOINT", "SCHED_TOKEN", "SCHED_NAMESPACE")
        return _default_client(*map(os.environ.get, names))

    def job(
        self, _function: None = None, /, **options: Unpack[JobOptions]
    ) -> JobDecorator:
        """Returns a decorator that makes a plain or
        ``async`` function a job: ``@app.job(tries=5)``.
        """
        if _function is not None:
            raise TypeError("expected @app.job() with parentheses, and options by name")

        def register(function: Callable[..., Any], /) -> Any:
            job: Job[..., Any, Any] = Job(self, function, options)
            registered = self.jobs.setdefault(job.name, job)
            if registered is not job:
                raise ValueError(
                    f"{self.name} already has a job {job.name!r}; "
                    "give one of them another `name`"
                )
            return job

        return register

    def enqueue_many(self, calls: Iterable[Call[R]]) -> list[Handle[R]]:
        """Enqueues calls from :meth:`Job.prepare` in batches. All arguments are
        validated before anything is sent. If a later batch fails, this raises
        :class:`errors.PartlyEnqueued`.
        """
        calls = list(calls)
        backend = self._internals.backend
        runs = self._internals.send(calls, backend.enqueue_calls)
        return [
            Handle(run, call.job, backend)
            for call, run in zip(calls, runs, strict=True)
        ]

    async def aenqueue_many(self, calls: Iterable[Call[R]]) -> list[Handle[R]]:
        """Async version of :meth:`enqueue_many`."""
        prepared = list(calls)
        return await offload(lambda: self.enqueue_many(prepared))

    def around_enqueue(self, hook: EnqueueHook) -> EnqueueHook:
        """Adds a generator that gets the calls of each enqueue, and their common
        headers, which it may change before its ``yield``. If it raises an error, that
        is logged, and the calls are still enqueued.
        """
        harmless_hook = functools.partial(logging_errors, to_hook(hook))
        self._internals.hooks.enqueue.append(harmless_hook)
        return hook

    def around_attempt(self, hook: AttemptHook) -> AttemptHook:
        """Adds a generator that gets the context of each attempt. Its ``yield`` raises
        what the job raises, and its errors count as the job's.
        """
        self._internals.hooks.attempt.append(to_hook(hook))
        return hook

    def around_process(self, hook: ProcessHook) -> ProcessHook:
        """Adds a generator that starts with each process of a worker, and continues
        when that process exits in an orderly way.
        """
        self._internals.hooks.process.append(to_hook(hook))
        return hook

    def on_failure(self, hook: FailureHook) -> FailureHook:
        """Adds a plain or ``async`` function that gets each run that has failed for
        good, also after a crash, a time limit or an expiry. These hooks run at least
        once, on any worker of the run's queue, as the job ``APP.on_failure`` with three
        tries.
        """
        if not self._failure_hooks:
            register = self.job(name=FAILURE_JOB, tries=3)
            register(self._call_failure_hooks)
        self._failure_hooks.append(hook)
        return hook

    def _call_failure_hooks(self, run: str) -> Any:
        """Calls the plain hooks, and returns a coroutine that finishes the others."""
        record = self._internals.backend.get_run(run)
        # The run may have been retried in the meantime.
        if record.state not in ("FAILED", "LOST"):
            return None

        failure = Failure(
            job=record.name.partition(".")[2],
            run=run,
            args=record.get("args"),
            reason=record.get("reason") or "",
        )

        # Plain hooks run outside of the event loop, because libraries such as Django's
        # ORM refuse to run inside.
        errors = []
        pending = []
        for hook in self._failure_hooks:
            try:
                value = hook(failure)
            except Exception as error:
                errors.append(error)
            else:
                if inspect.isawaitable(value):
                    pending.append(value)

        return _finish_failure_hooks(pending, errors)


async def _finish_failure_hooks(
    pending: list[Awaitable[object]], errors: list[Exception]
) -> None:
    """Awaits the ``async`` hooks, and then raises the first error of any hook."""
    results = await asyncio.gather(*pending, return_exceptions=True)
    for result in [*errors, *results]:
        if isinstance(result, BaseException):
            raise result


@functools.lru_cache(maxsize=1)
def _default_client(*environment: str | None) -> Client:
    """Returns a shared client. The arguments only make a change invalidate the cache."""
    return Client()
