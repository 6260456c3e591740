"""Runs a Celery task as a job.

Celery's tracer runs the task, and stores its state in the result backend. The run then
ends according to that state:

- ``SUCCESS``: it is finished.
- ``FAILURE``: it fails with the task's exception, unless the task ``throws`` that.
- ``RETRY``: it gets its next try, if the retry has the same body, queue and priority.
  Any other retry is a new call.
- ``REJECTED`` with ``requeue``: it is snoozed.
- Otherwise, as after ``Ignore`` or an expiry, it is neither finished nor failed.

A run can also end without the tracer, as by a crash or a cancel. The application's
``on_failure`` then tells Celery (:func:`report_end`).

An attempt leaves *notes* as its result: the envelope of the latest retry, and the
number of the attempt if Celery knows of its failure.
"""

import functools
import logging
import math
import signal
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from billiard.einfo import ExceptionInfo
from celery import signals, states
from celery.app import trace
from celery.backends.base import DisabledBackend
from celery.exceptions import (
    Reject,
    SoftTimeLimitExceeded,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.utils.time import rate as parse_rate
from celery.worker.request import Request
from kombu.serialization import prepare_accept_content

from ...app import Failure
from ...context import GiveUp, Retry, Snooze
from ...errors import WrongArguments
from ...job import Job, JobOptions
from ..access import internals_of
from ..attempt import AttemptState, current_attempt
from ..definition import LIMITS, JobDefinition
from ..encoding import to_json
from ..failures import Discard, describe_error
from ..process.messages import ALARM_SIGNAL, CeleryFlags
from ..version import hash_code
from .broker import Broker, bypassing_outbox
from .messages import OPTIONS_PROPERTY, Message, is_message

#: The most tries that a node allows. A further retry is a new call.
TRIES_MAX = 1000
#: A retry with a larger envelope is a new call. Notes have at most 16 KiB.
ENVELOPE_BYTES_MAX = 12 * 1024
#: The lease of a task without `acks_late`. Such a task goes on without contact, so the
#: cluster must be nearly sure of its worker's death before Celery hears of a failure.
AT_MOST_ONCE_LEASE = "2m"
#: The options of a job that Celery has no word for.
_JOB_OPTIONS = (*LIMITS, "lease", "progress_timeout", "policy")

_log = logging.getLogger("celery.worker.strategy")


class TaskJob(Job[..., Any, Any]):
    """The job that runs a Celery task."""

    def __init__(
        self, broker: Broker, task: Any, hostname: str, flags: CeleryFlags
    ) -> None:
        def run(**arguments: Any) -> None:
            _Execution(self, current_attempt()).run(arguments)

        self.broker = broker
        self.task = task
        self.hostname = hostname
        self.celery_queue = _find_queue(task)

        # Both send a message and then raise an exception, which rolls back the task's
        # transaction. That must not take the message with it.
        task.retry = bypassing_outbox()(task.retry)
        task.on_replace = bypassing_outbox()(task.on_replace)

        conf = task.app.conf
        self.time_limit = task.time_limit or flags["time_limit"] or conf.task_time_limit
        self.soft_time_limit = (
            task.soft_time_limit
            or flags["soft_time_limit"]
            or conf.task_soft_time_limit
        )
        self._accept = prepare_accept_content(conf.accept_content)

        super().__init__(broker.app, run, self._build_options())
        # Failures are grouped by their place in the package of the job's module.
        self.__module__ = task.__module__

    def _define(self, options: JobOptions) -> JobDefinition:
        return _TaskDefinition(self.app.name, self.function, options, self.task)

    def _build_options(self) -> JobOptions:
        task = self.task
        delivery = "at-least-once" if task.acks_late else "at-most-once"

        options: Any = {
            "name": task.name,
            "queue": self.broker.queue_of(self.celery_queue),
            "tries": _count_tries(task),
            # Celery decides which errors are retried.
            "retry_on": (),
        }
        if not task.acks_late:
            options["lease"] = AT_MOST_ONCE_LEASE
        if self.time_limit:
            options["time_limit"] = self.time_limit
        if parse_rate(task.rate_limit) and not task.app.conf.worker_disable_rate_limits:
            options["rate"] = _convert_rate(task.rate_limit)

        own_options = dict(getattr(task, OPTIONS_PROPERTY, None) or {})
        unknown = own_options.keys() - _JOB_OPTIONS
        if unknown:
            raise TypeError(
                f"{task.name}: sched: unknown option {min(unknown)!r}; "
                f"expected {', '.join(_JOB_OPTIONS)}"
            )

        options |= own_options
        options["policy"] = {"delivery": delivery, **own_options.get("policy", {})}
        job_options: JobOptions = options
        return job_options

    def build_request(self, message: Message, is_redelivered: bool = False) -> Any:
        """Returns Celery's request for a message, with what its worker would add."""
        kombu_message = message.to_kombu(self._accept, is_redelivered)
        request = Request(
            kombu_message, app=self.task.app, hostname=self.hostname, task=self.task
        )

        _args, _kwargs, canvas = kombu_message.payload
        request.request_dict.update(canvas or {}, is_eager=False)
        return request


class _TaskDefinition(JobDefinition):
    """Leaves arguments and results to Celery."""

    def __init__(
        self,
        app_name: str,
        function: Callable[..., Any],
        options: JobOptions,
        task: Any,
    ) -> None:
        super().__init__(app_name, function, options)
        self._task = task

    def describe(self) -> dict[str, Any]:
        return {
            "task": self.describe_task(),
            "code": hash_code(self._task.__module__),
            "on_crash": self._describe_crash(),
            "on_time_limit": self._describe_time_limit(),
        }

    def _describe_crash(self) -> dict[str, Any]:
        task = self._task
        if getattr(task, "retry_on_worker_lost", False):
            return {"delay": f"{task.default_retry_delay}s"}
        if task.acks_late and task.reject_on_worker_lost:
            return {"outcome": "crashed"}
        return {"retry": False, "error_type": WorkerLostError.__name__}

    def _describe_time_limit(self) -> dict[str, Any]:
        task = self._task
        # Celery 5.7 has split this setting.
        acks = getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout)
        if task.acks_late and not acks:
            return {"outcome": "crashed"}
        return {"retry": False, "error_type": TimeLimitExceeded.__name__}

    def bind(self, arguments: Any) -> Callable[[], Any]:
        if arguments and not is_message(arguments):
            raise WrongArguments(f"{self.name}: expected a message from Celery")
        return functools.partial(self._function, **arguments or {})

    def encode_result(self, value: object) -> None:
        return None


