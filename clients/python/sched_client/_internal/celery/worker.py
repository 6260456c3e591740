"""Turns a Celery application into an ``App``, and starts it as Celery's worker does.

The template imports the application, so it sends the first signals of Celery's main
process. Each child sends those of a process of the pool.
"""

import functools
import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from celery import _state, signals
from celery.app import trace
from celery.app.utils import find_app
from celery.backends.rpc import RPCBackend
from celery.utils.nodenames import default_nodename, host_format
from kombu.common import Broadcast

import sched_client.celery  # noqa: F401 - it adds the transport

from ...app import App
from ..access import internals_of
from ..app_state import WorkerEvent
from ..process.messages import CeleryFlags
from . import beat
from .broker import TRANSPORT_OPTIONS, Broker, name_in_url
from .control import HOSTNAME_LABEL
from .tasks import TaskJob, enable_soft_time_limits, report_end

#: The settings that have no effect, each with what takes its place.
_REPLACED_SETTINGS = {
    "worker_concurrency": "pass --concurrency",
    "worker_max_tasks_per_child": "pass --max-tasks-per-child",
    "worker_max_memory_per_child": "pass --max-memory-per-child",
    "worker_prefetch_multiplier": "sched prefetches only while tasks are quick",
    "worker_pool": "tasks run in processes, as with prefork",
    "worker_direct": "workers have no queues of their own",
    "worker_state_db": "the cluster remembers revoked ids",
    "worker_send_task_events": "the dashboard replaces events",
    "task_send_sent_event": "the dashboard replaces events",
    "broker_use_ssl": "sched always uses TLS",
}
#: The signals that are never sent.
_UNSENT_SIGNALS = (
    "beat_embedded_init",
    "beat_init",
    "heartbeat_sent",
    "task_rejected",
    "task_unknown",
    "worker_shutting_down",
)


@dataclass
class _Worker:
    """Stands for Celery's worker and its consumer, as the sender of signals."""

    app: Any
    hostname: str
    pool_cls: str = "prefork"

    def __hash__(self) -> int:
        return id(self)

    @property
    def controller(self) -> "_Worker":
        return self


def load(target: str, flags: CeleryFlags) -> App:
    """Imports a Celery application, and returns its app. Exits if it cannot run."""
    Broker.is_in_worker = True
    celery_app = find_app(target)

    hostname = host_format(default_nodename(flags["hostname"]))
    worker = _Worker(celery_app, hostname)
    _initialize(worker, flags)

    try:
        app = _build_app(worker, flags)
    except ValueError as error:
        sys.exit(f"sched: {error}")

    for difference in _list_unhonoured(celery_app):
        print(f"sched: not honoured: {difference}", file=sys.stderr)

    return app


def _initialize(worker: _Worker, flags: CeleryFlags) -> None:
    """Imports the tasks and sets up logging, in the order of Celery's worker."""
    app = worker.app
    app.loader.init_worker()
    trace.setup_worker_optimizations(app, worker.hostname)
    signals.celeryd_init.send(
        sender=worker.hostname, instance=worker, conf=app.conf, options=dict(flags)
    )

    app.amqp.queues.select(flags["queues"])
    app.amqp.queues.deselect(flags["exclude_queues"])
    for module in flags["include"]:
        app.loader.import_task_module(module)
    signals.worker_init.send(sender=worker)

    # Celery logs to the original stream, past the one that keeps a run's output.
    original = sys.__stderr__
    vars(sys)["__stderr__"] = sys.stderr
    try:
        app.log.setup(flags["loglevel"], hostname=worker.hostname)
    finally:
        vars(sys)["__stderr__"] = original

    signals.celeryd_after_setup.send(
        sender=worker.hostname, instance=worker, conf=app.conf
    )


