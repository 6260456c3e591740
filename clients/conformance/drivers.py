"""The programs under test. README.md describes a driver."""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar

from clusters import REPOSITORY, SOON, Cluster, eventually

LIBRARIES = {
    "python": [
        sys.executable,
        f"{REPOSITORY}/clients/python/tests/conformance_driver.py",
    ],
    # With a small heap, a leak ends the process soon.
    "typescript": [
        "node",
        "--max-old-space-size=128",
        f"{REPOSITORY}/clients/typescript/test/conformance-driver.mjs",
    ],
}


def is_alive(pid: int) -> bool:
    with suppress(OSError):
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    return False


class Process:
    """A program in a session of its own. Its stderr is that of the test."""

    isolation: ClassVar[dict[str, Any]] = {"start_new_session": True}

    def __init__(
        self, command: Sequence[str], env: dict[str, str], **options: Any
    ) -> None:
        env = {**os.environ, "PYTHONPATH": f"{REPOSITORY}/clients/python", **env}
        self.popen = subprocess.Popen(
            command,
            env=env,
            stdin=subprocess.PIPE,
            text=True,
            **self.isolation,
            **options,
        )

    def read_line(self) -> str:
        assert (
            self.popen.stdout
            and select.select([self.popen.stdout], [], [], 3 * SOON)[0]
        ), "the program prints nothing"
        return str(self.popen.stdout.readline())

    def stop(self) -> None:
        self.popen.terminate()
        assert self.popen.wait(SOON) == 0

    def kill(self) -> None:
        """Kills the whole session, as the death of its machine would."""
        if self.popen.returncode is None:
            os.killpg(self.popen.pid, signal.SIGKILL)
            for pid in [int(name) for name in os.listdir("/proc") if name.isdigit()]:
                with suppress(ProcessLookupError):
                    if os.getsid(pid) == self.popen.pid:
                        os.kill(pid, signal.SIGKILL)
            self.popen.wait()

    def __enter__(self) -> Process:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()


class DriverError(Exception):
    """An exception of the library, as `KIND: MESSAGE`."""


class Client(Process):
    def call(self, call: str, **fields: Any) -> Any:
        self.send(call, **fields)
        return self.receive()

    def send(self, call: str, **fields: Any) -> None:
        print(json.dumps({"call": call, **fields}), file=self.popen.stdin, flush=True)

    def receive(self) -> Any:
        answer = json.loads(self.read_line())
        if "error" in answer:
            raise DriverError(f"{answer['error']}: {answer['message']}")
        return answer["value"]

    def enqueue(
        self, job: str, args: dict[str, Any] | None = None, **options: Any
    ) -> str:
        return str(self.call("enqueue", job=job, args=args or {}, options=options))

    def result(self, call: str, timeout: float = SOON) -> Any:
        return self.call("result", id=call, timeout=timeout)


