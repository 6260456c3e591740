"""A client for the HTTP API.

It also offers the methods of the scheduler client in Indico, the event management
system.
"""

import math
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Self, cast
from urllib.parse import quote, urlencode

from ._internal.encoding import codec_of, encode_answer, to_json
from ._internal.hooks import log
from ._internal.transport import PAUSE_MAX, Transport
from .errors import Denied, NotFound, PartlyEnqueued, SchedError, Unreachable
from .tasks import Task

__all__ = ["Accepted", "Client", "Record", "TaskRef"]

#: Maximum number of items and bytes in a batch. Both are well below what a node accepts
#: in one request. A larger item is sent alone.
BATCH_ITEMS_MAX = 250
BATCH_BYTES_MAX = 1024 * 1024
#: Maximum time that one long-poll request waits, in seconds. The client notices an
#: unresponsive node only after this time.
WAIT_MAX = 5.0
#: A LOST run counts as ended, because it may stay so until an operator resolves it.
ENDED_STATES = ("FINISHED", "FAILED", "TERMINATED", "LOST")


class Record(dict[str, Any]):
    """A JSON object from the HTTP API. Its fields can also be read as attributes."""

    def __getattr__(self, name: str) -> Any:
        """Returns a field, or raises ``AttributeError`` if the object lacks it."""
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


@dataclass(frozen=True, kw_only=True)
class Accepted:
    """Summary of a task, which the cluster returns after it has accepted a change."""

    id: int
    """Id of the task."""

    name: str | None = None
    """Name of the task, if it has one."""

    state: str
    """State of the task, such as ``"QUEUED"``, ``"SPOOLED"`` or ``"TERMINATED"``."""

    next_run: datetime | None = None
    """When the task is due next, or ``None``."""


TaskRef = int | str | Task | Accepted
"""A task, given by its id, its name, its ``Task`` object or its summary."""