def _count_tries(task: Any) -> int:
    """Returns the job's tries. Celery counts retries itself, except after a crash."""
    if getattr(task, "retry_on_worker_lost", False) and task.max_retries is not None:
        return min(int(task.max_retries) + 1, TRIES_MAX)
    return TRIES_MAX


def _find_queue(task: Any) -> str:
    """Returns the queue to which a call without options is routed."""
    options = {"queue": task.queue} if getattr(task, "queue", None) else {}
    try:
        route = task.app.amqp.router.route(options, task.name, (), {}, task)
        return str(route["queue"].name)
    except Exception:
        # A router may need the arguments. Each call names its own queue anyway.
        return str(task.app.conf.task_default_queue)


def _convert_rate(rate_limit: float | str) -> str:
    """Returns a rate as one start in an interval, because Celery allows no burst."""
    per_second = parse_rate(rate_limit)
    if per_second > 10:
        return f"{round(per_second)}/s"
    return f"1/{round(1000 / per_second)}ms"


class _Execution:
    """One attempt of a task."""

    def __init__(self, job: TaskJob, attempt: AttemptState) -> None:
        self._job = job
        self._task = job.task
        self._attempt = attempt
        self._notes = dict(attempt.context.last_result or {})

        # The retry that the task has sent, with its queue, until the task has ended.
        self._retry: tuple[Message, str] | None = None
        # The id of the latest message that was too large, with the error.
        self._refusal: tuple[str, ValueError] | None = None

        self.run_id = attempt.context.run

    def run(self, arguments: Mapping[str, Any]) -> None:
        """Runs the task, and raises what its run must end with."""
        context = self._attempt.context
        self._attempt.passes_step_errors = True
        self._message = self._read_message(arguments)

        is_redelivered = context.attempt_number > context.try_number
        request = self._job.build_request(self._message, is_redelivered)
        _log_received(request)
        if request.expires and request.revoked():
            raise Discard(f"it has expired at {request.expires.isoformat()}")
        signals.task_received.send(sender=self._job.hostname, request=request)

        broker = self._job.broker
        broker.running_task = self
        try:
            state, error = self._trace(request)
            if state == states.RETRY and self._can_retry_in_place():
                raise self._take_retry() from error.exc or error
        finally:
            try:
                if self._retry:
                    broker.send(*self._retry)
            finally:
                broker.running_task = None

        if state != states.SUCCESS:
            raise self._choose_ending(request, state, error)
        self._check_chord_callback(request)

    def note_refusal(self, message: Message, error: ValueError) -> None:
        self._refusal = (message.id, error)

    def _check_chord_callback(self, request: Any) -> None:
        """Fails the run if it could not send the callback of its chord.

        Celery stores that error for the callback. But no run would show it.
        """
        if not self._refusal:
            return

        # With a result backend that has no chords, a task of Celery sends the callback.
        id, error = self._refusal
        callback_id = (request.chord or {}).get("options", {}).get("task_id")
        if id == callback_id or self._task.name == "celery.chord_unlock":
            self._note_reported()
            raise GiveUp(f"it has succeeded, but its chord's callback is lost: {error}")

    def _note_reported(self) -> None:
        """Notes that Celery knows the outcome of this attempt."""
        attempt_number = self._attempt.context.attempt_number
        self._attempt.result_for_next_try = self._notes | {"reported": attempt_number}

    def _read_message(self, arguments: Mapping[str, Any]) -> Message:
        if not arguments:
            return self._build_manual_message()

        first = Message.from_arguments(arguments)
        message = _latest_message(first, self._notes)

        # A try that has crashed has left no notes.
        retries = first.retries + self._attempt.context.try_number - 1
        if retries > message.retries:
            return replace(message, headers={**message.headers, "retries": retries})
        return message

    def _build_manual_message(self) -> Message:
        """Returns the message for a run that an operator has started."""
        headers = {"task": self._task.name, "id": str(uuid.uuid4())}
        route = {"exchange": "", "routing_key": self._job.celery_queue}
        body: dict[str, Any] = {"body": [[], {}, {}]}
        properties = {"delivery_info": route}
        return Message(body, "application/json", "utf-8", headers, properties)

    def _trace(self, request: Any) -> tuple[str, Any]:
        """Runs the task. Returns its state, and its exception if it has raised one."""
        hard_limit, soft_limit = request.time_limits
        soft_limit = soft_limit or self._job.soft_time_limit
        if hard_limit or soft_limit:
            _SOFT_LIMIT.ends_at = time.monotonic() + (soft_limit or math.inf)
            self._attempt.set_time_limits(soft_limit, hard_limit)

        try:
            outcome = trace.trace_task(
                self._task,
                request.id,
                request.args,
                request.kwargs,
                request.request_dict,
                app=self._task.app,
                hostname=self._job.hostname,
            )
        except Reject as error:
            return states.REJECTED, error
        finally:
            _SOFT_LIMIT.ends_at = math.inf

        if outcome.info is not None:
            return outcome.info.state, outcome.info.retval

        # The tracer has failed before it could start the task.
        if outcome.runtime is None and isinstance(outcome.retval, ExceptionInfo):
            wrapper = outcome.retval.exception
            return states.FAILURE, getattr(wrapper, "exc", wrapper)
        return states.SUCCESS, None

    def keep_retry(self, message: Message, queue: str) -> bool:
        """Keeps a message back that may become the next try of this run."""
        running = self._message
        is_same_call = (
            message.id == running.id
            and message.task == running.task
            and message.retries == running.retries + 1
            and message.priority == running.priority
            and message.body == running.body
            and _route_of(message) == _route_of(running)
        )
        if not is_same_call or self._retry:
            return False

        self._retry = (message, queue)
        return True

    def _can_retry_in_place(self) -> bool:
        if self._retry is None:
            return False

        message, _ = self._retry
        has_try_left = self._attempt.context.try_number < internals_of(self._job).tries
        is_small = len(to_json(message.encode_envelope())) <= ENVELOPE_BYTES_MAX
        return has_try_left and is_small

    def _take_retry(self) -> Retry:
        """Makes the kept retry the run's next try."""
        assert self._retry
        message, _ = self._retry
        self._retry = None
        self._attempt.result_for_next_try = {"envelope": message.encode_envelope()}

        now = datetime.now(UTC)
        return Retry((message.eta or now) - now)

    def _choose_ending(self, request: Any, state: str, error: Any) -> BaseException:
        """Returns the exception that ends a run whose task has not succeeded."""
        if state == states.RETRY:
            return Discard(f"its retry is another message with the id {request.id}")
        if state == states.IGNORED:
            return Discard("the task has raised Ignore, or has replaced itself")

        is_expected = isinstance(error, tuple(self._task.throws or ()))
        if state == states.REJECTED:
            if error.requeue and self._task.acks_late:
                return Snooze(0, f"the task has rejected its message: {error.reason}")
            with _raised(error) as error_info:
                request.on_failure(error_info, return_ok=True)
        elif is_expected:
            return Discard(f"expected: {describe_error(error)}")

        self._note_reported()

        # Celery has stored a failure, so the run must not go on.
        if isinstance(error, Retry | Snooze):
            return GiveUp(f"a Celery task calls self.retry in place of {error!r}")
        ending: BaseException = error
        return ending


