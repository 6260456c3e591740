"""The Django example under gunicorn takes 1,000 orders, while everything around it is
killed.
"""

import http.client
import re
import select
import socket
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from clusters import REPOSITORY, SOON, Cluster, eventually
from drivers import Process
from fault_proxy import Fault, FaultProxy
from test_examples import cluster_env, python_worker


def place_order(address: str, number: int) -> float:
    """Places an order, of which each tenth is rolled back. Returns how many seconds
    that took.
    """
    began = time.monotonic()
    count = 99 if number % 10 == 0 else 1
    status = 409 if number % 10 == 0 else 201

    with closing(http.client.HTTPConnection(address, timeout=2 * SOON)) as connection:
        form = {"Content-Type": "application/x-www-form-urlencoded"}
        connection.request(
            "POST", "/orders", f"email={number}@example.org&count={count}", form
        )
        assert connection.getresponse().status == status
    return time.monotonic() - began


@pytest.mark.tier("prove")
def test_shop_gives_each_committed_order_one_job_whatever_dies(
    three: Cluster, postgresql: Any, tmp_path: Path
) -> None:
    folder = REPOSITORY / "examples/django"
    env = cluster_env(three) | {
        "DATA": str(tmp_path),
        "DJANGO_SETTINGS_MODULE": "settings",
    }
    worker = [*python_worker("sched_client.django:app"), "--prefetch=32"]
    numbers = iter(range(1000))
    slowest = {}

    with ExitStack() as stack:

        def start(
            command: list[str], nodes: str = three.endpoints, **options: Any
        ) -> Process:
            return stack.enter_context(
                Process(command, env | {"SCHED_ENDPOINT": nodes}, cwd=folder, **options)
            )

        # The site gets a cluster that never answers, and must not even connect to it.
        # So no state of the real one can delay a request.
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        silent = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        nowhere = f"127.0.0.1:{silent.getsockname()[1]}"
        gunicorn = [
            sys.executable,
            "-m",
            "gunicorn",
            "-w2",
            "--no-control-socket",
            f"-bfd://{listener.fileno()}",
            "django.core.wsgi:get_wsgi_application()",
        ]

        def take_orders(phase: str) -> None:
            slowest[phase] = round(
                max(place_order(address, next(numbers)) for _ in range(200)), 3
            )

        assert start([sys.executable, "manage.py", "migrate"]).popen.wait(2 * SOON) == 0
        with start(gunicorn, nowhere, pass_fds=[listener.fileno()]):
            take_orders("no worker, and the start of the site")
        start(gunicorn, nowhere, pass_fds=[listener.fileno()])

        # This worker dies after the cluster has taken its rows, and before it has
        # deleted them.
        with FaultProxy(three, three.folder) as proxy:
            proxy.choose_fault = lambda request: (
                Fault.DROP_ANSWER if "/v1/calls" in request.path else None
            )
            with start(worker, proxy.address):
                eventually("a mail", lambda: list(tmp_path.glob("mail/*")), 2 * SOON)
                take_orders("answers are lost")

        three.cli("token", "revoke", "--name", "example")
        env |= cluster_env(three)
        workers = [start(worker), start(worker)]
        eventually(
            "the rows are relayed",
            lambda: not postgresql.execute("SELECT id FROM sched_outbox").fetchone(),
            2 * SOON,
        )

        three.kill_leader()
        take_orders("the leader has died")
        three.stop()
        take_orders("no cluster")
        three.restart()
        workers[0].kill()
        take_orders("a worker has died")

        def job() -> Any:
            return three.api("GET", "/tasks/store.shop.tasks.send_confirmation")

        for count in range(100, 1000, 100):
            eventually(
                f"{count} jobs finish",
                lambda count=count: job()["job"]["finished"] >= count,
                2 * SOON,
            )
        eventually(
            "the table is empty",
            lambda: not postgresql.execute("SELECT id FROM sched_outbox").fetchone(),
        )
        assert (
            job()["runs_created"] == 900 and not select.select([silent], [], [], 0)[0]
        )
        workers[1].stop()

    print("the slowest requests, in seconds:", slowest)
    mailed = re.findall(
        r"To: (\d+)@", "".join(file.read_text() for file in tmp_path.glob("mail/*"))
    )
    assert set(map(int, mailed)) == {number for number in range(1000) if number % 10}
