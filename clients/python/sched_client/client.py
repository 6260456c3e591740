"""A client of the HTTP API, with the calls of Indico's scheduler."""

import math
import os
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Self
from urllib.parse import quote, urlencode

from .encoding import to_json
from .errors import SchedError, Unreachable, from_problem
from .tasks import Task
from .transport import PAUSE_MAX, Transport

#: Maximum number of tasks and bytes in a batch; well below the nodes' limits for a request.
BATCH_TASKS_MAX, BATCH_BYTES_MAX = 250, 1024 * 1024
#: Longest wait of one request, in seconds. A silent node is noticed only after it.
WAIT_MAX = 5.0
ENDED_STATES = ("FINISHED", "FAILED", "TERMINATED")


class Record(dict[str, Any]):
    """A document of the HTTP API. Its fields are also attributes."""

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


@dataclass(frozen=True)
class Accepted:
    """A task after a change."""

    id: int
    name: str | None
    state: str
    next_run: datetime | None


TaskRef = int | str | Task | Accepted


class Client:
    """A connection to a cluster, which threads and forked processes may share.

    ``endpoints`` are addresses of nodes, as a list or separated by commas. Without them and without ``token``, it uses those of
    ``schedcli``. A request is repeated at one node after the other for ``deadline`` seconds, and is carried out at most once. After
    such a failure, requests fail at once until the cluster is back.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        token: str | None = None,
        namespace: str | None = None,
        deadline: float = 10.0,
    ) -> None:
        if not deadline > 0:
            raise ValueError(f"deadline: {deadline}; expected seconds above 0")
        self.namespace = namespace or os.environ.get("SCHED_NAMESPACE") or "default"
        self.deadline = deadline
        self._token = token
        self._transport = Transport(endpoints, token)
        self._scope = urlencode({"namespace": self.namespace})

    def close(self) -> None:
        """Closes the idle connections."""
        self._transport.drop_connections()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def request(self, method: str, path: str, body: object = None, *, wait: float = 0) -> Any:
        """Calls a route, such as ``("POST", "/v1/tasks/42/pause", {"note": "x"})``. Returns the response's JSON, or else its text.

        ``wait`` adds the parameter of that name, in seconds. The client's namespace is not added.
        """
        if not (method.isalpha() and method.isupper() and path.startswith("/")):
            raise ValueError(f"{method!r} {path!r}: expected a method and a path, such as GET /v1/status")
        path = quote(path, safe="/?&=%:,+@")
        if wait:
            path += f"{'&' if '?' in path else '?'}wait={math.ceil(1000 * wait)}ms"
        return self._transport.request(method, path, b"" if body is None else to_json(body), deadline=self.deadline, wait=wait)

    def enqueue(self, task: Task | Mapping[str, Any]) -> Accepted:
        """Submits a task document, or a :class:`~sched_client.tasks.Task`, which gets its ``id``."""
        accepted = _to_accepted(self.request("POST", f"/v1/tasks?{self._scope}", task.document() if isinstance(task, Task) else task))
        if isinstance(task, Task):
            task.id = accepted.id
        return accepted

    def enqueue_many(self, documents: Iterable[Mapping[str, Any]]) -> list[Accepted]:
        """Submits task documents in batches. If it raises, some may be accepted; a ``request_id`` in each makes a repeat safe."""
        accepted: list[Accepted] = []
        for batch in _join_batches([to_json(document) for document in documents]):
            answer = self._transport.request("POST", f"/v1/batch?{self._scope}", batch, deadline=self.deadline, check=_check_batch)
            accepted += map(_to_accepted, answer["results"])
        return accepted

    def dequeue(self, task: TaskRef, *, kill: bool = False) -> Accepted:
        """Ends a task for good. ``kill`` also cancels its live runs."""
        return _to_accepted(self.request("DELETE", self._task_path(task) + ("&kill=true" if kill else "")))

    def move_task(self, task: TaskRef, start: datetime | str) -> Accepted:
        """Sets the instant of a one-shot, the event of an alarm, or the start of a rule."""
        return _to_accepted(self.request("POST", self._task_path(task, "/move"), {"at": start}))

    def get_task(self, task: TaskRef) -> Record:
        """Reads a task, by id or name."""
        return Record(self.request("GET", self._task_path(task)))

    def run_task(self, task: TaskRef, params: Mapping[str, str] | None = None) -> str | None:
        """Runs a task now. Returns the run, or ``None`` while the scheduler is shut down."""
        run: str | None = self.request("POST", self._task_path(task, "/run"), {"params": params or {}})["run"]
        return run

    def start_failed_task(self, task: TaskRef) -> str:
        """Gives the newest failed run of a task a new round of tries, and returns the run."""
        for failed in self._list(self._task_path(task, "/runs") + "&state=failed", "runs"):
            return str(self.request("POST", f"/v1/runs/{failed.run}/retry")["run"])
        raise SchedError(f"task {task} has no failed run")

    def wait(self, subject: TaskRef, timeout: float | None = None) -> Record:
        """Waits for the end of a run (``"42:3"``) or a task, also through an outage. Raises ``TimeoutError`` after ``timeout`` seconds.

        Returns the run, the task's newest run, or the task itself if it has ended without one.
        """
        is_run = isinstance(subject, str) and ":" in subject and subject.rpartition(":")[2].isdecimal()
        path = f"/v1/runs/{subject}" if is_run else self._task_path(subject)
        until = math.inf if timeout is None else time.monotonic() + timeout
        while True:
            try:
                found = Record(self.request("GET", path, wait=max(0, min(WAIT_MAX, until - time.monotonic()))))
            except Unreachable:
                if time.monotonic() + PAUSE_MAX >= until:
                    raise
                time.sleep(PAUSE_MAX)
                continue
            if found.state in ENDED_STATES:
                if is_run or not found.runs_created:
                    return found
                # A dequeued task ends before its run does.
                is_run, path = True, f"/v1/runs/{found.id}:{found.runs_created}"
            elif time.monotonic() >= until:
                name = found.run if is_run else found.id
                raise TimeoutError(f"{name} has not ended within {timeout} s; `schedcli explain {name}` says why")

    def get_status(self) -> Record:
        """Describes the cluster."""
        return Record(self.request("GET", "/v1/status"))

    def get_spool(self) -> list[Record]:
        """Reads the operations that wait for the end of a shutdown, oldest first."""
        return list(self._list("/v1/spool?limit=500", "operations"))

    def clear_spool(self) -> int:
        """Removes all operations from the spool, and returns their number."""
        return int(self.request("DELETE", "/v1/spool")["removed"])

    def shutdown(self, msg: str = "") -> None:
        """Stops the start of runs. The nodes keep running, and new tasks wait in the spool."""
        self.request("POST", "/v1/scheduler/shutdown", {"message": msg})

    def start(self) -> None:
        """Ends a shutdown."""
        self.request("POST", "/v1/scheduler/start")

    # Indico's names.
    moveTask = move_task
    startFailedTask = start_failed_task
    clearSpool = clear_spool
    getSpool = get_spool
    getStatus = get_status
    getTask = get_task

    def _task_path(self, task: TaskRef, verb: str = "") -> str:
        name = (task.id or task.name) if isinstance(task, (Task, Accepted)) else task
        if name is None:
            raise ValueError("the task is not enqueued, and has no name")
        return f"/v1/tasks/{quote(str(name), safe='')}{verb}?{self._scope}"

    def _list(self, path: str, field: str) -> Iterator[Record]:
        page = self.request("GET", path)
        yield from map(Record, page[field])
        while page["next_cursor"]:
            page = self.request("GET", f"{path}&{urlencode({'cursor': page['next_cursor']})}")
            yield from map(Record, page[field])


def _to_accepted(answer: Mapping[str, Any]) -> Accepted:
    next_run = answer.get("next_run")
    return Accepted(answer["id"], answer.get("name"), answer["state"], datetime.fromisoformat(next_run) if next_run else None)


def _join_batches(documents: list[bytes]) -> Iterator[bytes]:
    start = size = 0
    for end, document in enumerate(documents, 1):
        size += len(document)
        if end == len(documents) or end - start == BATCH_TASKS_MAX or size >= BATCH_BYTES_MAX:
            yield b"[%b]" % b",".join(documents[start:end])
            start, size = end, 0


def _check_batch(answer: Mapping[str, Any]) -> None:
    """Raises the first rejection in a batch. After a temporary one the whole batch is sent again, which creates no task twice."""
    for result in answer["results"]:
        if "code" in result:
            raise from_problem(result)
