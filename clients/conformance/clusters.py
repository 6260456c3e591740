"""Real nodes for the tests: the programs in target/debug or TARGET_DIR, as processes
that end with the tests. No client library is used.
"""

from __future__ import annotations

import http.client
import json
import os
import resource
import signal
import socket
import ssl
import struct
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest

REPOSITORY = Path(__file__).resolve().parents[2]
BINARIES = Path(os.environ.get("TARGET_DIR", REPOSITORY / "target" / "debug"))
#: Something that is due now has happened within this, in seconds, on a busy machine
#: too.
SOON = 30.0
#: First and longest pause between two checks of a condition. Most checks cost a node a
#: TLS handshake, and frequent ones starve it.
PAUSE_MIN = 0.05
PAUSE_MAX = 0.4

# The tests start Python hundreds of times. Without a shared cache of compiled modules,
# each start would take a second.
os.environ.update(
    PYTHONDONTWRITEBYTECODE="",
    PYTHONPYCACHEPREFIX=f"{REPOSITORY}/.tools/python/pycache",
)


def eventually(what: str, look: Callable[[], Any], limit: float = SOON) -> Any:
    """Calls `look` until it returns a true value, and returns that value.

    After `limit` seconds, it fails with the last value or exception.
    """
    until = time.monotonic() + limit
    last = None
    pause = PAUSE_MIN

    while True:
        try:
            value = look()
            if value:
                return value
            last = value
        except Exception as error:  # noqa: BLE001 - shown below
            last = error

        if time.monotonic() >= until:
            raise AssertionError(f"{what}: not within {limit} s: {last!r}")
        time.sleep(pause)
        pause = min(1.5 * pause, PAUSE_MAX)


class Node:
    """One schednode."""

    def __init__(self, folder: Path, name: str, *arguments: str) -> None:
        self.name = name
        self.log = folder / f"{name}.log"
        self._command = [
            str(BINARIES / "schednode"),
            *arguments,
            "--data-dir",
            str(folder / name),
            "--name",
            name,
        ]
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def printed(self, key: str) -> str:
        """Waits for a line of the greeting."""

        def look() -> str | None:
            assert self.process is not None and self.process.poll() is None, (
                self.log.read_text()
            )

            words = (
                line.split()
                for line in self.log.read_text(errors="replace").splitlines()
            )
            return next(
                (line[1] for line in words if len(line) > 1 and line[0] == key), None
            )

        return str(eventually(f"{self.name} prints {key}", look))

    def kill(self) -> None:
        """Kills the node and the processes in its group with SIGKILL."""
        if self.process is not None:
            try:
                os.killpg(self.process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
            self.process.wait()
            self.process = None


class Cluster:
    """Nodes that form a cluster."""

    def __init__(self, folder: Path, nodes: int) -> None:
        self.nodes: list[Node] = []
        self.addresses: list[str] = []
        self.folder = folder
        try:
            self._start(folder, nodes)
        except BaseException:
            self.stop()
            raise

    def _start(self, folder: Path, nodes: int) -> None:
        if nodes == 1:
            node = Node(
                folder,
                "n1",
                "dev",
                "--listen",
                "127.0.0.1:0",
                "--peer-listen",
                "127.0.0.1:0",
            )
            self.nodes.append(node)
            node.start()
            self.addresses.append(node.printed("clients"))
        else:
            ports = _free_ports(2 * nodes)
            clients = ports[:nodes]
            peers = ports[nodes:]
            members = ",".join(f"127.0.0.1:{port}" for port in peers)

            pairs = zip(clients, peers, strict=True)
            for number, (client, peer) in enumerate(pairs, 1):
                node = Node(
                    folder,
                    f"n{number}",
                    "run",
                    "--listen",
                    f"127.0.0.1:{client}",
                    "--peer-listen",
                    f"127.0.0.1:{peer}",
                    "--initial-cluster",
                    members,
                )
                self.nodes.append(node)
                self.addresses.append(f"127.0.0.1:{client}")
                node.start()

        self.endpoints = ",".join(self.addresses)
        eventually(
            "the cluster is ready",
            lambda: len(self.status()["nodes"]) == nodes and self.leader() is not None,
        )

    def cli(self, *arguments: str, node: int | None = None) -> str:
        """Runs schedcli, and returns what it printed."""
        endpoints = self.endpoints if node is None else self.addresses[node]
        # A busy machine can starve a node for longer than the default deadline.
        command = [
            str(BINARIES / "schedcli"),
            "--endpoint",
            endpoints,
            "--deadline=50s",
            *arguments,
        ]

        # Linux shares processors among sessions. In ours, it would split one share with
        # all tests, and could miss its timeout.
        done = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60,
            start_new_session=True,
        )

        assert done.returncode == 0, (
            f"{command}: {done.returncode}\n{done.stdout}\n{done.stderr}"
        )
        return done.stdout

    def json(self, *arguments: str) -> Any:
        return json.loads(self.cli("--output", "json", *arguments))

    def status(self) -> dict[str, Any]:
        found = self.json("status")
        assert isinstance(found, dict)
        return found

    def leader(self) -> int | None:
        """Returns the index of the node that leads."""
        status = self.status()
        addresses = {node["id"]: node["client_address"] for node in status["nodes"]}
        address = addresses.get(status["leader"])
        return self.addresses.index(address) if address in self.addresses else None

    def kill_leader(self) -> Node:
        """Kills the leader, and returns it."""
        leader: Node = eventually(
            "a leader",
            lambda: (index := self.leader()) is not None and self.nodes[index],
        )
        leader.kill()
        return leader

    def create_token(self, name: str, role: str) -> str:
        return self.cli("token", "create", name, "--role", role, "--program").strip()

    @cached_property
    def ca_file(self) -> Path:
        """File with the certificate of the cluster."""
        path = self.folder / "cluster.crt"
        with closing(
            http.client.HTTPConnection(self._live_address(), timeout=SOON)
        ) as connection:
            connection.request("GET", "/trust")
            path.write_bytes(connection.getresponse().read())
        return path

    @cached_property
    def _admin_token(self) -> str:
        return self.create_token("test-admin", "admin")

    def _live_address(self) -> str:
        return next(
            address
            for address, node in zip(self.addresses, self.nodes, strict=True)
            if node.process
        )

    def connect(self) -> http.client.HTTPConnection:
        """Returns a connection to a node that runs."""
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(self.ca_file)

        connection = http.client.HTTPConnection(self._live_address(), timeout=2 * SOON)
        connection.connect()
        connection.sock = tls.wrap_socket(
            connection.sock, server_hostname="sched.internal"
        )
        return connection

    def api(self, method: str, path: str, body: Any = None) -> Any:
        """Calls a route below /v1 as admin, and returns its JSON or text."""
        headers = {
            "Authorization": f"Bearer {self._admin_token}",
            "Content-Type": "application/json",
        }

        with closing(self.connect()) as connection:
            connection.request(
                method,
                f"/v1{path}",
                None if body is None else json.dumps(body),
                headers,
            )
            answer = connection.getresponse()
            text = answer.read().decode()

        assert answer.status < 300, f"{method} {path}: {text}"
        return (
            json.loads(text) if "json" in answer.getheader("Content-Type", "") else text
        )

    def stop(self) -> None:
        for node in self.nodes:
            node.kill()

    def restart(self) -> None:
        for node in self.nodes:
            node.start()
        eventually("the cluster is back", lambda: self.api("GET", "/tasks?limit=1"))


