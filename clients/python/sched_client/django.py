"""A backend for Django's Tasks framework.

To start a worker for it, run ``python -m sched_client worker sched_client.django:app``.

Each Django task becomes a job, named after its module and function. Django's
``TaskResult`` has more fields than a run, so the job's arguments and result wrap those
of the task:

- The job's arguments are the *call*: the task's ``args`` and ``kwargs``, with the
  options and times of the enqueue.
- The job's result is the *state*: the task's return value, with the errors and the
  start of its tries. A failed try reports a state too, which the next try continues.

So this backend needs no database table, except for its outbox.
"""

from __future__ import annotations

import functools
import inspect
import json
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from importlib import import_module
from typing import TYPE_CHECKING, Any, Self, cast

import django
from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured
from django.db import close_old_connections, reset_queries, transaction
from django.utils import timezone
from django.utils.module_loading import autodiscover_modules, import_string

from ._internal.attempt import current_attempt
from ._internal.definition import JobDefinition
from ._internal.django_outbox import DjangoOutbox
from ._internal.encoding import (
    UNSTORED,
    Duration,
    check_json,
    check_size,
    require_stored,
    to_json,
    unstored_result,
)
from ._internal.failures import cause_of, unwrap_decision
from ._internal.hooks import log
from ._internal.outbox import PREFIX
from ._internal.threads import offload
from .app import App
from .client import Client
from .context import Context, ErrorClasses, Snooze, Stopped
from .errors import JobCancelled, JobFailed, NotFound, WrongArguments
from .job import Call, Handle, Job, JobOptions

if TYPE_CHECKING or django.VERSION >= (6, 0):
    from django.tasks import (
        DEFAULT_TASK_QUEUE_NAME,
        TaskContext,
        TaskResult,
        TaskResultStatus,
        base,
        signals,
        task_backends,
    )
    from django.tasks.backends import immediate
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.exceptions import TaskResultDoesNotExist
    from django.utils.json import normalize_json
else:
    # Django 5.2 gets the Tasks framework from the package django-tasks.
    from django_tasks import (
        DEFAULT_TASK_QUEUE_NAME,
        TaskContext,
        TaskResult,
        TaskResultStatus,
        base,
        signals,
        task_backends,
    )
    from django_tasks.backends import immediate
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.exceptions import TaskResultDoesNotExist
    from django_tasks.utils import normalize_json

if TYPE_CHECKING:
    DjangoTask = base.Task[Any, Any]
    DjangoResult = TaskResult[Any, Any]
else:
    DjangoTask = base.Task
    DjangoResult = TaskResult

__all__ = ["Backend", "ImmediateBackend", "Result", "Task", "app"]

#: Maximum size of all errors in a result, and of the end of each traceback. The result
#: of a failed try must stay below 16 KiB.
ERROR_BYTES_MAX = 16_000
TRACEBACK_BYTES_MAX = 3000
#: Django's result shows the arguments of a finished call, but the cluster keeps them
#: whole only up to 1 KiB. So a successful try copies arguments between these sizes into
#: the job's result. With larger ones, the finished result shows no arguments.
COPIED_CALL_BYTES_MIN = 1024
COPIED_CALL_BYTES_MAX = 64 * 1024

#: The keys of the setting ``OPTIONS``, in lower case.
_BACKEND_OPTIONS = {
    "app",
    "endpoints",
    "token",
    "namespace",
    "deadline",
    "hooks",
    "modules",
    "outbox",
}
#: The options of ``Job.options`` that ``Task.using`` accepts.
_CALL_OPTIONS = ("expires", "tries", "key", "if_exists", "max_wait", "group_key")
#: Django's status for each state of a run. All other states count as failed.
_STATUSES = {
    "PENDING": TaskResultStatus.READY,
    "ASSIGNED": TaskResultStatus.RUNNING,
    "RUNNING": TaskResultStatus.RUNNING,
    "FINISHED": TaskResultStatus.SUCCESSFUL,
}