def _build_app(worker: _Worker, flags: CeleryFlags) -> App:
    celery_app = worker.app
    _check_supported(celery_app)
    broker = Broker.of_celery(celery_app)
    app = broker.app
    own_queues = {job.queue for job in app.jobs.values()}

    # Routing a task adds its queue, which Celery's worker would not serve.
    queues = list(celery_app.amqp.queues.consume_from)
    for name, task in celery_app.tasks.items():
        if name in app.jobs:
            raise ValueError(f"the name of the task {name!r} is taken; rename it")
        app.jobs[name] = TaskJob(broker, task, worker.hostname, flags)

    reason = _find_reason_against_beat(celery_app, flags)
    if not reason:
        beat.add_jobs(app, celery_app)
    elif celery_app.conf.beat_schedule:
        print(
            f"sched: beat_schedule is left to beat, because {reason}", file=sys.stderr
        )

    app.on_failure(functools.partial(report_end, broker))
    app.around_process(functools.partial(_run_process, worker))

    # Any worker sends the periodic tasks, whose jobs are in the app's own queue.
    state = internals_of(app)
    state.only_queues = {app.name, *own_queues, *map(broker.queue_of, queues)}
    state.labels[HOSTNAME_LABEL] = worker.hostname
    state.on_announcement = functools.partial(_send_signal, worker)
    return app


def _check_supported(celery_app: Any) -> None:
    """Raises ``ValueError`` for a setting with which tasks would fail or be lost."""
    if celery_app.conf.task_protocol != 2:
        raise ValueError("task_protocol = 1 is not supported; remove that setting")
    if isinstance(celery_app.backend, RPCBackend):
        raise ValueError(
            "the result backend rpc:// is not supported; use a database or Redis"
        )

    for name, queue in celery_app.amqp.queues.consume_from.items():
        if isinstance(queue, Broadcast):
            raise ValueError(
                f"the broadcast queue {name!r} is not supported; leave it out with "
                "--exclude-queues"
            )


def _find_reason_against_beat(celery_app: Any, flags: CeleryFlags) -> str:
    """Returns why ``celery beat`` may be sending the periodic tasks, if so."""
    conf = celery_app.conf
    if flags["no_beat"]:
        return "of --no-beat"
    if name_in_url(conf.broker_write_url) is None:
        return "new tasks go to another broker"
    if conf.beat_scheduler != "celery.beat:PersistentScheduler":
        return f"beat_scheduler is {conf.beat_scheduler}"

    # Its scheduler is often chosen on beat's command line, and copies `beat_schedule`.
    if "django_celery_beat.apps" in sys.modules:
        return "django-celery-beat is installed"
    return ""


def _list_unhonoured(celery_app: Any) -> Iterator[str]:
    """Yields each part of the configuration that has no effect with this worker."""
    from celery.app.defaults import DEFAULTS

    conf = celery_app.conf
    for setting, replacement in _REPLACED_SETTINGS.items():
        if conf.get(setting) != DEFAULTS.get(setting):
            yield f"{setting}; {replacement}"
    for option in sorted(conf.broker_transport_options.keys() - TRANSPORT_OPTIONS):
        yield f"broker_transport_options[{option!r}]"

    for kind in ("worker", "consumer"):
        for step in celery_app.steps[kind]:
            yield f"the boot step {getattr(step, '__name__', step)}"
    for name, task in celery_app.tasks.items():
        if task.Request != "celery.worker.request:Request":
            yield f"the Request class of {name}"

    for name in _UNSENT_SIGNALS:
        receivers = getattr(signals, name).receivers
        # Celery's own code for Django listens to this one.
        is_from_celery = name == "beat_embedded_init" and len(receivers) == 1
        if receivers and not is_from_celery:
            yield f"the signal {name}"


def _run_process(worker: _Worker) -> Iterator[None]:
    """Surrounds the life of a process that runs tasks."""
    _state._set_task_join_will_block(True)  # noqa: SLF001 - as Celery's pool does
    enable_soft_time_limits()
    worker.app.loader.init_worker_process()
    signals.worker_process_init.send(sender=worker.hostname)

    yield

    signals.worker_process_shutdown.send(
        sender=worker.hostname, pid=os.getpid(), exitcode=0
    )


def _send_signal(worker: _Worker, event: WorkerEvent) -> None:
    """Sends a signal that a worker sends once, however many processes it has."""
    if event == "ready":
        signals.worker_ready.send(sender=worker)
    else:
        worker.app.loader.shutdown_worker()
        signals.worker_shutdown.send(sender=worker)
