"""The broker ``sched://APP``, which turns task messages into calls."""

from __future__ import annotations

import bisect
import functools
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Protocol
from urllib.parse import urlsplit

from celery import _state

from ...app import App
from ...client import Client
from ...errors import Unreachable
from ...job import Call, Job
from ..access import internals_of
from ..encoding import check_size
from ..outbox import PREFIX
from .messages import OPTIONS_PROPERTY, Message

if TYPE_CHECKING:
    from ..django_outbox import DjangoOutbox

SCHEME = "sched"

_CLIENT_OPTIONS = ("endpoints", "token", "namespace", "deadline")
#: The keys of ``broker_transport_options`` that have an effect.
TRANSPORT_OPTIONS = (*_CLIENT_OPTIONS, "priority_order", "priority_steps", "outbox")
#: The options of a call that Celery has no word for.
_CALL_OPTIONS = ("key", "if_exists", "max_wait", "group_key")

#: With Redis, the priorities from one of these numbers up to the next are equal.
_PRIORITY_STEPS = (0, 3, 6, 9)
_PRIORITY_MAX = 100

#: How long a task tries to send another, in seconds. An outage must not break a chain.
#: It stays below the lifetime of the request's idempotency key.
_DEADLINE_IN_WORKER = 240.0

#: Adds a call to the open transaction of SQLAlchemy, inside ``in_transaction``.
ADD_TO_TRANSACTION = ContextVar[Callable[[Call[Any]], None] | None](
    "sched_client.add_to_transaction", default=None
)

_IS_OUTBOX_BYPASSED = ContextVar("sched_client.is_outbox_bypassed", default=False)

_brokers: dict[str, Broker] = {}


class RunningTask(Protocol):
    """What the broker needs to know of a task that sends messages."""

    #: The id of its run.
    run_id: str

    def keep_retry(self, message: Message, queue: str) -> bool:
        """Returns whether the task keeps a message back, as its own retry."""

    def note_refusal(self, message: Message, error: ValueError) -> None:
        """Learns of a message that is too large."""