#: The declared tasks, keyed by the backend's alias and the task's module path.
_declared: dict[tuple[str, str], DjangoTask] = {}
#: Django creates a backend for each thread. Caching the client lets these backends
#: share their connections.
_shared_client = functools.cache(Client)


@dataclass(frozen=True, slots=True, kw_only=True)
class Task(DjangoTask):
    """A Django task that also accepts the options of :meth:`App.job`.

    Django's ``@task`` creates it. A duration is a text such as ``"90s"``, a
    ``timedelta``, or a number of seconds.
    """

    tries: int = 1
    """Maximum number of tries, including the first."""

    retry_delay: Duration | None = None
    """Delay before the second try, which then doubles. Default: the cluster's, 10 s."""

    retry_on: ErrorClasses | None = None
    """The exceptions that get another try. Default: all."""

    time_limit: Duration | None = None
    """Longest attempt. One that takes longer is stopped, and fails. Default: none."""

    progress_timeout: Duration | None = None
    """Longest time between calls of :meth:`Context.progress`. Default: none."""

    lease: Duration | None = None
    """How long the cluster waits for a silent worker. Default: 10 s."""

    rate: str | None = None
    """Maximum starts per time in the cluster, such as ``"10/s"``. Default: no limit."""

    concurrency: int | None = None
    """Maximum number of runs at once in the whole cluster. Default: no limit."""

    group_key_rate: str | None = None
    """Like ``rate``, for each ``group_key``. Both hold at once. Default: no limit."""

    group_key_concurrency: int | None = None
    """Like ``concurrency``, for each ``group_key``. Default: no limit."""

    group_key_ordered: bool | None = None
    """Whether the calls of each ``group_key`` run one by one, in strict order."""

    cron: str | None = None
    """A cron expression that makes the task periodic. It excludes ``every``."""

    tz: str | None = None
    """Time zone of ``cron``. Default: the setting ``TIME_ZONE``."""

    every: Duration | None = None
    """An interval that makes the task periodic. It excludes ``cron``."""

    policy: Mapping[str, Any] | None = None
    """Any other policy of the cluster, such as ``{"delivery": "at-most-once"}``."""

    call_options: tuple[tuple[str, Any], ...] = ()
    """The options for :meth:`Job.options` from :meth:`using`, as names and values."""

    def using(self, **options: Any) -> Self:
        """Returns a copy of the task with other options for its calls.

        Args:
            **options: Those of Django, and also ``expires``, ``tries``, ``key``,
                ``if_exists``, ``max_wait`` and ``group_key`` of :class:`CallOptions`.

        Returns:
            The copy. This task stays as it is.
        """
        call_options = list(self.call_options)
        for name in _CALL_OPTIONS:
            if name in options:
                call_options.append((name, options.pop(name)))

        task = cast(Self, DjangoTask.using(self, **options))
        return replace(task, call_options=tuple(call_options))

    @property
    def job(self) -> Job[..., Any, Any]:
        """The task's job, which has ``find``, ``answer`` and ``unschedule``."""
        backend = cast(Backend, self.get_backend())
        return backend.app.add_job(self)

    def prepare(self, /, *args: Any, **kwargs: Any) -> Call[Any]:
        """Encodes the arguments of a call, without enqueuing it.

        Args:
            *args: The task's positional arguments, as JSON values.
            **kwargs: The task's keyword arguments, as JSON values.

        Returns:
            A call for :meth:`Call.schedule` and :func:`steps.gather`.

        Raises:
            TypeError: An argument is not a JSON value.
            WrongArguments: The arguments have more than 1 MiB.
        """
        backend = cast(Backend, self.get_backend())
        job, call = _prepare(backend, self, args, kwargs)
        return job.prepare(**call)


