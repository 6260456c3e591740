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
        for number, call in enumerate(self.calls, 1):
            if (run := self._runs[id := f"1:{number}"]).state == "PENDING":
                run.update(state="FAILED", reason="it has not returned")
                run.update(
                    result=execute(
                        call,
                        local_attempt(id, try_number, headers=run.headers),
                        ANSWERS | run.answers,
                    ),
                    state="FINISHED",
                )

    def enqueue_calls(self, calls: Iterable[Mapping[str, Any] | bytes]) -> list[str]:
        ids = []
        for call in (
            json.loads(call) if isinstance(call, bytes) else dict(call)
            for call in calls
        ):
            headers = call.pop("headers", {})
            self.calls.append(Call(self._app.jobs[call["job"].partition(".")[2]], call))
            ids.append(f"1:{len(self._runs) + 1}")
            self._runs[ids[-1]] = Record(
                name=call["job"],
                state="PENDING",
                key=call.get("key"),
                headers=headers,
                answers={},
            )
        if self._inline:
            self.run()
        return ids

    def get_run(self, run: str) -> Record:
        return self._runs.get(run, Record())

    def wait(self, run: str, timeout: float | None) -> Record:
        if self._runs[run].state == "PENDING":
            raise TimeoutError(
                f"call {run} has not run; call run() of the captured queue first"
            )
        return self._runs[run]

    def find_run(self, *, task: str, key: str) -> str | None:
        return next(
            (
                id
                for id, run in reversed(self._runs.items())
                if (run.name, run.key) == (task, key)
            ),
            None,
        )

    def put_task(self, name: str, document: Mapping[str, Any] | None) -> None:
        self.schedules = {
            known: task
            for known, task in {**self.schedules, name: document}.items()
            if task
        }

    def answer(
        self, subject: str, name: str, value: object, key: str | None = None
    ) -> None:
        for id, run in self._runs.items():
            if run.state == "PENDING" and (
                id == subject or (run.name, run.key) == (subject, key)
            ):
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
        open(log := Path(folder, "log"), "wb") as output,
    ):
        command = [
            program,
            "dev",
            "--listen=127.0.0.1:0",
            "--peer-listen=127.0.0.1:0",
            f"--data-dir={folder}/data",
        ]
        with _running(
            command,
            stdout=output,
            stderr=output,
            env={**environment, "XDG_STATE_HOME": folder},
        ) as process:
            address = _wait_for_start(
                process,
                lambda: re.search(
                    r"^\s*clients\s+(\S+)\s", log.read_text(), re.MULTILINE
                ),
                log,
            )[1]
            environment.update(
                SCHED_ENDPOINT=address,
                SCHED_TOKEN=admin_token(
                    Path(folder, "sched/cluster.key").read_text()
                ).text,
            )
            with patch.dict(os.environ, environment, clear=True), Client() as client:
                yield client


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
    with (
        _running(
            command, env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
        ) as process,
        Client() as client,
    ):
        _wait_for_start(
            process,
            lambda: any(
                one["name"] == name
                for one in client.request("GET", "/v1/workers")["workers"]
            ),
        )
        yield process


@contextmanager
def _running(command: list[str], **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    # A worker imports the application's module. If that import could start a worker,
    # each worker would start another, without end.
    if (
        getattr(vars(sys.modules["__main__"]).get("__spec__"), "name", "")
        == "sched_client._internal.process.child"
    ):
        raise SchedError(
            'a worker imports this module; start nodes and workers below `if __name__ == "__main__":`'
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
    until = time.monotonic() + PROGRAM_TIMEOUT
    while not (found := check()):
        if process.poll() is not None or time.monotonic() > until:
            raise SchedError(
                f"{process.args!r} has not started: {log.read_text() if log else 'see its output'}"
            )
        time.sleep(0.05)
    return found
