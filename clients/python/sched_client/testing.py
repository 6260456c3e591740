"""Tools for an application's tests: a queue in memory, and a real node and worker."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar
from unittest.mock import patch

from ._internal.access import internals_of
from ._internal.encoding import encode_answer
from ._internal.keys import admin_token
from ._internal.local import ANSWERS, execute
from .client import Client, Record
from .errors import SchedError
from .job import Call, JobOwner

__all__ = ["Queue", "answers", "capture", "node", "worker"]

T = TypeVar("T")

#: Time for a program to start or stop, in seconds; enough for a busy machine.
PROGRAM_TIMEOUT = 60.0


class Queue:
    """The calls that :func:`capture` keeps in memory.

    Arguments and results pass through JSON as usual. As in a cluster, a job starts from
    the top after each sleep, wait, gather and failed try of a step. Delays, keys and
    rates have no effect, and an error outside of steps is not retried.

    Tests use ``calls``, ``schedules`` and :meth:`run`. The other methods stand in for
    those of a :class:`Client`.
    """

    def __init__(self, app: JobOwner, inline: bool) -> None:
        """Creates an empty queue. Use :func:`capture` instead.

        Args:
            app: The app whose calls it keeps.
            inline: Whether each call runs when it is enqueued.
        """
        self.calls: list[Call[Any]] = []
        """All calls so far, also those that have run."""
        self.schedules: dict[str, Mapping[str, Any]] = {}
        """The task documents of the schedules, by ``APP/JOB/NAME``."""

        self._app = app
        self._inline = inline
        self._runs: dict[str, Record] = {}
        self._held_answers: dict[tuple[str, str | None], list[tuple[str, Any]]] = {}

    def run(self, *, try_number: int = 1) -> None:
        """Runs the waiting calls in their order, and those that they enqueue.

        Args:
            try_number: The try that the jobs see in their context. 2 plays a retry.

        Raises:
            Exception: Whatever a job raises. The later calls keep waiting.
        """
        # A job that enqueues extends `calls` during this loop.
        for number, call in enumerate(self.calls, 1):
            id = f"1:{number}"
            run = self._runs[id]
            if run.state != "PENDING":
                continue

            # The run keeps this state if its job raises.
            run.update(state="FAILED", reason="it has not returned")
            result = execute(call, id, run.headers, run.answers, try_number)
            run.update(result=result, state="FINISHED")

    def enqueue_calls(self, calls: Iterable[Mapping[str, Any] | bytes]) -> list[str]:
        """Keeps calls, and runs them if the queue is inline.

        Args:
            calls: Documents of calls, or their encoded JSON.

        Returns:
            The ids of their runs, from ``"1:1"`` on.
        """
        ids = []
        for call in calls:
            document = json.loads(call) if isinstance(call, bytes) else dict(call)
            ids.append(self._add(document))

        if self._inline:
            self.run()
        return ids

    def _add(self, document: dict[str, Any]) -> str:
        """Keeps a call, and returns the id of its run."""
        headers = document.pop("headers", {})
        job_name = document["job"].partition(".")[2]
        self.calls.append(Call(self._app.jobs[job_name], document))

        id = f"1:{len(self._runs) + 1}"
        self._runs[id] = Record(
            name=document["job"],
            state="PENDING",
            key=document.get("key"),
            headers=headers,
            answers=self._held_answers.pop((document["job"], document.get("key")), []),
        )
        return id

    def get_run(self, run: str) -> Record:
        """Reads a run.

        Args:
            run: Id of the run.

        Returns:
            The run, or an empty record if there is none.
        """
        return self._runs.get(run, Record())

    def wait(self, run: str, timeout: float | None) -> Record:
        """Reads a run that has ended. It never waits.

        Args:
            run: Id of the run.
            timeout: Has no effect.

        Returns:
            The run.

        Raises:
            TimeoutError: The call has not run yet.
        """
        if self._runs[run].state == "PENDING":
            raise TimeoutError(
                f"call {run} has not run; call run() of the captured queue first"
            )
        return self._runs[run]

    def find_run(self, *, task: str, key: str) -> str | None:
        """Looks for the newest call of a job with a key.

        Args:
            task: Name of the job, as ``APP.NAME``.
            key: The option ``key`` of the call.

        Returns:
            The id of its run, or ``None``.
        """
        for id, run in reversed(self._runs.items()):
            if run.name == task and run.key == key:
                return id
        return None

    def put_task(self, name: str, document: Mapping[str, Any] | None) -> None:
        """Changes an entry of ``schedules``.

        Args:
            name: Name of the schedule's task.
            document: The task document, or ``None`` to remove the entry.
        """
        schedules = dict(self.schedules)
        if document:
            schedules[name] = document
        else:
            schedules.pop(name, None)
        self.schedules = schedules

    def answer(
        self,
        subject: str,
        name: str,
        value: object,
        key: str | None = None,
        *,
        request_id: str | None = None,
    ) -> None:
        """Keeps an answer for a call that has not run yet, or does not exist yet.

        Args:
            subject: Id of the run. With ``key``, it is a job's ``APP.NAME``.
            name: Name of the step.
            value: The answer.
            key: The option ``key`` of the call.
            request_id: Has no effect.

        Raises:
            SchedError: The call has ended.
        """
        answer = (name, encode_answer(value))
        if key is not None and not self.find_run(task=subject, key=key):
            self._held_answers.setdefault((subject, key), []).append(answer)
            return

        for id, run in self._runs.items():
            is_subject = id == subject or (run.name == subject and run.key == key)
            if is_subject and run.state == "PENDING":
                run.answers.append(answer)
                return

        raise SchedError(f"{subject} has no such unfinished call")

    def cancel_run(self, run: str) -> None:
        """Marks a call as cancelled, so that it does not run.

        Args:
            run: Id of the run.
        """
        self._runs[run].update(state="TERMINATED")


def answers(values: Mapping[str, object]) -> Any:
    """Answers the waits of direct and captured calls. Other waits time out at once.

    Args:
        values: One answer for each name. :meth:`Handle.answer` can give several.

    Returns:
        A context manager in which the answers hold.

    Raises:
        ValueError: An answer cannot be encoded as JSON.

    Example:
        >>> from sched_client import steps, testing
        >>> with testing.answers({"approval": True}):
        ...     steps.wait("approval", bool, timeout="3d")
        True
    """
    return patch.dict(ANSWERS, encode_answer(values, "answers"))


@contextmanager
def capture(app: JobOwner, *, inline: bool = False) -> Iterator[Queue]:
    """Keeps an app's calls in memory instead of sending them. It needs no cluster.

    Args:
        app: The app whose calls are kept during the ``with`` block.
        inline: Whether each call runs when it is enqueued. Otherwise, the calls wait
            for :meth:`Queue.run`.

    Yields:
        The queue with the calls.

    Example:
        >>> from sched_client import App, testing
        >>> app = App("shop")
        >>> @app.job()
        ... def add(a: int, b: int) -> int:
        ...     return a + b
        >>> with testing.capture(app) as queue:
        ...     handle = add.enqueue(2, 3)
        ...     assert queue.calls == [add.prepare(2, 3)]
        ...     queue.run()
        >>> handle.result()
        5
    """
    with patch.object(internals_of(app), "capture", Queue(app, inline)) as queue:
        yield queue


@contextmanager
def node() -> Iterator[Client]:
    """Runs an empty ``schednode dev`` during a ``with`` block.

    ``SCHED_ENDPOINT`` and ``SCHED_TOKEN`` point at it meanwhile, and all other
    ``SCHED_`` variables are unset. An app that was given its own client does not use
    the node.

    Yields:
        A client for the node.

    Raises:
        SchedError: ``schednode`` is not in the ``PATH``, has exited, or has not started
            within 60 s.

    Example:
        >>> from sched_client import testing
        >>> with testing.node() as client:
        ...     client.get_status().state
        'RUNNING'
    """
    program = shutil.which("schednode")
    if program is None:
        raise SchedError("schednode is not in the PATH; install sched")

    # Settings for another cluster must reach neither this node nor its clients.
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("SCHED_")
    }

    with (
        tempfile.TemporaryDirectory(prefix="sched-") as folder,
        _running_node(program, folder, environment) as address,
    ):
        cluster_key = Path(folder, "sched/cluster.key").read_text()
        environment["SCHED_ENDPOINT"] = address
        environment["SCHED_TOKEN"] = admin_token(cluster_key).text

        with patch.dict(os.environ, environment, clear=True), Client() as client:
            yield client


@contextmanager
def _running_node(
    program: str, folder: str, environment: Mapping[str, str]
) -> Iterator[str]:
    """Runs a node with its data, key and log in ``folder``, and yields its address."""
    command = [
        program,
        "dev",
        "--listen=127.0.0.1:0",
        "--peer-listen=127.0.0.1:0",
        f"--data-dir={folder}/data",
    ]
    environment = {**environment, "XDG_STATE_HOME": folder}
    log = Path(folder, "log")

    def find_address() -> str | None:
        match = re.search(r"^\s*clients\s+(\S+)\s", log.read_text(), re.MULTILINE)
        return match[1] if match else None

    with (
        open(log, "wb") as output,
        _running(command, stdout=output, stderr=output, env=environment) as process,
    ):
        yield _wait_for_start(process, find_address, log)


@contextmanager
def worker(target: str, *flags: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a worker during a ``with`` block, which begins once the cluster lists it.

    The worker uses the cluster that the environment names, such as that of
    :func:`node`.

    Args:
        target: The app, as ``MODULE:APP``. The worker gets this process's ``sys.path``.
        *flags: Flags of ``python -m sched_client worker``. The defaults here are
            ``--processes=1`` and ``--grace=0``.

    Yields:
        The worker's process.

    Raises:
        SchedError: The worker has exited, or is not listed within 60 s.

    Example:
        With an ``app`` and its job ``add`` in the file ``jobs.py``:

        >>> from jobs import add
        >>> from sched_client import testing
        >>> with testing.node(), testing.worker("jobs:app"):
        ...     add.enqueue(2, 3).result(timeout=30)
        5
    """
    name = f"test-{os.urandom(4).hex()}"
    command = [
        sys.executable,
        "-m",
        "sched_client",
        "worker",
        target,
        "--processes=1",
        "--grace=0",
        *flags,
        f"--name={name}",
    ]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}

    with _running(command, env=environment) as process, Client() as client:
        _wait_for_start(process, lambda: _is_listed(client, name))
        yield process


