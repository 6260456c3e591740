"""Tools for the tests of an application: a queue in memory, and a real node and worker."""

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
from ._internal.attempt import local_attempt
from ._internal.encoding import codec_of
from ._internal.keys import admin_token
from ._internal.replay import ANSWERS, execute
from .client import Client, Record
from .errors import SchedError
from .job import Call, JobOwner

T = TypeVar("T")

#: Time for a program to start or stop, in seconds; enough for a busy machine.
PROGRAM_TIMEOUT = 60.0


class Queue:
    """Calls in memory. Arguments and results pass through JSON as usual. Delays, keys,
    rates and tries have no effect.
    """

    def __init__(self, app: JobOwner, inline: bool) -> None:
        self.calls: list[Call[Any]] = []
        """All calls so far, also those that have run."""
        self.schedules: dict[str, Mapping[str, Any]] = {}
        """The task documents of the schedules, by ``APP/JOB/NAME``."""

        self._app = app
        self._inline = inline
        self._runs: dict[str, Record] = {}

    def run(self, *, try_number: int = 1) -> None:
        """Runs the waiting calls in their order, and those that they enqueue. Raises
        what a job raises.
        """
        # A job that enqueues extends `calls` during this loop.
        for number, call in enumerate(self.calls, 1):
            id = f"1:{number}"
            run = self._runs[id]
            if run.state != "PENDING":
                continue

            # The run keeps this state if its job raises.
            run.update(state="FAILED", reason="it has not returned")
            attempt = local_attempt(id, try_number, headers=run.headers)
            result = execute(call, attempt, ANSWERS | run.answers)
            run.update(result=result, state="FINISHED")

    def enqueue_calls(self, calls: Iterable[Mapping[str, Any] | bytes]) -> list[str]:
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
            answers={},
        )
        return id

    def get_run(self, run: str) -> Record:
        return self._runs.get(run, Record())

    def wait(self, run: str, timeout: float | None) -> Record:
        if self._runs[run].state == "PENDING":
            raise TimeoutError(
                f"call {run} has not run; call run() of the captured queue first"
            )
        return self._runs[run]

    def find_run(self, *, task: str, key: str) -> str | None:
        for id, run in reversed(self._runs.items()):
            if run.name == task and run.key == key:
                return id
        return None

    def put_task(self, name: str, document: Mapping[str, Any] | None) -> None:
        schedules = dict(self.schedules)
        if document:
            schedules[name] = document
        else:
            schedules.pop(name, None)
        self.schedules = schedules

    def answer(
        self, subject: str, name: str, value: object, key: str | None = None
    ) -> None:
        for id, run in self._runs.items():
            is_subject = id == subject or (run.name == subject and run.key == key)
            if is_subject and run.state == "PENDING":
                run.answers.setdefault(name, codec_of(Any).encode("value", value))
                return
        raise SchedError(f"{subject} has no such unfinished call")

    def cancel_run(self, run: str) -> None:
        self._runs[run].update(state="TERMINATED")


def answers(values: Mapping[str, object]) -> Any:
    """Returns a context manager in which the waits of direct and captured calls get
    these answers, by name. Other waits time out.
    """
    return patch.dict(ANSWERS, codec_of(Any).encode("answers", values))


@contextmanager
def capture(app: JobOwner, *, inline: bool = False) -> Iterator[Queue]:
    """Keeps the app's calls in memory instead of sending them. With ``inline``, each
    runs when it is enqueued.
    """
    with patch.object(internals_of(app), "capture", Queue(app, inline)) as queue:
        yield queue


@contextmanager
def node() -> Iterator[Client]:
    """Runs an empty ``schednode dev``, and points ``SCHED_ENDPOINT`` at it. An app that
    was given its own client does not use it.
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
    """Runs a worker with one process for ``MODULE:APP``, and waits until the cluster of
    the environment lists it.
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
    if getattr(main_spec, "name", "") == "sched_client._internal.process.child":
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