class Result(DjangoResult):
    """Django's task result, with access to the call in the cluster."""

    __slots__ = ()

    @property
    def return_value(self) -> Any:
        """What the task has returned.

        Raises:
            ValueError: The task has failed, or has not finished yet.
            ResultNotStored: The value was too large or not a JSON value, or the cluster
                had no room for it.
        """
        return require_stored(super().return_value)

    def handle(self) -> Handle[Any]:
        """Returns the call's handle, which has ``status`` and ``cancel``.

        Returns:
            The handle. Its methods raise :class:`NotFound` while the call is in the
            outbox.
        """
        backend = cast(Backend, self.task.get_backend())
        job = backend.app.add_job(self.task)
        return job.handle(_find_run(backend.app, self.id))


class Backend(BaseTaskBackend):
    """The backend that runs Django's tasks on a cluster.

    Its ``OPTIONS`` in the setting ``TASKS`` are:

    - ``APP``, required: the name of the application, as for :class:`App`.
    - ``ENDPOINTS``, ``TOKEN``, ``NAMESPACE``, ``DEADLINE``: as for :class:`Client`.
    - ``HOOKS``: paths of functions that take the :class:`App`, and add hooks to it.
    - ``MODULES``: modules with tasks that workers import, beside the module ``tasks``
      of each installed application.
    - ``OUTBOX``: alias of a database in whose transactions ``enqueue`` takes part.
    """

    task_class = Task
    supports_defer = True
    supports_priority = True
    supports_async_task = True
    supports_get_result = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        """Creates the backend. Django does this once for each thread.

        Args:
            alias: The backend's key in the setting ``TASKS``.
            params: The value for that key.

        Raises:
            ImproperlyConfigured: ``APP`` is missing, an option is unknown, or the
                outbox lacks its database or its entry in ``INSTALLED_APPS``.
        """
        super().__init__(alias, params)

        # Lists become tuples, because the cache of clients needs hashable values.
        options = {
            key.lower(): tuple(value) if isinstance(value, list) else value
            for key, value in self.options.items()
        }
        if "app" not in options or options.keys() - _BACKEND_OPTIONS:
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}]['OPTIONS']: expected APP, and optionally "
                "ENDPOINTS, TOKEN, NAMESPACE, DEADLINE, HOOKS, MODULES and OUTBOX"
            )

        name = str(options.pop("app"))
        self._hook_paths = options.pop("hooks", ())
        options.pop("modules", None)
        database = options.pop("outbox", None)
        _check_one_outbox(name, database)

        # The remaining options are those of a client.
        client = _shared_client(**options) if options else None

        self._app = _TaskApp(self, name, client)
        self.outbox = _Outbox(self._app, str(database)) if database else None
        """The outbox if the option ``OUTBOX`` is set, or else ``None``."""

    @functools.cached_property
    def app(self) -> _TaskApp:
        """The app that has the backend's jobs and hooks."""
        # Import the hooks only now, because their modules may declare tasks.
        functions = [import_string(path) for path in self._hook_paths]
        for add_hooks in functions:
            add_hooks(self._app)
        return self._app

    def validate_task(self, task: DjangoTask) -> None:
        """Checks a task as Django does, and notes it for the workers.

        Args:
            task: A new task, or one that is enqueued.

        Raises:
            InvalidTask: The task's function, queue, priority or time is not acceptable.
        """
        super().validate_task(task)
        # Register the task here, because Django keeps no list of tasks, but calls this
        # method for every new task.
        _declared.setdefault((self.alias, task.module_path), task)

    def enqueue(self, task: DjangoTask, args: Any, kwargs: dict[str, Any]) -> Result:
        """Sends a call to the cluster, or adds it to the outbox if there is one.

        Args:
            task: The task to call.
            args: Its positional arguments, as JSON values.
            kwargs: Its keyword arguments, as JSON values.

        Returns:
            The call's result, with the status ``READY``.

        Raises:
            TypeError: An argument is not a JSON value.
            WrongArguments: The arguments have more than 1 MiB.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        result = self._submit(task, args, kwargs)
        signals.task_enqueued.send_robust(type(self), task_result=result)
        return result

    async def aenqueue(
        self, task: DjangoTask, args: Any, kwargs: dict[str, Any]
    ) -> Result:
        """Async version of :meth:`enqueue`.

        Args:
            task: The task to call.
            args: Its positional arguments, as JSON values.
            kwargs: Its keyword arguments, as JSON values.

        Returns:
            The call's result, with the status ``READY``.

        Raises:
            TypeError: An argument is not a JSON value.
            WrongArguments: The arguments have more than 1 MiB.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        submit = functools.partial(self._submit, task, args, kwargs)

        # The thread that all synchronous code shares has the database connection, but
        # it must not wait for a cluster that is down.
        if self.outbox:
            result = await sync_to_async(submit)()
        else:
            result = await offload(submit)

        await signals.task_enqueued.asend_robust(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Result:
        """Reads the current result of a call.

        Args:
            result_id: The result's id. One from the outbox works only for 24 hours
                after its relay.

        Returns:
            The result, with its status, times and errors.

        Raises:
            TaskResultDoesNotExist: No call of this backend's tasks has the id.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        in_outbox = self.outbox.find(result_id) if self.outbox else None
        return self._read_result(result_id, in_outbox)

    async def aget_result(self, result_id: str) -> Result:
        """Async version of :meth:`get_result`.

        Args:
            result_id: The result's id. One from the outbox works only for 24 hours
                after its relay.

        Returns:
            The result, with its status, times and errors.

        Raises:
            TaskResultDoesNotExist: No call of this backend's tasks has the id.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        in_outbox = None
        if self.outbox:
            in_outbox = await sync_to_async(self.outbox.find)(result_id)
        return await offload(lambda: self._read_result(result_id, in_outbox))

    def _read_result(
        self, result_id: str, in_outbox: Mapping[str, Any] | None
    ) -> Result:
        """Builds a result from the call in the outbox, or else from its run."""
        try:
            run = in_outbox or self.app.client.get_run(_find_run(self.app, result_id))
        except NotFound:
            raise TaskResultDoesNotExist(result_id) from None

        app_name, _, path = (run.get("name") or "").partition(".")
        task = _import_task(path) if app_name == self.app.name else None
        if not task:
            raise TaskResultDoesNotExist(result_id)

        # Long arguments of a finished call exist only as a copy in its result.
        state = run.get("result") or {}
        call = run.get("args") or state.get("call", {})

        result = _build_result(self, task, result_id, call)
        _copy_run(result, run)
        return result

    def _submit(self, task: DjangoTask, args: Any, kwargs: dict[str, Any]) -> Result:
        job, call = _prepare(self, task, args, kwargs)
        call["enqueued_at"] = _to_aware(timezone.now()).isoformat()
        # The id is known only once the call is enqueued.
        result = _build_result(self, task, id="", call=call)

        if self.outbox:
            id = self.outbox.add(job, call)
        else:
            id = job.enqueue(**call).id

        _update(result, id=id)
        return result


class ImmediateBackend(immediate.ImmediateBackend):
    """A backend for tests, which accepts the options of :class:`Task`.

    It runs a task in this process, when its transaction commits.
    """

    task_class = Task

    def _execute_task(self, task_result: DjangoResult) -> None:
        execute = super()._execute_task  # type: ignore[misc]  # The stubs lack it.
        transaction.on_commit(
            lambda: execute(task_result), using=self.options.get("OUTBOX")
        )


class _Outbox(DjangoOutbox):
    """The outbox of a backend, which also finds the results of its rows."""

    def __init__(self, app: _TaskApp, alias: str) -> None:
        # The app's own queue comes first, if the backend has it.
        queue = min(map(app.queue_of, app.backend.queues), default=app.name)
        super().__init__(app, alias, queue)

    def add(self, job: _TaskJob, call: Mapping[str, Any]) -> str:
        """Adds a call to the current transaction, and returns the id of its result."""
        key = os.urandom(16).hex()
        result_id = PREFIX + key
        prepared = job.options(request_id=key).prepare(**call, id=result_id)

        self.add_call(prepared)
        return result_id

    def answer(self, task: DjangoTask, name: str, value: object, *, key: Any) -> None:
        """Adds an answer for a task's call with a key to the current transaction."""
        job = f"{self._app.name}.{task.module_path}"
        self._rows.create(**self._answer_row(job, name, value, key))

    def find(self, result_id: str) -> dict[str, Any] | None:
        """Describes a call like a run, if it still is in the table."""
        if not _is_of_outbox(result_id):
            return None

        start = f'{{"request_id":"{result_id}"'
        row = self._rows.filter(document__startswith=start).first()
        if not row:
            return None

        call = json.loads(row.document)
        return {"name": call["job"], "args": call["args"], "state": "PENDING"}


def _is_of_outbox(result_id: str) -> bool:
    return bool(re.fullmatch(PREFIX + "[0-9a-f]{32}", str(result_id)))


class _TaskJob(Job[..., Any, Any]):
    """The job that runs a Django task."""

    def __init__(self, app: _TaskApp, task: DjangoTask) -> None:
        def run(**call: Any) -> Any:
            return _execute(app.backend, task, call)

        self.task = task
        super().__init__(app, run, _job_options(app, task))
        self.__module__ = task.func.__module__

    def _define(self, options: JobOptions) -> JobDefinition:
        return _TaskDefinition(self.app.name, self.function, options, self.task)


def _job_options(app: _TaskApp, task: DjangoTask) -> JobOptions:
    """Returns the options of the job that runs a task."""
    options: dict[str, Any] = {}
    for name in JobOptions.__annotations__:
        value = getattr(task, name, None)
        if value is not None:
            options[name] = value

    options["name"] = task.module_path
    options["queue"] = app.queue_of(task.queue_name)
    options["priority"] = int(task.priority)

    options.setdefault("tries", 1)
    if "cron" in options:
        options.setdefault("tz", settings.TIME_ZONE)
    return cast(JobOptions, options)


class _TaskDefinition(JobDefinition):
    """The definition of a task's job, whose arguments and result wrap the task's."""

    def __init__(
        self,
        app_name: str,
        function: Callable[..., Any],
        options: JobOptions,
        task: DjangoTask,
    ) -> None:
        super().__init__(app_name, function, options)
        self._takes_context = task.takes_context
        # Do not look through decorators, because they can supply arguments.
        self._task_signature = inspect.signature(task.func, follow_wrapped=False)

    def describe(self) -> dict[str, Any]:
        parameters = [
            (parameter.name, parameter.kind, parameter.default is parameter.empty)
            for parameter in self._task_signature.parameters.values()
        ]
        return super().describe() | {"parameters": parameters}

    def decode_result(self, result: Any) -> Any:
        state = require_stored(result)
        return require_stored(state["value"])

    def bind(self, arguments: Any) -> Callable[[], Any]:
        run = super().bind(arguments)

        call = arguments or {}
        context_args = [None] if self._takes_context else []
        try:
            self._task_signature.bind(
                *context_args, *call.get("args", []), **call.get("kwargs", {})
            )
        except TypeError as error:
            raise WrongArguments(f"{self.name}: {error}") from None
        return run


class _TaskApp(App):
    """The app that holds a backend's jobs.

    A worker imports a task that it does not know when the cluster has calls of it.
    """

    def __init__(self, backend: Backend, name: str, client: Client | None) -> None:
        super().__init__(name, client)
        self.backend = backend
        self._internals.import_job = self._import_job
        self._internals.extra_queues = set(map(self.queue_of, backend.queues))
        self.around_attempt(_clean_connections)

    def add_job(self, task: DjangoTask) -> _TaskJob:
        """Returns the job of a task.

        Its options are those of the declaration, even if ``task`` is a copy from
        ``using``.
        """
        path = task.module_path
        if path not in self.jobs:
            self.jobs[path] = _TaskJob(self, _import_task(path) or task)
        return cast(_TaskJob, self.jobs[path])

    def queue_of(self, name: str) -> str:
        """Returns the cluster's name for one of Django's queues."""
        return self.name if name == DEFAULT_TASK_QUEUE_NAME else f"{self.name}.{name}"

    def _import_job(self, name: str) -> None:
        task = _import_task(name)
        if task:
            self.add_job(task)


def app(alias: str = "default") -> App:
    """Sets up Django, and imports the module ``tasks`` of each installed application.

    Workers call this function, through ``sched_client.django:app``.

    Args:
        alias: The backend's key in the setting ``TASKS``.

    Returns:
        The app that holds the backend's jobs.

    Raises:
        ImproperlyConfigured: The backend is not a :class:`Backend`.
    """
    django.setup()
    autodiscover_modules("tasks")

    # Create the caches now, so that each job does not have to connect to them again.
    # Django keeps the caches in a context variable, which jobs inherit.
    caches.all()

    backend = task_backends[alias]
    if not isinstance(backend, Backend):
        raise ImproperlyConfigured(
            f"TASKS[{alias!r}]['BACKEND']: expected sched_client.django.Backend"
        )

    # Make a list first, because adding a job can import further tasks.
    tasks = [task for (owner, _), task in _declared.items() if owner == alias]
    for task in tasks:
        backend.app.add_job(task)
    return backend.app


def _prepare(
    backend: Backend, task: DjangoTask, args: Any, kwargs: dict[str, Any]
) -> tuple[_TaskJob, dict[str, Any]]:
    """Returns the job with the options of a call, and the job's arguments."""
    backend.validate_task(task)
    options = dict(getattr(task, "call_options", ()))
    job = backend.app.add_job(task).options(**options)

    # Send only what `using` has changed, so that the other options follow the deployed
    # code.
    if task.priority != job.task.priority:
        job = job.options(priority=int(task.priority))
    if task.queue_name != job.task.queue_name:
        job = job.options(queue=backend.app.queue_of(task.queue_name))

    call = {
        "args": normalize_json(args),
        "kwargs": normalize_json(kwargs),
        "using": {"priority": task.priority, "queue_name": task.queue_name},
    }
    if "tries" in options:
        call["tries"] = options["tries"]
    if task.run_after:
        run_after = _to_aware(task.run_after)
        job = job.options(at=run_after)
        call["run_after"] = run_after.isoformat()

    return job, call


def _find_run(app: App, result_id: str) -> str:
    """Returns the id of a result's run. The two differ for a call from the outbox."""
    if not _is_of_outbox(result_id):
        return result_id
    return app.client.find_run(request_id=result_id) or result_id


def _build_result(
    backend: Backend, task: DjangoTask, id: str, call: Mapping[str, Any]
) -> Result:
    """Returns the result of a call that has not started."""
    task_with_options = replace(
        task,
        backend=backend.alias,
        run_after=_parse_time(call.get("run_after")),
        **call.get("using", {}),
    )

    return Result(
        task=task_with_options,
        id=id,
        status=TaskResultStatus.READY,
        enqueued_at=_parse_time(call.get("enqueued_at")),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=call.get("args", []),
        kwargs=call.get("kwargs", {}),
        backend=backend.alias,
        errors=[],
        worker_ids=[],
    )


def _execute(
    backend: Backend, task: DjangoTask, call: Mapping[str, Any]
) -> dict[str, Any]:
    """Runs one attempt of a task, and returns the state to store as the job's result.

    If the task fails, this adds the error to the state for the next try, and raises it
    again. Django's ``task_finished`` is sent only if no further try follows.
    """
    attempt = current_attempt()
    result = _start(backend, task, call, attempt.context)
    context_args: list[Any] = (
        [TaskContext(task_result=result)] if task.takes_context else []
    )

    try:
        # A step that fails or has to wait unwinds the task with an `Interrupt`, and
        # `with replay` turns that into the real error or a snooze. The worker's own
        # `with replay` is outside of this function, too late for the `except` below.
        with attempt.replay or nullcontext():
            value = task.call(*context_args, *result.args, **result.kwargs)
    except BaseException as error:
        # A snooze or a stop is not an error of the task, so the state stays as it is.
        if isinstance(unwrap_decision(error), (Snooze, Stopped)):
            raise

        error_class = type(cause_of(error))
        result.errors.append(_to_task_error(error_class, traceback.format_exc()))

        tries = call.get("tries", getattr(task, "tries", 1))
        if not attempt.may_retry(error) or attempt.context.try_number >= tries:
            _finish(backend, result, TaskResultStatus.FAILED, value=None)
        attempt.result_for_next_try = _build_state(result, value=None)
        raise

    # Keep arguments that the cluster drops when the call finishes.
    must_copy_call = COPIED_CALL_BYTES_MIN <= len(to_json(call)) < COPIED_CALL_BYTES_MAX
    extra = {"call": call} if must_copy_call else {}

    # The task has done its work, so a value that cannot be stored must not fail it.
    try:
        state = _build_state(result, normalize_json(value), **extra)
    except Exception as error:
        state = _build_state(result, unstored_result(error), **extra)

    _finish(backend, result, TaskResultStatus.SUCCESSFUL, state["value"])
    return state


def _start(
    backend: Backend, task: DjangoTask, call: Mapping[str, Any], context: Context
) -> Result:
    """Returns the result of a try that starts now, and sends ``task_started``."""
    now = timezone.now()
    result = _build_result(backend, task, call.get("id", context.run), call)
    _update(
        result, status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now
    )

    _apply_state(result, context.last_result)
    # Django counts attempts by `worker_ids`. The earlier workers' names are not known.
    earlier_workers = [""] * (context.attempt_number - 1)
    result.worker_ids.extend([*earlier_workers, context.worker])

    signals.task_started.send_robust(type(backend), task_result=result)
    return result


def _finish(
    backend: Backend, result: Result, status: TaskResultStatus, value: Any
) -> None:
    """Marks a result as ended, and sends ``task_finished``."""
    _update(result, status=status, finished_at=timezone.now(), _return_value=value)
    signals.task_finished.send_robust(type(backend), task_result=result)


def _clean_connections(_: object) -> Iterator[None]:
    """Cleans up database connections around an attempt and its other hooks.

    Django does the same around a request.
    """
    reset_queries()
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


def _options_of_backends() -> list[dict[str, Any]]:
    """Returns the options of all backends in the settings, with keys in lower case."""
    return [
        {key.lower(): value for key, value in backend.get("OPTIONS", {}).items()}
        for backend in getattr(settings, "TASKS", {}).values()
    ]


def _check_one_outbox(app_name: str, database: object) -> None:
    """Refuses a second outbox of an app, because a worker relays only one."""
    for other in _options_of_backends():
        other_database = other.get("outbox") if other.get("app") == app_name else None
        if database and other_database and other_database != database:
            raise ImproperlyConfigured(
                f"TASKS: the APP {app_name!r} has an OUTBOX in two databases; "
                "give each backend an APP of its own"
            )


def _may_import(module: str) -> bool:
    """Whether a module is meant to hold tasks. Its name comes from the network."""
    if module in sys.modules:
        return True

    packages = [f"{config.name}.tasks" for config in apps.app_configs.values()]
    for options in _options_of_backends():
        packages += options.get("modules", ())

    return any(f"{module}.".startswith(f"{package}.") for package in packages)


def _import_task(path: str) -> DjangoTask | None:
    """Imports the task with this module path. Returns ``None`` if there is none."""
    module, _, name = path.rpartition(".")

    # Reject paths that contain `__main__`, because importing such a module would run a
    # program.
    parts = module.split(".")
    if "__main__" in parts or not all(part.isidentifier() for part in parts):
        return None
    if not _may_import(module):
        log.warning("the module of %r is not among the backend's MODULES", path)
        return None

    try:
        task = getattr(import_module(module), name, None)
    except ModuleNotFoundError as error:
        # Re-raise if the missing module is a dependency of the task's module. That is a
        # real error, and not an unknown task.
        if not path.startswith(f"{error.name}."):
            raise
        return None

    return task if isinstance(task, base.Task) else None


def _build_state(result: Result, value: Any, **fields: Any) -> dict[str, Any]:
    """Builds the job's result. It leaves out the oldest errors if they do not fit."""
    errors = [asdict(error) for error in result.errors]
    while len(to_json(errors)) > ERROR_BYTES_MAX:
        del errors[0]

    started_at = _to_aware(result.started_at or timezone.now()).isoformat()
    state = {
        "value": value,
        "errors": errors,
        "started_at": started_at,
        "attempts": result.attempts,
        **fields,
    }

    check_json(state)
    check_size("result", state)
    return state


def _apply_state(result: Result, state: Mapping[str, Any] | None) -> None:
    """Copies a state from ``_build_state`` back into a result."""
    if not state:
        return

    if UNSTORED in state:
        # The whole result is missing, because the cluster had no room for it, or
        # because a scheduled run has a lower limit than a call.
        _update(result, _return_value=state)
        return

    _update(
        result,
        errors=[base.TaskError(**error) for error in state["errors"]],
        started_at=_parse_time(state["started_at"]),
        _return_value=state["value"],
    )


def _copy_run(result: Result, run: Mapping[str, Any]) -> None:
    """Copies the workers, status, times and errors of a run into its result."""
    # Use empty worker names for older attempts, because nodes keep only the newest
    # attempts.
    workers = [attempt["worker"] for attempt in run.get("attempt_list", [])]
    forgotten_workers = [""] * (run.get("attempts", 0) - len(workers))
    result.worker_ids.extend(forgotten_workers + workers)

    status = _STATUSES.get(run["state"], TaskResultStatus.FAILED)
    run_started_at = _parse_time(run.get("started_at") or run.get("assigned_at"))
    _update(result, status=status, started_at=run_started_at)

    # The stored state, if there is one, has the start of the first try.
    state = run.get("result") or {}
    if run.get("reason_code") == "result_dropped":
        state = {UNSTORED: run["reason"]}
    _apply_state(result, state)

    starts = [time for time in (run_started_at, result.started_at) if time]
    _update(
        result,
        enqueued_at=result.enqueued_at or _parse_time(run.get("scheduled_at")),
        last_attempted_at=max(starts, default=None),
        finished_at=_parse_time(run.get("ended_at")) if result.is_finished else None,
    )

    # Add an error for an end that the task could not record itself.
    if run["state"] == "TERMINATED":
        result.errors.append(_to_task_error(JobCancelled, "the task was cancelled"))
    elif status == TaskResultStatus.FAILED and state.get("attempts") != result.attempts:
        reason = run.get("reason") or run["state"]
        result.errors.append(_to_task_error(JobFailed, reason))


def _to_task_error(kind: type, text: str) -> base.TaskError:
    tail = text.encode(errors="backslashreplace")[-TRACEBACK_BYTES_MAX:]
    return base.TaskError(
        exception_class_path=f"{kind.__module__}.{kind.__qualname__}",
        traceback=tail.decode(errors="ignore"),
    )


def _update(result: Result, **fields: Any) -> None:
    # Use `object.__setattr__` because the dataclass is frozen. Django's own backends do
    # the same.
    for name, value in fields.items():
        object.__setattr__(result, name, value)


def _to_aware(time: datetime) -> datetime:
    if timezone.is_aware(time):
        return time
    return timezone.make_aware(time, timezone.get_default_timezone())


def _parse_time(text: str | None) -> datetime | None:
    if text is None:
        return None

    time = datetime.fromisoformat(text)
    if settings.USE_TZ:
        return time
    return timezone.make_naive(time, timezone.get_default_timezone())
