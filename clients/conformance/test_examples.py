"""The applications in examples/, on three nodes, while a leader and a worker are
killed.
"""

import http.client
import json
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from clusters import BINARIES, REPOSITORY, SOON, Cluster, eventually
from drivers import Process
from fault_proxy import Fault, FaultProxy

#: Calls of `enqueue` in `run_through_kills`.
CALLS = 6


def cluster_env(cluster: Cluster) -> dict[str, str]:
    return {
        "SCHED_ENDPOINT": cluster.endpoints,
        "SCHED_TOKEN": cluster.create_token("example", "app"),
    }


def run_through_kills(
    cluster: Cluster,
    worker: list[str],
    cwd: Path,
    env: dict[str, str],
    enqueue: Callable[[int], object],
    periodic: str,
) -> None:
    """Kills a worker that holds a result, and the leader. All jobs must finish, and so
    must a run of the task `periodic`.
    """
    with (
        FaultProxy(cluster, cluster.folder) as proxy,
        Process(worker, env | {"SCHED_ENDPOINT": proxy.address}, cwd=cwd),
    ):
        proxy.choose_fault = lambda request: (
            Fault.SILENCE if request.has_results else None
        )
        for number in range(CALLS // 2):
            enqueue(number)
        eventually(
            "the worker has a result",
            lambda: any(request.has_results for request in proxy.requests),
        )

    with Process(worker, env, cwd=cwd) as survivor:
        cluster.kill_leader()
        for number in range(CALLS // 2, CALLS):
            enqueue(number)
        eventually(
            "the periodic job exists",
            lambda: cluster.api("POST", f"/tasks/{periodic}/run", {}),
        )

        def finished_runs() -> Any:
            runs = cluster.api("GET", "/runs")["runs"]
            assert len(runs) > CALLS and all(
                run["state"] == "FINISHED" for run in runs
            ), [(run["state"], run["reason"]) for run in runs]
            return runs

        assert any(
            run["losses"]
            for run in eventually("all runs finish", finished_runs, 2 * SOON)
        )
        survivor.stop()


def call(address: str, method: str, path: str, body: Any = None) -> Any:
    """Calls the web server of an example, and returns its JSON."""
    with closing(http.client.HTTPConnection(address, timeout=2 * SOON)) as connection:
        connection.request(
            method,
            path,
            body and json.dumps(body),
            {"Content-Type": "application/json"},
        )
        answer = connection.getresponse()
        assert answer.status < 300, answer.read()
        return json.load(answer)


@pytest.mark.tier("quick")
def test_typescript_example_delivers_every_webhook(
    three: Cluster, tmp_path: Path
) -> None:
    received: list[int] = []

    class Subscriber(BaseHTTPRequestHandler):
        """Fails the first delivery of each event."""

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            order = json.loads(body)["order"]
            self.send_response_only(204 if order in received else 503)
            received.append(order)
            self.end_headers()

    folder = REPOSITORY / "examples/node"
    with ThreadingHTTPServer(("127.0.0.1", 0), Subscriber) as subscriber:
        threading.Thread(target=subscriber.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{subscriber.server_port}"
        env = cluster_env(three) | {
            "PORT": "0",
            "SUBSCRIBER_URL": url,
            "RECEIPTS": str(tmp_path / "receipts"),
        }
        with Process(
            ["node", "dist/main.js", "serve"], env, cwd=folder, stdout=subprocess.PIPE
        ) as server:
            address = server.read_line().split()[-1]

            def enqueue(order: int) -> None:
                call(
                    address,
                    "POST",
                    "/events",
                    {"type": "paid", "order": order, "at": "2031-05-01T09:00:00Z"},
                )

            run_through_kills(
                three,
                ["node", "dist/main.js", "work"],
                folder,
                env,
                enqueue,
                "webhooks.delete_old_receipts",
            )
        subscriber.shutdown()

    receipts = [
        json.loads(file.read_text()) for file in (tmp_path / "receipts").iterdir()
    ]
    assert sorted(receipt["order"] for receipt in receipts) == list(range(CALLS))


@pytest.mark.parametrize(
    ("name", "command"),
    [("django", "manage.py test"), ("fastapi", "-m pytest -p no:cacheprovider")],
)
def test_python_example_passes_its_own_tests(name: str, command: str) -> None:
    with Process(
        [sys.executable, *command.split()],
        {"PATH": str(BINARIES)},
        cwd=REPOSITORY / "examples" / name,
    ) as tests:
        assert tests.popen.wait(6 * SOON) == 0


@contextmanager
def python_server(
    folder: Path, env: dict[str, str], *application: str
) -> Iterator[str]:
    """Runs uvicorn, and yields its address."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [
            sys.executable,
            "-m",
            "uvicorn",
            f"--fd={listener.fileno()}",
            *application,
        ]
        with Process(command, env, cwd=folder, pass_fds=[listener.fileno()]):
            yield f"127.0.0.1:{listener.getsockname()[1]}"


def python_worker(target: str) -> list[str]:
    return [sys.executable, "-m", "sched_client", "worker", target, "--processes=1"]


def test_python_example_for_fastapi_writes_every_invoice(
    three: Cluster, tmp_path: Path
) -> None:
    folder = REPOSITORY / "examples/fastapi"
    env = cluster_env(three) | {"ARCHIVE": str(tmp_path)}
    ids = []
    with python_server(folder, env, "web:api") as address:

        def enqueue(number: int) -> None:
            order = {
                "id": f"{number:032}",
                "due": "2031-05-01",
                "lines": [{"item": "tea", "count": 2, "price": number}],
            }
            ids.append(call(address, "POST", "/invoices", order)["id"])

        run_through_kills(
            three,
            python_worker("jobs:app"),
            folder,
            env,
            enqueue,
            "invoices.delete_old_invoices",
        )
        assert [call(address, "GET", f"/invoices/{id}")["total"] for id in ids] == [
            str(2 * number) for number in range(CALLS)
        ]


def test_python_agent_repeats_no_finished_request_through_kills(
    three: Cluster, tmp_path: Path
) -> None:
    # Two messages make 504 steps of 30 kB: 254 responses and 250 pages.
    pages = 125
    requests = 2 * (pages + 2)
    (tmp_path / "page-1.txt").write_text("p" * 30_000)

    env = cluster_env(three) | {
        "SUPPORT_FOLDER": str(tmp_path),
        "SUPPORT_PAGES": str(pages),
    }
    folder = REPOSITORY / "examples/agent"
    command = python_worker("scripted:app")

    def started_requests() -> list[str]:
        return (tmp_path / "requests").read_text().split()

    def answer(name: str, value: object) -> None:
        body = {"name": name, "value": value, "key": "ann"}
        three.api("POST", "/tasks/support.converse/answer", body)

    def decide(request: int, is_approved: bool) -> None:
        name = f"approval/call-{request}"
        eventually(name, lambda: name in three.cli("get", run), 6 * SOON)
        answer(name, is_approved)

    with Process(command, env, cwd=folder):
        calls = [{"job": "support.converse", "args": {}, "key": "ann"}]
        (run,) = three.api("POST", "/calls", calls)["runs"]
        for text in ("My kettle leaks.", "So does the new one.", ""):
            answer("message", text)
        eventually("it works", lambda: len(started_requests()) > pages // 2, 6 * SOON)

    with Process(command, env, cwd=folder):
        decide(pages, True)
        eventually("it goes on", lambda: len(started_requests()) > pages + 20, 6 * SOON)
        three.kill_leader()
        decide(2 * pages + 2, False)
        three.cli("wait", run)

    replies = three.api("GET", f"/runs/{run}")["result"]
    assert replies == ["refunded", "A person has refused the refund."]
    assert len((tmp_path / "refunds").read_text().splitlines()) == 1

    # Only the request that the kill has interrupted may start again.
    started = started_requests()
    assert len(set(started)) == requests and len(started) <= requests + 1
