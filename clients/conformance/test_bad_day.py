"""An operator repairs a bad deployment with schedcli, while real workers run and a
webhook gets the alerts.
"""

import json
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from clusters import SOON, Cluster, eventually
from drivers import Process

#: Calls that the bad version fails: the even ones with one error, the odd ones with
#: another. A sweep needs several steps for them.
FAILING = 50_000 if os.environ.get("PROVE") else 600
#: Further calls, which reach the API.
FLOOD = 600
#: Seconds in which a worker gets through all calls, on a busy machine too.
BACKLOG_LIMIT = 2 * SOON + FAILING / 25

APPLICATION = f"""
import asyncio, os
from pathlib import Path
from sched_client import App

app = App("shop")
is_mended = os.environ["VERSION"] == "mended"

@app.job(tries=2 if is_mended else 1)
async def charge(order: int) -> None:
    if not is_mended:
        if order < {FAILING} and order % 2 == 0:
            raise TimeoutError(f"no reply for order {{order}}")
        if order < {FAILING}:
            raise KeyError(order)
        await asyncio.sleep(0.2)
    elif order == {FAILING - 2} and not Path("hiccup").exists():
        # This call succeeds only if it gets the second try of the mended version.
        Path("hiccup").touch()
        raise ConnectionError
    with open("charged", "a") as api:
        api.write(f"{{order}}\\n")

@app.job()
async def ping() -> str:
    return "pong"
"""


@pytest.fixture
def alerts(three: Cluster) -> Iterator[list[Any]]:
    """The problems that the default channel has received."""
    received: list[Any] = []

    class Webhook(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            received.extend(json.loads(body)["problems"])
            self.send_response_only(204)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Webhook) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        three.cli("channel", "set", "ops", f"http://127.0.0.1:{server.server_port}")
        three.cli("config", "set", "notify=ops", "retry_delay=1s")
        yield received
        server.shutdown()


def test_bad_deployment_is_repaired_from_the_command_line(
    three: Cluster, alerts: list[Any], tmp_path: Path
) -> None:
    (tmp_path / "jobs.py").write_text(APPLICATION)
    (tmp_path / "charged").touch()
    env = {
        "SCHED_ENDPOINT": three.endpoints,
        "SCHED_TOKEN": three.create_token("shop", "app"),
        "VERSION": "bad",
    }
    half = FAILING // 2

    def schedcli(line: str) -> str:
        return three.cli(*line.split())

    def job() -> Any:
        return three.json("get", "shop.charge")["job"]

    def charged() -> list[int]:
        return sorted(map(int, (tmp_path / "charged").read_text().split()))

    def alerted(event: str, error: str) -> list[Any]:
        return [
            alert
            for alert in alerts
            if alert["event"] == event and f"{error} in charge" in alert["text"]
        ]

    def python(code: str) -> None:
        with Process(
            [sys.executable, "-c", f"from jobs import *; {code}"], env, cwd=tmp_path
        ) as caller:
            assert caller.popen.wait(BACKLOG_LIMIT) == 0

    def check_other_job() -> None:
        python(f"assert ping.enqueue().result(timeout={SOON}) == 'pong'")

    with ExitStack() as stack:
        # The workers print a traceback for each failure.
        log = stack.enter_context((tmp_path / "workers.log").open("w"))

        def deploy(version: str) -> Process:
            command = [
                sys.executable,
                "-m",
                "sched_client",
                "worker",
                "jobs:app",
                "--processes=1",
                "--slots=1",
                "--prefetch=100",
            ]
            return stack.enter_context(
                Process(
                    command,
                    env | {"VERSION": version},
                    cwd=tmp_path,
                    stdout=log,
                    stderr=log,
                )
            )

        # Each error sends an alert of its own.
        old = deploy("bad")
        orders = f"range({FAILING + FLOOD})"
        python(f"app.enqueue_many(charge.prepare(order) for order in {orders})")
        check_other_job()
        eventually(
            "the calls fail, and others reach the API",
            lambda: job()["failed"] == FAILING and charged(),
            BACKLOG_LIMIT,
        )

        eventually(
            "two alerts",
            lambda: alerted("opened", "TimeoutError") and alerted("opened", "KeyError"),
            2 * SOON,
        )
        assert (
            "failed calls with the same cause"
            in alerted("opened", "KeyError")[0]["text"]
        )

        # The pause also holds prefetched calls, and a call that comes later.
        schedcli("pause shop.charge")
        eventually("no call runs", lambda: job()["running"] == 0)
        before = charged()
        assert len(before) < FLOOD
        python(f"charge.enqueue({FAILING + FLOOD})")
        waiting = FLOOD + 1 - len(before)

        schedcli("update shop.charge --rate 5/1h")
        rows = schedcli("list").splitlines()
        assert max(map(len, rows)) <= 100
        assert ["shop.charge", "(paused)", "0", str(waiting), "0", str(FAILING)] in [
            row.split()[1:7] for row in rows
        ]

        details = schedcli("get shop.charge")
        assert f"{half} \N{MULTIPLICATION SIGN} KeyError in charge" in details
        calls = schedcli("runs shop.charge --error KeyError --limit 3")
        assert calls.count('{"order":') == 3 and "TimeoutError" not in calls

        # The alert has the command that retries its calls.
        deploy("mended")
        eventually("both versions serve the job", lambda: job()["versions"] == 2)
        advice = alerted("opened", "TimeoutError")[0]["advice"].split("`")[1]
        assert advice.split()[-1] in details
        assert schedcli(advice.removeprefix("schedcli")) == f"{half} retried\n"
        assert schedcli("cancel shop.charge --error KeyError --yes").startswith(
            f"{half} "
        )

        check_other_job()
        assert (job()["waiting"], job()["failed"], charged()) == (
            waiting + half,
            0,
            before,
        )

        # The code's new options hold once the old worker has gone, and the operator's
        # rate outlasts the deployment.
        old.stop()
        schedcli("resume shop.charge")
        assert three.json("export", "shop.charge")[0]["policy"].get("tries") == 2
        assert "(in the code: not set)" in schedcli("get shop.charge")
        eventually("five calls finish", lambda: len(charged()) >= len(before) + 5)
        check_other_job()
        assert len(charged()) == len(before) + 5 and job()["ends_per_minute"] == 1

        schedcli("update shop.charge --unset rate")
        expected = [*range(0, FAILING, 2), *range(FAILING, FAILING + FLOOD + 1)]
        eventually(
            "the backlog is gone",
            lambda: job()["finished"] == len(expected),
            BACKLOG_LIMIT,
        )
        assert charged() == expected

        assert not any(
            job()[field]
            for field in ("scheduled", "waiting", "running", "failed", "overrides")
        )
        eventually(
            "both problems close",
            lambda: alerted("closed", "TimeoutError") and alerted("closed", "KeyError"),
            2 * SOON,
        )
        assert not any(alert.get("name") == "shop.ping" for alert in alerts)
