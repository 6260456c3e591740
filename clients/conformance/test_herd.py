"""A crowd returns to a starved cluster. It needs the whole machine and optimised
programs, so only `make prove` runs it.
"""

import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from clusters import Cluster, eventually
from drivers import Application, Process

pytestmark = pytest.mark.tier("prove")

WORKERS = {"typescript": 80, "python": 20}
#: The language of each process with callers.
CROWDS = ["typescript", "python"] * 2
#: Callers in each of these processes. Each caller has a client of its own.
CALLERS = 125
#: Calls of each caller.
CALLS = 6
RECOVERY_SECONDS_MAX = 180
#: Web servers, and their calls in a second. Within the 10 s of a deadline, they gather
#: twice as many callers as the crowds have.
WEB_SERVERS = [("typescript", 25)] * 4 + [("python", 10)]
#: The duration of their traffic.
TRAFFIC_SECONDS = 80
#: The last part of that traffic, in which no call may fail.
RECOVERED_SECONDS = 30


@contextmanager
def on_half_a_core(cluster: Cluster) -> Iterator[None]:
    """Starts the nodes on one core, and stops them for half of every 100 ms, as a quota
    of a container does.
    """
    own_cores = os.sched_getaffinity(0)
    is_over = threading.Event()
    os.sched_setaffinity(0, {min(own_cores)})
    for node in cluster.nodes:
        node.start()

    def throttle() -> None:
        while not is_over.is_set():
            for number in (signal.SIGSTOP, signal.SIGCONT):
                for node in cluster.nodes:
                    node.process.send_signal(number)
                time.sleep(0.05)

    thread = threading.Thread(target=throttle)
    thread.start()
    os.sched_setaffinity(0, own_cores)

    try:
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.fixture
def app(
    three: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Application]:
    """An application with all its workers."""
    # Linux shares processors among sessions. With one each, the workers would leave the
    # callers a hundredth.
    monkeypatch.setattr(Process, "isolation", {"process_group": 0})

    with closing(Application("typescript", three, tmp_path)) as app:
        for app.language, count in WORKERS.items():
            for _ in range(count):
                app.start_worker()
        eventually(
            "all workers", lambda: len(app.workers()) == sum(WORKERS.values()), 180
        )
        yield app


def wait_for_one_deadline(app: Application) -> None:
    client = app.start_client(language="python")
    assert client.call("crowd", callers=1, calls=1, is_patient=False) == 0


def test_cluster_recovers_when_500_callers_and_100_workers_return_at_once(
    app: Application, three: Cluster
) -> None:
    held = [app.submit("hold", {"tag": "long"}) for _ in range(20)]
    app.wait_for_event("start long", len(held))

    three.stop()
    crowds = [app.start_client(language=language) for language in CROWDS]
    for crowd in crowds:
        crowd.send("crowd", callers=CALLERS, calls=CALLS, is_patient=True)
    wait_for_one_deadline(app)

    returned_at = time.monotonic()
    total = len(CROWDS) * CALLERS * CALLS
    with on_half_a_core(three):
        try:
            eventually(
                "all calls run",
                lambda: app.events().count("start crowd") >= total,
                RECOVERY_SECONDS_MAX,
            )
        finally:
            started = app.events().count("start crowd")
            seconds = time.monotonic() - returned_at
            print(f"{started} of {total} calls have run after {seconds:.0f} s")

        assert sum(crowd.receive() for crowd in crowds) == total
        app.release("long")
        assert {app.wait_for_end(call)["attempts"] for call in held} == {1}


def test_cluster_recovers_while_new_callers_keep_arriving(
    app: Application, three: Cluster
) -> None:
    """A crowd slows down with the cluster, but the visitors of a web server do not. So
    only they can keep it overloaded for good.
    """
    three.stop()
    servers = {
        app.start_client(language=language): rate for language, rate in WEB_SERVERS
    }
    for server, rate in servers.items():
        server.send("traffic", rate=rate, seconds=TRAFFIC_SECONDS)
    wait_for_one_deadline(app)

    with on_half_a_core(three):
        answers = [(server.receive(), rate) for server, rate in servers.items()]
        accepted = sum(sum(calls) for calls, _ in answers)
        total = sum(len(calls) for calls, _ in answers)
        print(f"{accepted} of {total} calls were accepted")

        late_failures = sum(
            calls[-rate * RECOVERED_SECONDS :].count(False) for calls, rate in answers
        )
        assert late_failures == 0

        eventually(
            "all accepted calls run",
            lambda: app.events().count("start crowd") >= accepted,
        )
