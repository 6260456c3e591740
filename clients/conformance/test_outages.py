"""The bad day: outages of the cluster, killed workers, and queues that stand still."""

import os
import signal
import subprocess
import time
from contextlib import ExitStack, closing
from datetime import datetime
from functools import partial
from pathlib import Path

import pytest
from clusters import BINARIES, SOON, Cluster, ShiftedClock, eventually
from drivers import Application, DriverError, is_alive
from fault_proxy import Fault, FaultProxy

#: The leader looks for problems this often.
PROBLEM_ROUND_SECONDS = 5
#: Longer than a lease and the deadline of a call, and in a proof longer than every
#: other timer of the libraries.
OUTAGE_SECONDS = 60 if os.environ.get("PROVE") else 15


@pytest.mark.in_turns("language")
def test_calls_and_one_time_tasks_run_however_late_they_are(
    clock: ShiftedClock, app: Application, three: Cluster
) -> None:
    def submit(**fields: object) -> str:
        task = three.api("POST", "/tasks", {"schedule": {"in": "10m"}, **fields})
        return f"{task['id']}:1"

    late = [
        app.client.enqueue("mark", {"tag": "a"}, delay="10m", **options)
        for options in ({}, {"key": "k", "if_exists": "replace"})
    ]
    late += [
        submit(action={"sample": "ok"}),
        app.client.enqueue("echo", {"value": "paused"}, delay="10m"),
    ]
    strict = app.client.enqueue("mark", {"tag": "strict"}, delay="10m", expires="11m")
    missed = submit(action={"queue": "plain"}, policy={"grace": "1m"})

    three.api("POST", f"/tasks/{app.name}.echo/pause", {})
    three.api("POST", "/scheduler/shutdown", {})
    late.append(app.client.enqueue("mark", {"tag": "a"}))

    three.stop()
    clock.advance(80 * 60)
    three.restart()
    three.api("POST", "/scheduler/start")
    eventually(
        "it is resumed", lambda: three.api("POST", f"/tasks/{app.name}.echo/resume")
    )

    app.start_worker()
    for call in late:
        app.wait_for_end(call)

    eventually(
        "the expired call counts as failed", lambda: app.job("mark")["failed"] == 1
    )
    assert "start strict" not in app.events()
    three.api("POST", f"/runs/{strict}/retry")
    app.wait_for_end(strict)

    assert [
        queue["failed"]
        for queue in three.api("GET", "/queues")["queues"]
        if queue["name"] == "plain"
    ] == [1]
    three.api("POST", "/queues/plain/retry")
    eventually(
        "the missed one-time task waits for a worker",
        lambda: app.run(missed)["state"] == "PENDING",
    )