def _log_received(request: Any) -> None:
    """Writes the line with which Celery's worker announces a task."""
    if _log.isEnabledFor(logging.INFO):
        fields = {
            "id": request.id,
            "name": request.name,
            "args": request.argsrepr,
            "kwargs": request.kwargsrepr,
            "eta": request.eta,
        }
        _log.info(trace.LOG_RECEIVED, fields, extra={"data": fields})


def _route_of(message: Message) -> tuple[str, str]:
    delivery_info = message.properties.get("delivery_info", {})
    return delivery_info.get("exchange"), delivery_info.get("routing_key")


def _latest_message(first: Message, notes: Mapping[str, Any]) -> Message:
    return first.with_envelope(notes["envelope"]) if "envelope" in notes else first


@contextmanager
def _raised(error: BaseException) -> Iterator[ExceptionInfo]:
    """Makes an error the one that a block handles, as Celery's callbacks expect."""
    try:
        raise error
    except BaseException:
        yield ExceptionInfo()


class _SoftLimit:
    """Raises ``SoftTimeLimitExceeded`` in the running task when the parent signals."""

    #: When the task's soft limit ends. A signal for the task before comes too early.
    ends_at = math.inf

    def install(self) -> None:
        signal.signal(ALARM_SIGNAL, self._on_signal)

    def _on_signal(self, *_: object) -> None:
        if time.monotonic() >= self.ends_at:
            self.ends_at = math.inf
            raise SoftTimeLimitExceeded