class Client:
    r"""A connection to a cluster, which threads and forked processes may share.

    A request is retried on one node after another until the deadline, but is executed
    at most once. If no node responds in that time, it raises :class:`Unreachable`, and
    later requests do so at once until the cluster is back. Refusals are subclasses of
    :class:`Refused`.

    Example:
        >>> from sched_client import Client
        >>> with Client() as client:
        ...     task = client.enqueue({"action": {"command": ["/bin/echo", "hello"]}})
        ...     client.wait(task, timeout=30).output_tail
        'hello\n'
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        token: str | None = None,
        namespace: str | None = None,
        deadline: float = 10.0,
    ) -> None:
        """Creates a client. It connects on its first request.

        Args:
            endpoints: Addresses of nodes, ``HOST`` or ``HOST:PORT``, as a list or
                separated by commas. Default: ``SCHED_ENDPOINT``, the login of
                ``schedcli``, or ``127.0.0.1:7400``.
            token: A token from ``schedcli token create``. Default: ``SCHED_TOKEN``,
                ``SCHED_TOKEN_FILE``, the login of ``schedcli``, or the key of a cluster
                on this machine.
            namespace: Namespace of tasks and jobs. Default: ``SCHED_NAMESPACE``, or
                ``"default"``.
            deadline: How long a request is retried, in seconds.

        Raises:
            ValueError: An address is not valid, or the deadline is not above 0.
            CredentialsError: The token or the login is damaged.
        """
        if not deadline > 0:
            raise ValueError(f"deadline: {deadline}; expected seconds above 0")

        self.namespace = namespace or os.environ.get("SCHED_NAMESPACE") or "default"
        """Namespace of the tasks and jobs that this client names."""
        self.deadline = deadline
        """How long a request is retried, in seconds."""

        self._transport = Transport(endpoints, token)
        self._namespace_query = urlencode({"namespace": self.namespace})

    def close(self) -> None:
        """Closes the idle connections. A later request opens a new one."""
        self._transport.drop_connections()

    def __enter__(self) -> Self:
        """Returns the client, which the end of the ``with`` block closes."""
        return self

    def __exit__(self, *_: object) -> None:
        """Closes the idle connections."""
        self.close()

    def request(
        self, method: str, path: str, body: object = None, *, wait: float = 0
    ) -> Any:
        """Calls any route of the HTTP API.

        Args:
            method: HTTP method in upper case, such as ``"POST"``.
            path: Path and query, such as ``"/v1/tasks/42/pause"``. The name of a task
                in the path is looked up in the client's namespace, unless the query
                names another.
            body: JSON values, which may contain ``datetime`` and ``timedelta`` objects,
                or encoded JSON as ``bytes``.
            wait: Seconds for which the node may delay its response. It is sent as the
                query parameter ``wait``, and extends the deadline.

        Returns:
            The response's JSON, or else its text.

        Raises:
            ValueError: The method or the path is malformed.
            Refused: The cluster has rejected the request.
            Unreachable: No node has responded within the deadline.
            Untrusted: The servers do not belong to the token's cluster.
            CredentialsError: There is no usable token.

        Example:
            >>> from sched_client import Client
            >>> with Client() as client:
            ...     client.request("GET", "/v1/status")["state"]
            'RUNNING'
        """
        if not (method.isalpha() and method.isupper() and path.startswith("/")):
            raise ValueError(
                f"{method!r} {path!r}: expected a method and a path, "
                "such as GET /v1/status"
            )

        path = quote(path, safe="/?&=%:,+@")
        if path.startswith("/v1/tasks/") and not re.search("[?&]namespace=", path):
            path = _add_query(path, self._namespace_query)
        if wait:
            path = _add_query(path, f"wait={math.ceil(1000 * wait)}ms")

        return self._send(method, path, _encode_body(body), wait)

    def iterate(self, path: str, field: str) -> Iterator[Record]:
        """Reads a list of the HTTP API, page after page.

        Args:
            path: Path and query, such as ``"/v1/runs?state=failed"``.
            field: The field of a page that has its entries, such as ``"runs"``.

        Yields:
            The entries of all pages.

        Raises:
            SchedError: The cluster has refused a request, or cannot be reached.
        """
        page = self.request("GET", path)
        yield from map(Record, page[field])

        while page["next_cursor"]:
            cursor = urlencode({"cursor": page["next_cursor"]})
            page = self.request("GET", _add_query(path, cursor))
            yield from map(Record, page[field])

    def _send(self, method: str, path: str, content: bytes, wait: float = 0) -> Any:
        try:
            return self._transport.request(
                method, path, content, deadline=self.deadline, wait=wait
            )
        except (NotFound, Denied) as error:
            is_from_environment = self.namespace == os.environ.get("SCHED_NAMESPACE")
            if self._namespace_query in path and is_from_environment:
                error.http_error["detail"] += f"; SCHED_NAMESPACE is {self.namespace}"
            raise

    def enqueue(self, task: Task | Mapping[str, Any]) -> Accepted:
        """Submits a task. To call a job, use :meth:`Job.enqueue` instead.

        Args:
            task: A task document (docs/reference/tasks.md), or a
                :class:`~sched_client.tasks.Task`, whose ``id`` is then set.

        Returns:
            The task's id, state and next run.

        Raises:
            Invalid: A field is not acceptable.
            NameTaken: Another task has this name.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        document = task.document() if isinstance(task, Task) else task
        accepted = self._change("POST", f"/v1/tasks?{self._namespace_query}", document)

        if isinstance(task, Task):
            task.id = accepted.id
        return accepted

    def enqueue_calls(self, calls: Iterable[Mapping[str, Any] | bytes]) -> list[str]:
        """Sends calls of jobs in batches, without checking their arguments.

        Args:
            calls: Documents as ``POST /v1/calls`` takes them, or their encoded JSON.

        Returns:
            The ids of the calls' runs, in the same order.

        Raises:
            PartlyEnqueued: A batch has failed after earlier ones were enqueued.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        documents = [
            call if isinstance(call, bytes) else to_json(call) for call in calls
        ]

        path = f"/v1/calls?{self._namespace_query}"
        runs: list[str] = []
        try:
            for batch in _join_batches(documents):
                runs += self._send("POST", path, batch)["runs"]
        except SchedError as error:
            if not runs:
                raise
            raise PartlyEnqueued(
                f"only the first {len(runs)} calls are known to be enqueued: {error}",
                runs,
            ) from error

        return runs

    def get_run(self, run: str) -> Record:
        """Reads a run.

        Args:
            run: Id of the run, such as ``"42:3"``.

        Returns:
            The run, as ``GET /v1/runs/{run}`` describes it.

        Raises:
            NotFound: There is no such run.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        return Record(self.request("GET", _run_path(run)))

    def find_run(self, **query: str) -> str | None:
        """Looks for a run in the client's namespace.

        Args:
            **query: Filters of ``GET /v1/runs``, such as ``task="shop.send"`` and
                ``key="42"``.

        Returns:
            The id of the first run that is listed, or ``None``.

        Raises:
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        path = f"/v1/runs?{urlencode(query)}&limit=1&{self._namespace_query}"
        try:
            runs = self.request("GET", path)["runs"]
        except NotFound:
            return None

        return str(runs[0]["run"]) if runs else None

    def put_task(self, name: str, document: Mapping[str, Any] | None) -> None:
        """Creates, replaces or dequeues the task with a name.

        Args:
            name: Name of the task.
            document: The task document, or ``None`` to dequeue the task if it exists.

        Raises:
            Invalid: A field is not acceptable.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        if document is not None:
            self.request("PUT", _task_path(name), document)
            return

        with suppress(NotFound):
            self.dequeue(name)

    def cancel_run(self, run: str) -> None:
        """Cancels a run that has not ended, or dismisses a call that has failed.

        Args:
            run: Id of the run, such as ``"42:3"``.

        Raises:
            NotFound: There is no such run.
            WrongState: The run can no longer be cancelled.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        self.request("POST", f"{_run_path(run)}/cancel")

    def answer(
        self,
        subject: str,
        name: str,
        value: object,
        key: str | None = None,
        *,
        request_id: str | None = None,
    ) -> None:
        """Answers a wait of a run, and logs the cluster's warnings about the answer.

        Args:
            subject: Id of the run, such as ``"42:3"``. With ``key``, it is the name of
                a job in the cluster.
            name: Name of the step.
            value: The answer.
            key: Selects the job's oldest unfinished call with this key.
            request_id: An idempotency key, with which the answer counts once.

        Raises:
            ValueError: The value cannot be encoded as JSON.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        path = _run_path(subject) if key is None else _task_path(subject)
        body = {"name": name, "key": key, "value": encode_answer(value)}
        if request_id:
            body["request_id"] = request_id
        response = self.request("POST", f"{path}/answer", body)

        for warning in response.get("warnings", ()):
            log.warning("%s", warning)

    def dequeue(self, task: TaskRef, *, kill: bool = False) -> Accepted:
        """Removes a task from the queue permanently.

        Args:
            task: Id or name of the task, a ``Task``, or an ``Accepted``.
            kill: Whether to cancel the task's runs that have not ended, too.

        Returns:
            The task's id and new state.

        Raises:
            NotFound: There is no such task.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        query = "?kill=true" if kill else ""
        return self._change("DELETE", _task_path(task) + query)

    def move_task(self, task: TaskRef, start: datetime | str) -> Accepted:
        """Changes a task's start.

        Args:
            task: Id or name of the task, a ``Task``, or an ``Accepted``.
            start: The new run time of a one-shot task, event time of an alarm, or start
                of a recurrence rule.

        Returns:
            The task's id, state and next run.

        Raises:
            NotFound: There is no such task.
            Invalid: The time is not acceptable, or the task's schedule has no start.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        return self._change("POST", _task_path(task) + "/move", {"at": start})

    def get_task(self, task: TaskRef) -> Record:
        """Reads a task.

        Args:
            task: Id or name of the task, a ``Task``, or an ``Accepted``.

        Returns:
            The task, as ``GET /v1/tasks/{task}`` describes it.

        Raises:
            NotFound: There is no such task.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        return Record(self.request("GET", _task_path(task)))

    def run_task(
        self, task: TaskRef, params: Mapping[str, str] | None = None
    ) -> str | None:
        """Runs a task now.

        Args:
            task: Id or name of the task, a ``Task``, or an ``Accepted``.
            params: Values of the task's parameters, by name.

        Returns:
            The run's id, or ``None`` while the scheduler is shut down.

        Raises:
            NotFound: There is no such task.
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        body = {"params": params or {}}
        run: str | None = self.request("POST", _task_path(task) + "/run", body)["run"]
        return run

    def start_failed_task(self, task: TaskRef) -> str:
        """Gives the newest failed run of a task a new round of tries.

        Args:
            task: Id or name of the task, a ``Task``, or an ``Accepted``.

        Returns:
            The run's id.

        Raises:
            NotFound: There is no such task.
            SchedError: The task has no failed run, or a request has failed.
        """
        failed_runs = self.iterate(_task_path(task) + "/runs?state=failed", "runs")
        newest = next(failed_runs, None)
        if newest is None:
            raise SchedError(f"task {task} has no failed run")

        response = self.request("POST", f"/v1/runs/{newest.run}/retry")
        return str(response["run"])

    def wait(self, subject: TaskRef, timeout: float | None = None) -> Record:
        """Waits until a run or a task has ended, even across an outage.

        Args:
            subject: Id of a run, such as ``"42:3"``, or a task.
            timeout: Longest wait in seconds. By default it waits without a limit.

        Returns:
            The run, also if it has failed or is LOST. For a task, its newest run, or
            the task itself if it never ran.

        Raises:
            TimeoutError: It has not ended in time.
            Unreachable: The timeout has passed during an outage.
            NotFound: There is no such run or task.
        """
        is_run = _is_run_id(subject)
        path = f"/v1/runs/{subject}" if is_run else _task_path(subject)
        until = math.inf if timeout is None else time.monotonic() + timeout

        while True:
            record = self._long_poll(path, until)

            if record.state in ENDED_STATES:
                if is_run or not record.runs_created:
                    return record
                # The task has ended. Now wait for its newest run, because a run can
                # continue after its task was dequeued.
                is_run = True
                path = f"/v1/runs/{record.id}:{record.runs_created}"
            elif time.monotonic() >= until:
                name = record.run if is_run else record.id
                raise TimeoutError(
                    f"{name} has not ended within {timeout} s; "
                    f"`schedcli explain {name}` says why"
                )

    def _long_poll(self, path: str, until: float) -> Record:
        """Reads a run or task once it has ended, or after ``WAIT_MAX`` seconds.

        During an outage, it tries again up to the monotonic time ``until``.
        """
        while True:
            seconds_left = max(0, until - time.monotonic())
            try:
                response = self.request("GET", path, wait=min(seconds_left, WAIT_MAX))
                return Record(response)
            except Unreachable:
                if time.monotonic() + PAUSE_MAX >= until:
                    raise
                time.sleep(PAUSE_MAX)

    def get_status(self) -> Record:
        """Reads the status of the cluster.

        Returns:
            The status, as ``GET /v1/status`` describes it.

        Raises:
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        return Record(self.request("GET", "/v1/status"))

    def get_spool(self) -> list[Record]:
        """Lists the operations that wait until the scheduler is started again.

        Returns:
            The operations, oldest first.

        Raises:
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        return list(self.iterate("/v1/spool?limit=500", "operations"))

    def clear_spool(self) -> int:
        """Removes all operations from the spool.

        Returns:
            How many were removed.

        Raises:
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        return int(self.request("DELETE", "/v1/spool")["removed"])

    def shutdown(self, msg: str = "") -> None:
        """Stops the scheduler from starting runs.

        The nodes keep running, and new tasks wait in the spool.

        Args:
            msg: An explanation, which the status shows.

        Raises:
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        self.request("POST", "/v1/scheduler/shutdown", {"message": msg})

    def start(self) -> None:
        """Starts the scheduler again after a shutdown.

        Raises:
            SchedError: The cluster has refused the request, or cannot be reached.
        """
        self.request("POST", "/v1/scheduler/start")

    # Aliases with the method names that Indico's scheduler client uses.
    moveTask = move_task
    startFailedTask = start_failed_task
    clearSpool = clear_spool
    getSpool = get_spool
    getStatus = get_status
    getTask = get_task

    @property
    def _internals(self) -> Transport:
        return self._transport

    def _change(self, method: str, path: str, body: object = None) -> Accepted:
        response = self.request(method, path, body)
        return cast(Accepted, codec_of(Accepted).decode("reply", response))