class Application:
    """The workers and clients of one test. It has a name of its own, so tests can share
    a cluster.
    """

    def __init__(self, language: str, cluster: Cluster, folder: Path) -> None:
        self.language = language
        self.cluster = cluster
        self.folder = folder
        self.name = f"app{uuid.uuid4().hex[:8]}"
        self.token = cluster.create_token(self.name, "app")
        self.settings: dict[str, Any] = {}
        """Settings for all workers and clients that start later."""

        self._processes: list[Process] = []
        self._policies: dict[str, Any] = {}
        self._keepers: list[threading.Thread] = []
        self._closed = threading.Event()
        (folder / "events").touch()

    def close(self) -> None:
        self._closed.set()
        for keeper in self._keepers:
            keeper.join()
        for process in self._processes:
            process.kill()

    def _env(self, endpoints: str | None, **settings: Any) -> dict[str, str]:
        name = f"{self.name}-{len(self._processes)}"
        defaults = {
            "app": self.name,
            "folder": str(self.folder),
            "name": name,
            "slots": 1,
            "grace": 60,
            "periodic": {},
        }
        endpoints = endpoints or self.cluster.endpoints
        return {
            "SCHED_ENDPOINT": endpoints,
            "SCHED_TOKEN": self.token,
            "CONFORMANCE": json.dumps(defaults | self.settings | settings),
        }

    def start_worker(
        self,
        endpoints: str | None = None,
        stdout: int | None = None,
        stderr: int | None = None,
        **settings: Any,
    ) -> Process:
        env = self._env(endpoints, **settings)
        if self.language == "shell":
            command = [
                "bash",
                f"{REPOSITORY}/examples/worker.sh",
                self.name,
                str(Path(__file__).with_name("shell_jobs.sh")),
            ]
            env |= {
                "SCHED_CA_FILE": str(self.cluster.ca_file),
                "TMPDIR": str(self.folder),
            }
        else:
            command = [*LIBRARIES[self.language], "worker"]

        self._processes.append(Process(command, env, stdout=stdout, stderr=stderr))
        return self._processes[-1]

    def keep_worker(self, **settings: Any) -> None:
        """Runs a worker, and starts another whenever it has ended, as systemd would."""

        def keep() -> None:
            worker = self.start_worker(**settings)
            while not self._closed.wait(0.1):
                if worker.popen.poll() is not None:
                    worker = self.start_worker(**settings)

        self._keepers.append(threading.Thread(target=keep))
        self._keepers[-1].start()

    def start_client(
        self, endpoints: str | None = None, language: str | None = None
    ) -> Client:
        client = Client(
            [*LIBRARIES[language or self.language], "client"],
            self._env(endpoints),
            stdout=subprocess.PIPE,
        )
        self._processes.append(client)
        return client

    @cached_property
    def client(self) -> Client:
        return self.start_client()

    def submit(self, job: str, args: Any = None, **policy: Any) -> str:
        """Enqueues a call without a library, and returns its run. Policies that a call
        cannot have are set for its job, and stay.
        """
        if self.language == "shell":
            # This worker publishes no jobs, so it gets a task in its queue.
            action = {"queue": self.name, "payload": {"job": job, "args": args or {}}}
            task = self.cluster.api(
                "POST", "/tasks", {"action": action, "policy": policy}
            )
            return f"{task['id']}:1"

        options = {
            name: policy.pop(name)
            for name in ("delay", "priority", "tries")
            if name in policy
        }
        if policy:
            self.update(job, **policy)

        call = {"job": f"{self.name}.{job}", "args": args or {}, **options}
        return str(self.cluster.api("POST", "/calls", [call])["runs"][0])

    def update(self, job: str, **policy: Any) -> None:
        """Sets policies of a job, as an operator does."""
        if job not in self._policies:
            # A call creates the job, in case no worker has published it yet.
            self.cluster.api("POST", f"/runs/{self.submit(job, delay='1h')}/cancel")

        if self._policies.get(job) != policy:
            self.cluster.api("PATCH", f"/tasks/{self.name}.{job}", {"policy": policy})
            self._policies[job] = policy

    def job(self, name: str) -> Any:
        """Returns the counters of a job's calls and workers."""
        return self.cluster.api("GET", f"/tasks/{self.name}.{name}")["job"]

    def hold(self, tag: str, **policy: Any) -> str:
        """Submits the job `hold`, and waits for its start."""
        call = self.submit("hold", {"tag": tag}, **policy)
        self.wait_for_event(f"start {tag}")
        return call

    def release(self, tag: str) -> None:
        (self.folder / tag).touch()

    def events(self) -> list[str]:
        return (self.folder / "events").read_text().splitlines()

    def wait_for_event(self, event: str, times: int = 1) -> None:
        eventually(
            f"{event}, {times} times", lambda: self.events().count(event) >= times
        )

    def run(self, call: str) -> Any:
        return self.cluster.api("GET", f"/runs/{call}")

    def wait_for_end(
        self, call: str, state: str = "FINISHED", limit: float = SOON
    ) -> Any:
        """Returns a run, which must end in this state."""
        path = f"/runs/{call}?wait=10s"
        run = eventually(
            f"the end of run {call}",
            lambda: (run := self.cluster.api("GET", path))["ended_at"] and run,
            limit,
        )
        assert run["state"] == state, run
        return run

    def workers(self) -> list[Any]:
        """Returns the workers that have a session."""
        workers = self.cluster.api("GET", "/workers?limit=1000")["workers"]
        return [
            worker
            for worker in workers
            if worker["labels"].get("app") == self.name and worker["session"]
        ]
