"""An application: jobs that are deployed together."""

import functools
import os
import re
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Protocol, Unpack, overload

from .client import Client
from .job import Backend, Call, Handle, Job, JobOptions, P, R, offload


class JobDecorator(Protocol):
    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Job[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Job[P, R, R]: ...


class App:
    """A set of jobs. ``name`` is the name of their queue, and the prefix for their names in the cluster. The app connects
    on its first request.
    """

    #: Whether ``_find_job`` can find jobs that are not in ``jobs`` yet.
    _imports_jobs = False

    def __init__(self, name: str, client: Client | None = None) -> None:
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
            raise ValueError(f"{name!r} is not the name of an application; expected 1 to 64 letters, digits, - and _")
        self.name = name
        self.jobs: dict[str, Job[..., Any, Any]] = {}
        self._client = client
        self._capture: Backend | None = None

    @property
    def client(self) -> Client:
        """The client that was passed to the constructor, or else a client that is configured from the current environment variables."""
        return self._client or _default_client(*map(os.environ.get, ("SCHED_ENDPOINT", "SCHED_TOKEN", "SCHED_NAMESPACE")))

    def job(self, _function: None = None, /, **options: Unpack[JobOptions]) -> JobDecorator:
        """Returns a decorator that makes a plain or ``async`` function a job: ``@app.job(tries=5)``."""
        if _function is not None:
            raise TypeError("expected @app.job() with parentheses, and options by name")

        def register(function: Callable[..., Any], /) -> Any:
            job: Job[..., Any, Any] = Job(self, function, options)
            if self.jobs.setdefault(job.name, job) is not job:
                raise ValueError(f"{self.name} already has a job {job.name!r}; give one of them another `name`")
            return job

        return register

    def enqueue_many(self, calls: Iterable[Call[R]]) -> list[Handle[R]]:
        """Enqueues calls from :meth:`Job.prepare` in batches. All arguments are validated before anything is sent. If a later batch
        fails, this raises :class:`errors.PartlyEnqueued`.
        """
        calls, backend = list(calls), self._backend
        runs = backend.enqueue_calls(call.document for call in calls)
        return [Handle(run, call.job, backend) for call, run in zip(calls, runs, strict=True)]

    async def aenqueue_many(self, calls: Iterable[Call[R]]) -> list[Handle[R]]:
        """Async version of :meth:`enqueue_many`."""
        prepared = list(calls)
        return await offload(lambda: self.enqueue_many(prepared))

    @property
    def _backend(self) -> Backend:
        return self._capture or self.client

    def _find_job(self, name: str) -> Job[..., Any, Any] | None:
        return self.jobs.get(name)

    def _queues(self) -> set[str]:
        return {job.queue for job in self.jobs.values()} or {self.name}


@functools.lru_cache(maxsize=1)
def _default_client(*environment: str | None) -> Client:
    return Client()