def _add_query(path: str, query: str) -> str:
    separator = "&" if "?" in path else "?"
    return path + separator + query


def _encode_body(body: object) -> bytes:
    if body is None:
        return b""
    return body if isinstance(body, bytes) else to_json(body)


def _is_run_id(subject: TaskRef) -> bool:
    if not isinstance(subject, str):
        return False

    _, colon, number = subject.rpartition(":")
    return bool(colon) and number.isdecimal()


def _task_path(task: TaskRef) -> str:
    name = (task.id or task.name) if isinstance(task, (Task, Accepted)) else task
    if name is None:
        raise ValueError("the task is not enqueued, and has no name")
    return f"/v1/tasks/{quote(str(name), safe='')}"


def _run_path(run: str) -> str:
    # The id may come from a visitor of a web site, who must not be able to choose the
    # route.
    if not re.fullmatch(r"[1-9][0-9]{0,17}:[1-9][0-9]{0,17}", str(run)):
        detail = f"{run!r} is not the id of a run, such as '42:7'"
        raise NotFound({"status": 404, "code": "not_found", "detail": detail})
    return f"/v1/runs/{run}"


def _join_batches(documents: list[bytes]) -> Iterator[bytes]:
    """Yields the documents in JSON arrays that keep to the limits of a batch."""
    batch: list[bytes] = []
    size = 0
    for document in documents:
        is_full = (
            len(batch) == BATCH_ITEMS_MAX or size + len(document) > BATCH_BYTES_MAX
        )
        if batch and is_full:
            yield b"[%b]" % b",".join(batch)
            batch = []
            size = 0

        batch.append(document)
        size += len(document)

    if batch:
        yield b"[%b]" % b",".join(batch)