def _is_listed(client: Client, worker_name: str) -> bool:
    workers = client.request("GET", "/v1/workers")["workers"]
    return any(worker["name"] == worker_name for worker in workers)


@contextmanager
def _running(command: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a program for the length of a ``with`` block."""
    # A worker imports the application's module. If that import could start a worker,
    # each worker would start another, without end.
    main_spec = vars(sys.modules["__main__"]).get("__spec__")
    if getattr(main_spec, "name", "") == "sched_client._internal.process.template":
        raise SchedError(
            "a worker imports this module; "
            'start nodes and workers below `if __name__ == "__main__":`'
        )

    with subprocess.Popen(command, stdin=subprocess.DEVNULL, **options) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(PROGRAM_TIMEOUT)
            finally:
                process.kill()


def _wait_for_start(
    process: subprocess.Popen[bytes],
    check: Callable[[], T | None],
    log: Path | None = None,
) -> T:
    """Returns the first true value of ``check``. Raises if the program never starts."""
    until = time.monotonic() + PROGRAM_TIMEOUT
    while True:
        result = check()
        if result:
            return result

        if process.poll() is not None or time.monotonic() > until:
            details = log.read_text() if log else "see its output"
            raise SchedError(f"{process.args!r} has not started: {details}")
        time.sleep(0.05)