class ShiftedClock:
    """The wall clock of all programs that get this environment."""

    def __init__(self, folder: Path) -> None:
        library = folder / "shim.so"
        source = REPOSITORY / "tests/src/chaos/tools/shim.c"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)

        self._controls = folder / "shim"
        self._seconds = 0.0

        self._controls.write_bytes(bytes(32))
        self.environment = {
            "LD_PRELOAD": str(library),
            "CHAOS_SHIM": str(self._controls),
        }

    def advance(self, seconds: float) -> None:
        self._seconds += seconds
        with self._controls.open("r+b") as controls:
            controls.write(struct.pack("q", int(1e9 * self._seconds)))


@pytest.fixture
def clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ShiftedClock:
    """A clock for the programs that start afterwards. List it before other fixtures."""
    shifted = ShiftedClock(tmp_path)
    for name, value in shifted.environment.items():
        monkeypatch.setenv(name, value)
    return shifted


def _free_ports(count: int) -> list[int]:
    sockets = [socket.socket() for _ in range(count)]
    try:
        for listener in sockets:
            listener.bind(("127.0.0.1", 0))
        return [listener.getsockname()[1] for listener in sockets]
    finally:
        for listener in sockets:
            listener.close()


@pytest.fixture(scope="session", autouse=True)
def own_settings(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Gives the tests and their nodes a key of their own, and hides the user's contexts
    and settings.
    """
    # Some tests crash their workers.
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

    with pytest.MonkeyPatch.context() as environment:
        for name in [name for name in os.environ if name.startswith("SCHED_")]:
            environment.delenv(name)
        for name in ("XDG_STATE_HOME", "XDG_CONFIG_HOME"):
            environment.setenv(name, str(tmp_path_factory.mktemp(name.lower())))
        yield


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One node, shared by the tests that do no harm to it."""
    started = Cluster(tmp_path_factory.mktemp("one"), 1)
    yield started
    started.stop()


@pytest.fixture
def three(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes of one's own, to be killed."""
    started = Cluster(tmp_path, 3)
    yield started
    started.stop()