_SOFT_LIMIT = _SoftLimit()
enable_soft_time_limits = _SOFT_LIMIT.install


def report_end(broker: Broker, failure: Failure) -> None:
    """Tells Celery of a run that has ended without its tracer.

    Otherwise its caller, its errbacks and its chord would wait for ever.
    """
    job = broker.app.jobs.get(failure.job)
    if not (isinstance(job, TaskJob) and is_message(failure.args)):
        return

    run = broker.client.get_run(failure.run)
    notes = run.get("result") or {}
    if notes.get("reported") == run.attempts or run.reason_code == "terminated":
        return

    message = _latest_message(Message.from_arguments(failure.args), notes)
    request = job.build_request(message)
    try:
        if not _has_outcome(job.task, request.id):
            _announce_end(
                job, request, failure, has_started=bool(run.get("started_at"))
            )
    finally:
        # Celery closes them only after a task, and the next report may come much later.
        if "django.db" in sys.modules:
            sys.modules["django.db"].close_old_connections()


def _announce_end(
    job: TaskJob, request: Any, failure: Failure, has_started: bool
) -> None:
    if failure.is_cancelled:
        signum = signal.SIGTERM if has_started else None
        request._announce_revoked("revoked", has_started, signum, False)  # noqa: SLF001
    elif failure.error_type == TimeLimitExceeded.__name__:
        hard_limit, _ = request.time_limits
        request.on_timeout(soft=False, timeout=hard_limit or job.time_limit)
    else:
        _report_failure(job.task, request, WorkerLostError(failure.reason))


def _has_outcome(task: Any, id: str) -> bool:
    """Whether the tracer has stored the outcome before the run was ended."""
    if isinstance(task.backend, DisabledBackend):
        return False
    return task.backend.get_state(id) in (states.SUCCESS, states.FAILURE)


def _report_failure(task: Any, request: Any, error: Exception) -> None:
    """Does what ``Request.on_failure`` does, but never asks for another delivery."""
    with _raised(error) as error_info:
        task.backend.mark_as_failure(
            request.id,
            error,
            request=request._context,  # noqa: SLF001
            store_result=request.store_errors,
        )
        signals.task_failure.send(
            sender=task,
            task_id=request.id,
            exception=error,
            args=request.args,
            kwargs=request.kwargs,
            traceback=error_info.traceback,
            einfo=error_info,
        )
