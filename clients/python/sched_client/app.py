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
from ._internal.hooks import FAILURE_JOB, logging_errors, to_hook
from ._internal.threads import offload
from .client import Client, Record
from .context import Context, GiveUp
from .errors import Refused
from .job import Call, Handle, Job, JobOptions, P, R

__all__ = [
    "App",
    "AttemptHook",
    "EnqueueHook",
    "Failure",
    "JobDecorator",
    "ProcessHook",
]


@dataclass(frozen=True)
class Failure:
    """A run that has failed for good, as :meth:`App.on_failure` passes it to a hook."""

    job: str
    """Name of the job, without the name of the app."""

    run: str
    """Id of the run, such as ``"42:7"``."""

    args: Any
    """The arguments as JSON values, by name.

    It is ``None`` for a run of the job's own schedule.
    """

    reason: str
    """Why the run has failed.

    Examples are ``KeyError in charge (shop.py:42): 'card'`` and
    ``exceeded its time limit of 2 s``. Any release may reword it.
    """

    error_type: str | None = None
    """Name of the class of the exception that the job has raised.

    It is ``None`` if the run has failed in another way, as by a crash or a time limit.
    """

    is_cancelled: bool = False
    """Whether the run has not failed, but was cancelled."""


EnqueueHook = Callable[[Sequence[Call[Any]], dict[str, str]], Iterator[None]]
"""A generator for :meth:`App.around_enqueue`."""

AttemptHook = Callable[[Context], Iterator[None]]
"""A generator for :meth:`App.around_attempt`."""

ProcessHook = Callable[[], Iterator[None]]
"""A generator for :meth:`App.around_process`."""

FailureHook = TypeVar("FailureHook", bound=Callable[[Failure], object])


class JobDecorator(Protocol):
    """The decorator that :meth:`App.job` returns. It keeps the function's types."""

    @overload
    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Job[P, R, Coroutine[Any, Any, R]]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Job[P, R, R]: ...