@pytest.mark.in_turns("language")
def test_call_that_came_due_before_a_restore_runs(
    language: str, clock: ShiftedClock, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        old = Cluster(tmp_path, 1)
        stack.callback(old.stop)
        app = stack.enter_context(closing(Application(language, old, tmp_path)))
        call = app.client.enqueue("mark", {"tag": "a"}, delay="10m")

        backup = str(tmp_path / "backup")
        old.cli("cluster", "backup", backup)
        old.stop()
        clock.advance(86_400)

        subprocess.run(
            [
                BINARIES / "schednode",
                "restore",
                backup,
                "--data-dir",
                tmp_path / "restored/n1",
            ],
            check=True,
        )
        restored = Cluster(tmp_path / "restored", 1)
        stack.callback(restored.stop)
        restored.cli("start")

        app.cluster = restored
        app.start_worker()
        app.wait_for_end(call)


@pytest.mark.parametrize("fault", ["all killed", "quorum frozen"])
@pytest.mark.in_turns("fault")
def test_jobs_outlast_an_outage_of_the_cluster_and_enqueue_fails_at_once(
    app: Application, three: Cluster, fault: str
) -> None:
    app.start_worker(slots=3)
    waiter = app.start_client()
    calls = {tag: waiter.enqueue("hold", {"tag": tag}) for tag in ("short", "long")}
    exclusive = app.client.enqueue("hold", {"tag": "exclusive"}, key="k")
    eventually("they start", lambda: len(app.events()) == 3)
    waiter.send("result", id=calls["short"], timeout=600)

    frozen = [three.nodes[(three.leader() + step) % 3] for step in (0, 1)]
    until = time.monotonic() + OUTAGE_SECONDS
    if fault == "all killed":
        three.stop()
    else:
        for node in frozen:
            node.process.send_signal(signal.SIGSTOP)

    with pytest.raises(DriverError, match="within 10"):
        app.client.enqueue("echo", {"value": 1})
    app.wait_for_event("stop exclusive")
    app.release("short")
    while time.monotonic() < until:
        with pytest.raises(DriverError, match="not sent"):
            app.client.enqueue("echo", {"value": 1})
        time.sleep(0.5)

    if fault == "all killed":
        three.restart()
    else:
        for node in frozen:
            node.process.send_signal(signal.SIGCONT)
    assert waiter.receive() == "short"
    eventually("calls succeed again", lambda: app.client.enqueue("echo", {"value": 1}))

    app.release("long")
    app.release("exclusive")
    assert [app.wait_for_end(call)["attempts"] for call in calls.values()] == [1, 1]
    assert app.wait_for_end(exclusive)["losses"] == 0


def test_worker_that_was_cut_off_keeps_the_jobs_that_no_other_has_taken(
    app: Application, proxy: FaultProxy
) -> None:
    app.start_worker(proxy.address, slots=2)
    short = app.hold("short")
    long = app.hold("long")

    proxy.choose_fault = lambda _: Fault.DROP_REQUEST
    eventually("the leases end", lambda: app.run(long)["state"] == "PENDING")

    app.release("short")
    proxy.choose_fault = lambda _: None
    app.wait_for_end(short)

    app.release("long")
    assert app.wait_for_end(long)["losses"] == 0
    assert app.events() == ["start short", "start long"]


def test_jobs_of_a_killed_worker_run_elsewhere_within_30_seconds(
    app: Application,
) -> None:
    first = app.start_worker(slots=2)
    calls = [
        app.hold("plain"),
        app.submit("misbehave", {"kind": "daemon"}, group=f"{app.name}:1"),
    ]
    daemon = eventually(
        "it starts a process", lambda: int((app.folder / "pids").read_text())
    )

    app.start_worker(slots=2)
    eventually("the second worker", lambda: len(app.workers()) == 2)

    killed_at = time.time()
    first.popen.kill()
    eventually("both start again", lambda: len(app.events()) == 4)
    assert not is_alive(daemon)

    for call in calls:
        last_start = max(
            datetime.fromisoformat(attempt["assigned_at"]).timestamp()
            for attempt in app.run(call)["attempt_list"]
        )
        assert last_start < killed_at + 30


def test_sighup_stops_a_worker_like_sigterm(
    app: Application, request: pytest.FixtureRequest
) -> None:
    # Under nohup, the worker would inherit that the signal is ignored.
    previous_handler = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    request.addfinalizer(partial(signal.signal, signal.SIGHUP, previous_handler))

    worker = app.start_worker()
    call = app.hold("a")
    worker.popen.send_signal(signal.SIGHUP)
    app.release("a")
    assert (worker.popen.wait(SOON), app.run(call)["state"]) == (0, "FINISHED")


def test_callers_of_one_client_share_a_budget_of_retries(
    app: Application, proxy: FaultProxy
) -> None:
    proxy.choose_fault = lambda _: Fault.UNAVAILABLE
    client = app.start_client(proxy.address)
    assert client.call("crowd", callers=50, calls=1, is_patient=False) == 0

    # Each call, a full bucket, and its refill until the deadline. Without a budget,
    # each call is sent about 20 times.
    assert sum(request.body is not None for request in proxy.requests) < 150


@pytest.mark.in_turns("language")
def test_each_job_that_stands_still_has_one_problem_that_names_the_cause(
    language: str, clock: ShiftedClock, tmp_path: Path
) -> None:
    def problems() -> list[str]:
        return sorted(
            problem["text"]
            for problem in node.api("GET", "/status")["problems"]
            if problem["kind"] == "waiting"
        )

    with ExitStack() as stack:
        # Only a single node follows its clock at once.
        node = Cluster(tmp_path, 1)
        stack.callback(node.stop)

        def start(**settings: int) -> Application:
            app = stack.enter_context(closing(Application(language, node, tmp_path)))
            app.start_worker(**settings)
            return app

        hung = start()
        blocked = start()
        grouped = start(slots=2)
        prefetching = start(prefetch=4)
        unknown = start()
        moving = start()
        deserted = stack.enter_context(closing(Application(language, node, tmp_path)))

        deserted.submit("hold", {"tag": "waits"})
        hung_run = hung.hold("a")
        blocked_run = blocked.submit("block", {"tag": "b", "seconds": 600})
        grouped_run = grouped.hold("c", group="single:1")
        prefetching_run = prefetching.hold("d")
        causes = {
            deserted: "cannot start: no worker",
            hung: f"(run {hung_run}) on {hung.name}",
            blocked: f"(run {blocked_run}) on {blocked.name}",
            grouped: f"The group is held by {grouped.name}.hold (run {grouped_run})",
            prefetching: f"(run {prefetching_run})",
            unknown: "cannot start: no worker",
        }

        blocked.wait_for_event("start b")
        unknown.submit("from_next_release")
        for app in (hung, blocked, grouped, prefetching) * 2:
            policy = {"group": "single:1"} if app is grouped else {}
            app.submit("mark", {"tag": "waits"}, **policy)
        backlog = moving.client.call(
            "enqueue_many", job="block", args=[{"tag": "e", "seconds": 1.5}] * 100
        )
        moving.client.result(backlog[0])
        assert problems() == []

        def step_and_look() -> list[str]:
            """Lets 100 s pass in each round of the leader, however long a look takes.
            The five minutes count from its first round.
            """
            nonlocal stepped_at
            if time.monotonic() >= stepped_at + PROBLEM_ROUND_SECONDS:
                stepped_at = time.monotonic()
                clock.advance(100)

            texts = problems()
            assert len(texts) >= len(causes), texts
            return texts

        stepped_at = 0.0
        found = eventually("the problems", step_and_look, 3 * SOON)
        assert len(found) == len(causes)
        pending = node.api("GET", f"/runs?queue={moving.name}&state=pending&limit=1")
        assert pending["runs"], "the backlog that moves has ended too soon"

        for app, cause in causes.items():
            assert any(app.name in text and cause in text for text in found), (
                cause,
                found,
            )

        # One end is no recovery. Otherwise a backlog of long jobs would send two
        # messages for each.
        hung.submit("hold", {"tag": "next"})
        hung.submit("mark", {"tag": "waits"})
        hung.release("a")
        eventually(
            "its problem stays",
            lambda: any(
                f"{hung.name}.mark has stood still, and moves again" in text
                for text in problems()
            ),
        )

        # The cause is replaced, also while the same run waits.
        deserted.submit("hold", {"tag": "urgent"}, priority=9)
        deserted.start_worker()
        eventually(
            "its holder is named",
            lambda: any(
                f"{deserted.name}.hold stands still" in text for text in problems()
            ),
        )

        hung.release("next")
        eventually(
            "its problem closes",
            lambda: not any(hung.name in text for text in problems()),
        )