class Broker:
    """One application's side of the cluster, which all its connections share."""

    #: Whether this process belongs to a worker.
    is_in_worker = False

    def __init__(self, name: str, options: Mapping[str, Any]) -> None:
        self._priority_order = options.get("priority_order", "redis")
        if self._priority_order not in ("redis", "rabbitmq"):
            raise ValueError(
                f"priority_order: {self._priority_order!r}; "
                'expected "redis" or "rabbitmq"'
            )
        self._priority_steps = sorted(options.get("priority_steps", _PRIORITY_STEPS))

        settings = {key: options[key] for key in _CLIENT_OPTIONS if key in options}
        if self.is_in_worker:
            settings.setdefault("deadline", _DEADLINE_IN_WORKER)
        self.app = App(name, Client(**settings) if settings else None)

        self._outbox = None
        if "outbox" in options:
            from ..django_outbox import DjangoOutbox

            self._outbox = DjangoOutbox(self.app, options["outbox"], queue=name)

        self.running_task: RunningTask | None = None
        """The task that this process runs."""

    @classmethod
    def named(cls, name: str, options: Mapping[str, Any]) -> Broker:
        """Returns the broker of an application. The first options that it gets stay."""
        if name not in _brokers:
            _brokers.setdefault(name, cls(name, options))
        return _brokers[name]

    @classmethod
    def of_celery(cls, celery_app: Any) -> Broker:
        """Returns the broker from which a Celery application reads its tasks."""
        name = name_in_url(celery_app.conf.broker_read_url)
        if name is None:
            raise ValueError(
                f"the broker of {celery_app.main or 'the application'} is not sched; "
                "expected broker_url = 'sched://APP'"
            )
        return cls.named(name, celery_app.conf.broker_transport_options)

    def queue_of(self, celery_queue: str) -> str:
        """Returns the name that one of Celery's queues has in the cluster."""
        return f"{self.app.name}.{celery_queue}"

    def send(self, message: Message, queue: str) -> None:
        """Enqueues a message, or adds it to an outbox."""
        add_to_transaction = ADD_TO_TRANSACTION.get()

        if _IS_OUTBOX_BYPASSED.get():
            self._to_call(message, queue).enqueue()
        elif add_to_transaction:
            add_to_transaction(self._to_call(message, queue))
        elif self._outbox and self._outbox.is_in_transaction:
            self._outbox.add_call(self._to_call(message, queue))
        elif self._outbox:
            self._enqueue_or_add(message, queue, self._outbox)
        else:
            self._to_call(message, queue).enqueue()

    def _enqueue_or_add(
        self, message: Message, queue: str, outbox: DjangoOutbox
    ) -> None:
        """Enqueues a message, or leaves it in the outbox if the cluster is away."""
        # The cluster may have got the call. The row has its request id, and so makes no
        # second one.
        id = os.urandom(16).hex()
        try:
            self._to_call(message, queue, request_id=PREFIX + id).enqueue()
        except Unreachable as outage:
            try:
                outbox.commit_call(self._to_call(message, queue, request_id=id))
            except Exception as error:
                # The caller expects the error of a broker.
                raise outage from error

    def _to_call(self, message: Message, queue: str, **more: str) -> Call[Any]:
        options = dict(message.properties.get(OPTIONS_PROPERTY) or {})
        unknown = options.keys() - _CALL_OPTIONS
        if unknown:
            raise TypeError(
                f"sched: unknown option {min(unknown)!r}; "
                f"expected {', '.join(_CALL_OPTIONS)}"
            )

        options["external_id"] = message.id
        options["queue"] = self.queue_of(queue)
        priority = self._convert_priority(message.priority)
        if priority:
            options["priority"] = priority
        eta = message.eta
        if eta and eta > datetime.now(UTC):
            options["at"] = eta

        arguments = message.to_arguments()
        try:
            check_size(f"{message.task}: the message", arguments)
        except ValueError as error:
            if self.running_task:
                self.running_task.note_refusal(message, error)
            raise

        job = self._find_job(message.task).options(**options)
        fields = job._call_fields  # noqa: SLF001 - `prepare` would encode arguments
        document = {"job": job.task_name, "args": arguments, **fields, **more}

        # At a full quota, a chain would otherwise wait in the slot that could free it.
        if self.running_task:
            document["continues"] = self.running_task.run_id
        return Call(job, document)

    def _find_job(self, task: str) -> Job[..., Any, Any]:
        """Returns the job of a task. Only a worker knows more than its name."""
        return self.app.jobs.get(task) or _job_without_code(self.app, task)

    def find_celery_apps(self) -> list[Any]:
        """Returns the Celery applications of this process that send to this broker."""
        apps = list(_state._get_active_apps())  # noqa: SLF001 - there is no public list
        return [
            app
            for app in apps
            if app.configured
            and name_in_url(app.conf.broker_write_url) == self.app.name
        ]

    def _convert_priority(self, priority: int) -> int:
        if self._priority_order == "redis":
            position = bisect.bisect(self._priority_steps, priority)
            priority = -self._priority_steps[max(0, position - 1)]
        return max(-_PRIORITY_MAX, min(priority, _PRIORITY_MAX))

    @property
    def client(self) -> Client:
        return internals_of(self.app).backend


@contextmanager
def bypassing_outbox() -> Iterator[None]:
    """Sends the messages of a block at once, whatever becomes of a transaction."""
    token = _IS_OUTBOX_BYPASSED.set(True)
    try:
        yield
    finally:
        _IS_OUTBOX_BYPASSED.reset(token)


def name_in_url(url: str | list[str] | None) -> str | None:
    """Returns the ``APP`` of ``sched://APP``, or ``None`` for another broker."""
    if not isinstance(url, str):
        return None

    parts = urlsplit(url)
    if parts.scheme != SCHEME:
        return None
    if parts.netloc.lower() != parts.hostname or parts.path.strip("/") or parts.query:
        raise ValueError(
            "the broker's URL has more than a name; expected sched://APP, with the "
            "address in SCHED_ENDPOINT and the token in SCHED_TOKEN"
        )
    return parts.hostname


@functools.lru_cache(maxsize=1000)
def _job_without_code(app: App, task: str) -> Job[..., Any, Any]:
    def run_elsewhere(**arguments: Any) -> None:
        raise TypeError(f"only a worker runs {task}")

    return Job(app, run_elsewhere, {"name": task})