class App:
    """A set of jobs that are deployed together.

    The app connects to the cluster on its first request. To run its jobs, start a
    worker with ``python -m sched_client worker MODULE:APP``.

    Example:
        >>> from sched_client import App, testing
        >>> app = App("shop")
        >>> @app.job()
        ... def add(a: int, b: int) -> int:
        ...     return a + b
        >>> with testing.capture(app, inline=True):
        ...     add.enqueue(2, 3).result()
        5
    """

    def __init__(self, name: str, client: Client | None = None) -> None:
        """Creates an app without jobs.

        Args:
            name: Name of the jobs' default queue, and the prefix of their names in the
                cluster. It has 1 to 64 letters, digits, ``-`` and ``_``.
            client: Connection to the cluster. By default, the environment variables
                or the login of ``schedcli`` configure one.

        Raises:
            ValueError: The name is not valid.
        """
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
            raise ValueError(
                f"{name!r} is not the name of an application; "
                "expected 1 to 64 letters, digits, - and _"
            )

        self.name = name
        """Name of the app."""
        self.jobs: dict[str, Job[..., Any, Any]] = {}
        """The app's jobs, by name."""

        self._client = client
        self._failure_hooks: list[Callable[[Failure], object]] = []
        self._internals = AppState(lambda: self.client)

    @property
    def client(self) -> Client:
        """The app's connection to the cluster.

        It is the client that was passed to the constructor, or else one that the
        current environment variables configure.
        """
        if self._client:
            return self._client

        names = ("SCHED_ENDPOINT", "SCHED_TOKEN", "SCHED_NAMESPACE")
        return _default_client(*map(os.environ.get, names))

    def job(
        self, _function: None = None, /, **options: Unpack[JobOptions]
    ) -> JobDecorator:
        """Returns a decorator that makes a plain or ``async`` function a job.

        The function's type hints say how its arguments and result are encoded. Put this
        decorator above all others. A job can run twice if its worker dies.

        Args:
            **options: Tries, limits and schedule; see :class:`JobOptions`.

        Returns:
            A decorator that turns the function into a :class:`Job`.

        Raises:
            TypeError: The parentheses are missing, an option is unknown or has a wrong
                type, or the function is a generator.
            ValueError: The app already has a job with this name, or ``cron``, ``tz``
                and ``every`` do not fit together.

        Example:
            >>> from sched_client import App
            >>> app = App("shop")
            >>> @app.job(tries=5, time_limit="2m", rate="10/s")
            ... def send_invoice(order: int) -> None: ...
            >>> @app.job(cron="0 3 * * *", tz="Europe/Berlin")
            ... async def clean_up() -> None: ...
            >>> send_invoice.task_name
            'shop.send_invoice'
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
        """Enqueues calls in batches, which needs fewer requests than one by one.

        Args:
            calls: Calls from :meth:`Job.prepare`. All are prepared, and so validated,
                before anything is sent.

        Returns:
            A handle for each call, in the same order.

        Raises:
            PartlyEnqueued: A batch has failed after earlier ones were enqueued.
            SchedError: The cluster has refused the request, or cannot be reached.

        Example:
            >>> from sched_client import App, testing
            >>> app = App("shop")
            >>> @app.job()
            ... def square(number: int) -> int:
            ...     return number * number
            >>> with testing.capture(app, inline=True):
            ...     handles = app.enqueue_many(square.prepare(n) for n in range(4))
            >>> [handle.result() for handle in handles]
            [0, 1, 4, 9]
        """
        calls = list(calls)
        backend = self._internals.backend
        runs = self._internals.send(calls, backend.enqueue_calls)

        return [
            Handle(run, call.job, backend)
            for call, run in zip(calls, runs, strict=True)
        ]

    async def aenqueue_many(self, calls: Iterable[Call[R]]) -> list[Handle[R]]:
        """Async version of :meth:`enqueue_many`.

        Args:
            calls: Calls from :meth:`Job.prepare`. All are prepared, and so validated,
                before anything is sent.

        Returns:
            A handle for each call, in the same order.

        Raises:
            PartlyEnqueued: A batch has failed after earlier ones were enqueued.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        prepared = list(calls)
        return await offload(lambda: self.enqueue_many(prepared))

    def around_enqueue(self, hook: EnqueueHook) -> EnqueueHook:
        """Adds a hook around each enqueue.

        If the hook raises an error, that is logged, and the calls are still enqueued.

        Args:
            hook: A generator that yields once. It gets the calls and their common
                headers, which it may change before its ``yield``. The headers of a call
                have at most 4 KiB.

        Returns:
            The hook, so that this method works as a decorator.

        Raises:
            TypeError: The hook is not a generator function, or is ``async``.

        Example:
            >>> from sched_client import App, current, testing
            >>> app = App("shop")
            >>> @app.around_enqueue
            ... def pass_tenant(calls, headers):
            ...     headers["tenant"] = "acme"
            ...     yield
            >>> @app.job()
            ... def tenant() -> str:
            ...     return current().headers["tenant"]
            >>> with testing.capture(app, inline=True):
            ...     tenant.enqueue().result()
            'acme'
        """
        harmless_hook = functools.partial(logging_errors, to_hook(hook))
        self._internals.hooks.enqueue.append(harmless_hook)
        return hook

    def around_attempt(self, hook: AttemptHook) -> AttemptHook:
        """Adds a hook around each attempt.

        The hook's errors count as the job's. It can replace the job's exception with
        another, but cannot make the job succeed. The first hook is the outermost.

        Args:
            hook: A generator that yields once, and gets the attempt's :class:`Context`.
                Its ``yield`` raises what the job raises.

        Returns:
            The hook, so that this method works as a decorator.

        Raises:
            TypeError: The hook is not a generator function, or is ``async``.

        Example:
            >>> from sched_client import App, testing
            >>> app = App("shop")
            >>> @app.around_attempt
            ... def announce(context):
            ...     print("starting", context.job)
            ...     yield
            >>> @app.job()
            ... def clean_up() -> None: ...
            >>> with testing.capture(app, inline=True):
            ...     handle = clean_up.enqueue()
            starting clean_up
        """
        self._internals.hooks.attempt.append(to_hook(hook))
        return hook

    def around_process(self, hook: ProcessHook) -> ProcessHook:
        """Adds a hook around the life of each process of a worker.

        Args:
            hook: A generator without parameters that yields once. It starts with the
                process, and continues when the process exits in an orderly way.

        Returns:
            The hook, so that this method works as a decorator.

        Raises:
            TypeError: The hook is not a generator function, or is ``async``.
        """
        self._internals.hooks.process.append(to_hook(hook))
        return hook

    def on_failure(self, hook: FailureHook) -> FailureHook:
        """Adds a hook for each run that has failed for good.

        It is also called after a crash, a time limit or an expiry. A cancelled run
        reaches it only if it had begun, or has an ``external_id``.
        These hooks run at least once, on any worker of the run's queue, as the job
        ``APP.on_failure`` with three tries.

        Args:
            hook: A plain or ``async`` function that gets a :class:`Failure`.

        Returns:
            The hook, so that this method works as a decorator.

        Raises:
            ValueError: The app has a job of its own with the name ``on_failure``.
        """
        if not self._failure_hooks:
            register = self.job(name=FAILURE_JOB, tries=3)
            register(self._call_failure_hooks)

        self._failure_hooks.append(hook)
        return hook

    def _call_failure_hooks(self, run: str) -> Any:
        """The function of the job ``APP.on_failure``, which gets a failed run's id.

        Hooks are plain or ``async``, and the two kinds must run in different places:

        1. Plain hooks must run outside of an event loop, because libraries such as
           Django's ORM refuse to run inside one. So this function is not ``async``,
           and calls them itself.
        2. ``async`` hooks need an event loop. So this function returns a coroutine
           that awaits them, and the worker runs that coroutine afterwards.

        The return hint is ``Any``, because a job's hint describes its stored result.
        """
        record = self._read_own_run(run)
        # The run may have been retried in the meantime.
        if record.state not in ("FAILED", "LOST", "TERMINATED"):
            return None

        _app, _, job = record.name.partition(".")
        failure = Failure(
            job=job,
            run=run,
            args=record.get("args"),
            reason=record.get("reason") or "",
            error_type=record.get("error_type"),
            is_cancelled=record.state == "TERMINATED",
        )

        # Collect the errors, so that a failing hook does not keep the others from
        # running.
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

    def _read_own_run(self, run: str) -> Record:
        """Reads a run of this app. The worker's token may allow other namespaces."""
        client = self._internals.backend
        try:
            record = client.get_run(run)
            task = client.get_task(record.task)
        except Refused as error:
            if error.status != 404:
                raise
        else:
            is_of_app = (task.name or "").startswith(f"{self.name}.")
            if is_of_app and task.namespace == client.namespace:
                return record

        raise GiveUp(f"run {run} was deleted, or belongs to another application")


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
    """Returns a shared client, or a new one if the arguments have changed."""
    return Client()
