"""Runs a Celery application, with sched's worker or with Celery's own."""

import json
import os
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from celery import Celery
from clusters import REPOSITORY, SOON, eventually

import sched_client.celery  # noqa: F401
from sched_client import Client
from sched_client.client import ENDED_STATES, Record

PYTHONPATH = f"{REPOSITORY}/clients/python:{Path(__file__).parent}"
#: What the code of a test is appended to.
HEAD = "from celery_site import *\n"


class Site:
    """The application of ``celery_site.py`` in a folder, and a caller of its tasks."""

    def __init__(self, folder: Path, valkey: str, broker: str = "sched") -> None:
        self.folder = folder
        self.name = f"site{os.urandom(4).hex()}"
        self.urls = {"sched": f"sched://{self.name}", "redis": valkey}
        self.broker = broker
        self.caller = self.create_caller(broker)
        self.write("")

    def create_caller(self, broker: str) -> Celery:
        caller = Celery(
            broker=self.urls[broker], backend=self.urls["redis"], set_as_current=False
        )

        # A result that is freed after the test would try to reach Valkey for seconds.
        caller.backend.remove_pending_result = lambda result: result
        return caller

    def write(self, code: str) -> None:
        """Adds code to the application."""
        (self.folder / f"{self.name}.py").write_text(HEAD + textwrap.dedent(code))

    def environment(self, broker: str | None = None, **more: str) -> dict[str, str]:
        return {
            **os.environ,
            "PYTHONPATH": PYTHONPATH,
            "SITE_FOLDER": str(self.folder),
            "CELERY_BROKER_URL": self.urls[broker or self.broker],
            "CELERY_RESULT_BACKEND": self.urls["redis"],
            "C_FORCE_ROOT": "1",
            **more,
        }

    def command(self, worker: str, *flags: str) -> list[str]:
        if worker == "sched":
            program = ["sched_client", "celery", "-A", self.name, "--grace=0"]
        else:
            program = ["celery", "-q", "-A", self.name, "worker", "--without-mingle"]
        return [sys.executable, "-m", *program, "--concurrency=2", *flags]

    @contextmanager
    def worker(
        self, *flags: str, worker: str | None = None, **environment: str
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Runs a worker during a block, which begins once it has run a task."""
        worker = worker or self.broker
        with (
            open(self.folder / "output", "ab") as output,
            subprocess.Popen(
                self.command(worker, *flags),
                cwd=self.folder,
                env=self.environment(worker, **environment),
                stdout=output,
                stderr=output,
            ) as process,
        ):
            try:
                with self.create_caller(worker) as caller:
                    first = caller.send_task("echo", ["ready"])
                    self._wait_for_first_result(process, first)
                yield process
            finally:
                process.terminate()
                try:
                    process.wait(SOON)
                finally:
                    process.kill()

    def _wait_for_first_result(
        self, worker: subprocess.Popen[bytes], result: Any
    ) -> None:
        """Fails with the worker's output if it ends, or does not run the task."""
        try:
            eventually("it works", lambda: worker.poll() is not None or result.ready())
        except AssertionError as error:
            error.add_note(self.output())
            raise
        assert worker.poll() is None, self.output()

    def run(self, code: str, **environment: str) -> subprocess.CompletedProcess[str]:
        """Runs code in a process that has imported the application."""
        program = f"from {self.name} import *\n{textwrap.dedent(code)}"
        return subprocess.run(
            [sys.executable, "-c", program],
            cwd=self.folder,
            env=self.environment(**environment),
            capture_output=True,
            text=True,
            timeout=SOON,
        )

    def output(self) -> str:
        return (self.folder / "output").read_text()

    def task(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Returns the signature of a task."""
        return self.caller.signature(name, args, kwargs)

    def notes(self, log: str) -> list[Any]:
        file = self.folder / log
        lines = file.read_text().splitlines() if file.exists() else []
        return [json.loads(line) for line in lines]

    def wait_for_notes(self, log: str, count: int) -> list[Any]:
        eventually(f"{count} notes", lambda: len(self.notes(log)) >= count)
        return self.notes(log)

    def release(self, log: str) -> None:
        """Lets the task `block` return."""
        (self.folder / f"{log}.go").touch()


def runs_of(client: Client, result: Any) -> list[Record]:
    """Returns the runs of a task's result, oldest first, once all have ended."""

    def look() -> list[Record] | None:
        runs = list(client.iterate(f"/v1/runs?external_id={result.id}", "runs"))
        return runs[::-1] if all(run.state in ENDED_STATES for run in runs) else None

    return eventually("its runs end", look)
