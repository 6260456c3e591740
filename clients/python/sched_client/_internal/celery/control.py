"""Answers Celery's remote control commands from the state of the cluster.

The caller's own process does so, in the name of each connected worker.
"""

import itertools
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from signal import SIGKILL, SIGTERM
from typing import Any
from urllib.parse import urlencode

from celery import states
from celery.backends.base import DisabledBackend
from celery.platforms import signals
from kombu.matcher import match
from kombu.utils.functional import maybe_list

from ...client import Record
from ...errors import NotFound, WrongState
from ..hooks import FAILURE_JOB
from .beat import JOB_PREFIX
from .broker import Broker
from .messages import Message, is_message

log = logging.getLogger("sched_client")

#: The label of a worker with its name in Celery, such as ``celery@host``.
HOSTNAME_LABEL = "celery-hostname"
#: Maximum number of calls in a reply. Each costs a request.
LISTED_CALLS_MAX = 1000

#: Takes a connected worker, and returns its reply to a command.
Responder = Callable[[Record], Any]


def execute(broker: Broker, command: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Carries out a command, and returns the replies of the workers if it wants any.

    Raises ``NotImplementedError`` for a command that sched has no counterpart of.
    """
    method = command["method"]
    if method not in _COMMANDS:
        raise NotImplementedError(
            f"sched does not support Celery's control command {method!r}; "
            f"it has {', '.join(sorted(_COMMANDS))}"
        )

    respond = _COMMANDS[method](broker, **command["arguments"])
    if not command.get("reply_to"):
        return []

    replies = []
    for worker in _list_workers(broker):
        hostname = worker.labels[HOSTNAME_LABEL]
        if _is_addressed(hostname, command):
            replies.append({hostname: respond(worker)})
    return replies


def _is_addressed(hostname: str, command: Mapping[str, Any]) -> bool:
    if command.get("destination"):
        return hostname in command["destination"]
    if command.get("pattern") and command.get("matcher"):
        return bool(match(hostname, command["pattern"], command["matcher"]))
    return True


def _revoke(
    broker: Broker,
    task_id: Any,
    terminate: bool = False,
    signal: str | int | None = None,
    **_: Any,
) -> Responder:
    # SIGUSR1 raises `SoftTimeLimitExceeded`, after which a task expects to go on.
    if terminate and signals.signum(signal or SIGTERM) not in (SIGTERM, SIGKILL):
        raise NotImplementedError(
            f"sched does not support revoke with the signal {signal}; "
            "it has SIGTERM and SIGKILL"
        )

    ids = maybe_list(task_id)
    path = f"/v1/calls/cancel?{urlencode({'namespace': broker.client.namespace})}"

    for id in ids:
        body = {"external_id": str(id), "spare_started": not terminate}
        runs = broker.client.request("POST", path, body)["runs"]

        # Celery revokes the unsent body of a failed chord just before it stores that
        # failure, which a waiting caller must get.
        if broker.is_in_worker and not runs:
            continue
        if all(broker.client.get_run(run).state == "TERMINATED" for run in runs):
            _mark_as_revoked(broker, id)

    return lambda worker: {"ok": f"tasks {set(ids)} flagged as revoked"}


def _mark_as_revoked(broker: Broker, id: str) -> None:
    """Stores the state at once.

    A worker does so for each cancelled call, and tells its chord. But the task may
    never be sent, or its queue may have no worker.
    """
    for celery_app in broker.find_celery_apps():
        backend = celery_app.backend
        has_states = not isinstance(backend, DisabledBackend)
        if has_states and backend.get_state(id) in (states.PENDING, states.RETRY):
            backend.mark_as_revoked(id, reason="revoked")


def _ping(broker: Broker, **_: Any) -> Responder:
    return lambda worker: {"ok": "pong"}


def _stats(broker: Broker, **_: Any) -> Responder:
    return lambda worker: {"pool": {"max-concurrency": worker.slots}}


def _active_queues(broker: Broker, **_: Any) -> Responder:
    prefix = broker.queue_of("")

    def respond(worker: Record) -> list[dict[str, str]]:
        queues = [queue for queue in worker.queues if queue.startswith(prefix)]
        return [{"name": queue.removeprefix(prefix)} for queue in queues]

    return respond


def _registered(broker: Broker, builtins: bool = False, **_: Any) -> Responder:
    names = [job.name.partition(".")[2] for job in _list_jobs(broker)]
    tasks = [name for name in names if builtins or not name.startswith("celery.")]
    return lambda worker: sorted(tasks)


def _active(broker: Broker, safe: bool | None = False, **_: Any) -> Responder:
    """Lists the calls that workers hold, also those that they have prefetched."""
    label = f"app={broker.app.name}"
    runs = _list(broker, "runs", label=label, state="running")
    calls = _describe_calls(broker, runs, safe)
    return lambda worker: [info for run, info in calls if run.worker == worker.name]


def _reserved(broker: Broker, **_: Any) -> Responder:
    return lambda worker: []


def _scheduled(broker: Broker, **_: Any) -> Responder:
    """Lists the delayed calls. They wait in the cluster, so one worker names them."""
    runs = (run for run in _list_pending(broker) if run.get("delayed_until"))
    entries = [
        {"eta": run.delayed_until, "priority": run.priority, "request": info}
        for run, info in _describe_calls(broker, runs, safe=False)
    ]

    replies = itertools.chain([entries], itertools.repeat([]))
    return lambda worker: next(replies)


def _query_task(broker: Broker, ids: Any, **_: Any) -> Responder:
    runs = (
        run
        for id in maybe_list(ids)
        for run in _list(broker, "runs", external_id=id, state="running")
    )
    calls = _describe_calls(broker, runs, safe=False)

    def respond(worker: Record) -> dict[str, Any]:
        own = [info for run, info in calls if run.worker == worker.name]
        return {info["id"]: ["active", info] for info in own}

    return respond


_COMMANDS: dict[str, Callable[..., Responder]] = {
    "active": _active,
    "active_queues": _active_queues,
    "ping": _ping,
    "query_task": _query_task,
    "registered": _registered,
    "reserved": _reserved,
    "revoke": _revoke,
    "scheduled": _scheduled,
    "stats": _stats,
}


def count_waiting(broker: Broker, queue: str) -> int:
    """Returns the number of due calls of the tasks that are routed to a queue."""
    for counts in _list(broker, "queues"):
        if counts.name == broker.queue_of(queue):
            return int(counts.waiting)
    return 0


def purge(broker: Broker, queue: str) -> int:
    """Cancels the calls that wait in a queue, and returns their number."""
    count = 0
    for run in _list_pending(broker, queue=broker.queue_of(queue)):
        # The call may have started or ended since it was listed.
        with suppress(WrongState, NotFound):
            path = f"/v1/runs/{run.run}/cancel?only_pending=true"
            broker.client.request("POST", path)
            count += 1
    return count


def _describe_calls(
    broker: Broker, runs: Iterator[Record], safe: bool | None
) -> list[tuple[Record, dict[str, Any]]]:
    """Returns the runs that carry a message, each as ``Request.info`` describes it."""
    failure_job = f"{broker.app.name}.{FAILURE_JOB}"
    with_message = (
        run
        for run in runs
        if run.get("call", {}).get("external_id") and run.name != failure_job
    )

    calls = []
    for listed in itertools.islice(with_message, LISTED_CALLS_MAX):
        run = broker.client.get_run(listed.run)
        arguments = run.get("args")
        if is_message(arguments):
            calls.append((run, _describe(run, Message.from_arguments(arguments), safe)))

    if next(with_message, None):
        log.warning("inspect lists only the first %d calls", LISTED_CALLS_MAX)
    return calls


def _describe(run: Record, message: Message, safe: bool | None) -> dict[str, Any]:
    if safe or "body" not in message.body:
        args = message.headers.get("argsrepr")
        kwargs = message.headers.get("kwargsrepr")
    else:
        args, kwargs, _ = message.body["body"]

    time_start = None
    if run.state == "RUNNING":
        time_start = datetime.fromisoformat(run.assigned_at).timestamp()

    return {
        "id": message.id,
        "name": message.headers.get("shadow") or message.task,
        "type": message.task,
        "args": args,
        "kwargs": kwargs,
        "hostname": run.get("worker"),
        "time_start": time_start,
        "delivery_info": message.properties.get("delivery_info"),
    }


def _list_workers(broker: Broker) -> Iterator[Record]:
    own_labels = {"app": broker.app.name, "app-namespace": broker.client.namespace}
    for worker in broker.client.iterate("/v1/workers?limit=1000", "workers"):
        is_own = own_labels.items() <= worker.labels.items()
        if is_own and HOSTNAME_LABEL in worker.labels and worker.state == "CONNECTED":
            yield worker


def _list_jobs(broker: Broker) -> Iterator[Record]:
    """Yields the jobs that stand for tasks."""
    for job in _list(broker, "tasks", label=f"app={broker.app.name}", jobs="true"):
        name = job.name.partition(".")[2]
        if name != FAILURE_JOB and not name.startswith(JOB_PREFIX):
            yield job


def _list_pending(broker: Broker, **filters: str) -> Iterator[Record]:
    for job in _list_jobs(broker):
        if job.job["waiting"] or job.job["scheduled"]:
            yield from _list(broker, "runs", task=job.name, state="pending", **filters)


def _list(broker: Broker, kind: str, **filters: str) -> Iterator[Record]:
    query = urlencode({"namespace": broker.client.namespace, "limit": 1000, **filters})
    return broker.client.iterate(f"/v1/{kind}?{query}", kind)
