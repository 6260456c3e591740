"""Libraries under faults and signals."""

import itertools
import socket

import pytest
from clusters import SOON, Cluster, eventually
from drivers import Application, DriverError
from fault_proxy import Fault, FaultProxy


def test_enqueue_takes_effect_once_when_answers_are_lost(
    app: Application, proxy: FaultProxy
) -> None:
    faults = itertools.cycle([Fault.DROP_ANSWER, Fault.DROP_REQUEST, Fault.REPEAT])
    proxy.choose_fault = lambda _: next(faults)

    client = app.start_client(proxy.address)
    calls = [
        client.enqueue("mark", {"tag": "a"}),
        client.enqueue("mark", {"tag": "b"}, delay="1ms"),
    ]
    calls += client.call("enqueue_many", job="mark", args=[{"tag": "c"}, {"tag": "d"}])

    app.start_worker()
    assert [client.result(call) for call in calls] == list("abcd")
    runs = app.cluster.api("GET", f"/tasks/{app.name}.mark/runs")["runs"]
    assert sorted(run["run"] for run in runs) == sorted(calls)


def test_killed_leader_interrupts_neither_handlers_nor_calls(
    app: Application, three: Cluster
) -> None:
    app.start_worker(slots=2)
    held = app.hold("held", lease="1m")

    for tag in "ab":
        before = app.client.enqueue("echo", {"value": tag})
        leader = three.kill_leader()
        after = app.client.enqueue("echo", {"value": tag})
        assert app.client.result(before) == app.client.result(after) == tag
        leader.start()

    app.release("held")
    assert eventually("the end", lambda: app.wait_for_end(held))["attempts"] == 1
    assert app.events() == ["start held"]


def test_silent_node_is_passed_over(app: Application) -> None:
    # The system accepts its connections, and nothing reads them.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = f"127.0.0.1:{silent.getsockname()[1]},{app.cluster.endpoints}"
        app.start_worker(endpoints)
        client = app.start_client(endpoints)
        assert client.result(client.enqueue("add", {"a": 1, "b": 2})) == 3


def test_handler_that_blocks_beyond_its_lease_runs_once(app: Application) -> None:
    app.start_worker()
    call = app.submit("block", {"tag": "a", "seconds": 13})
    assert app.wait_for_end(call)["attempts"] == 1

    app.wait_for_end(app.submit("mark", {"tag": "b"}))
    assert app.events() == ["start a", "end a", "start b"]


def test_time_limit_fails_a_handler_that_blocks(app: Application) -> None:
    app.start_worker()
    run = app.wait_for_end(
        app.submit("block", {"tag": "a", "seconds": 600}, time_limit="1s"), "FAILED"
    )
    assert run["attempts"] == 1 and "time limit" in run["reason"]


def prefetch(app: Application, proxy: FaultProxy, tag: str) -> str:
    """Submits a job, and waits until the worker lists it."""
    call = app.submit("mark", {"tag": tag})
    eventually(
        "the worker holds it",
        lambda: any(f"'{call}@" in str(request.body) for request in proxy.requests),
    )
    return call


def test_prefetched_job_starts_neither_after_its_cancel_nor_without_contact(
    app: Application, proxy: FaultProxy
) -> None:
    app.start_worker(proxy.address, prefetch=2)
    app.hold("a", group=f"{app.name}:1")
    cancelled = prefetch(app, proxy, "cancelled")
    waiting = prefetch(app, proxy, "waiting")

    app.cluster.api("POST", f"/runs/{cancelled}/cancel")
    app.wait_for_end(cancelled, "TERMINATED")

    proxy.choose_fault = lambda _: Fault.SILENCE
    eventually("the lease ends", lambda: app.run(waiting)["state"] == "PENDING")
    assert app.events() == ["start a", "stop a"]


def test_default_prefetch_grows_with_quick_jobs_and_is_given_back_behind_slow_ones(
    app: Application, proxy: FaultProxy
) -> None:
    def polls() -> list[tuple[int, int]]:
        return [
            (request.body["prefetch"], len(request.body["running"]))
            for request in proxy.requests
            if "/poll" in request.path
        ]

    def enqueue_quick_jobs() -> None:
        app.client.call("enqueue_many", job="mark", args=[{"tag": "quick"}] * 100)

    # A fast machine ends any fixed backlog before the worker has measured its rate.
    def prefetches_under_load() -> bool:
        enqueue_quick_jobs()
        return any(prefetch for prefetch, _ in polls()[-2:])

    app.update("hold", priority=-1)
    app.start_worker(proxy.address, slots=40)
    eventually("it prefetches", prefetches_under_load)

    enqueue_quick_jobs()
    app.client.call("enqueue_many", job="hold", args=[{"tag": "slow"}] * 80)
    app.wait_for_event("start slow")
    eventually("it holds no more than its slots", lambda: polls()[-2:] == [(0, 40)] * 2)


def test_jobs_of_a_tenth_of_a_second_are_not_prefetched_by_default(
    app: Application, proxy: FaultProxy
) -> None:
    args = [{"tag": "a", "seconds": 0.1}] * 300
    calls = app.client.call("enqueue_many", job="span", args=args)
    app.start_worker(proxy.address, slots=20, processes=20)
    app.wait_for_end(calls[-1])

    polls = [request for request in proxy.requests if "/poll" in request.path]
    assert {poll.body["prefetch"] for poll in polls} == {0}


def test_sigterm_finishes_running_jobs_and_gives_back_the_others(
    app: Application, proxy: FaultProxy
) -> None:
    worker = app.start_worker(proxy.address, prefetch=1)
    running = app.hold("a")
    waiting = prefetch(app, proxy, "b")

    worker.popen.terminate()
    eventually("it is given back", lambda: app.run(waiting)["state"] == "PENDING")

    app.release("a")
    assert worker.popen.wait(SOON) == 0
    assert (app.run(running)["state"], app.events(), app.workers()) == (
        "FINISHED",
        ["start a"],
        [],
    )


def test_job_that_outlasts_the_grace_moves_without_using_a_try(
    app: Application,
) -> None:
    worker = app.start_worker(grace=0.2)
    call = app.hold("a", tries=1, lease="5m")
    worker.stop()

    app.release("a")
    app.start_worker()
    assert app.wait_for_end(call)["losses"] == 0
    assert app.events() == ["start a", "stop a", "start a"]


def test_worker_without_contact_still_ends_at_sigterm(
    app: Application, proxy: FaultProxy
) -> None:
    worker = app.start_worker(proxy.address, grace=0.2)
    app.hold("a")
    proxy.choose_fault = lambda _: Fault.SILENCE
    worker.stop()


def test_revoked_token_ends_the_worker_with_a_message(
    app: Application, capfd: pytest.CaptureFixture[str]
) -> None:
    worker = app.start_worker()
    eventually("it connects", app.workers)

    app.cluster.api("DELETE", f"/tokens/{app.token.split('_')[2]}")
    assert worker.popen.wait(SOON) != 0
    printed = capfd.readouterr().err
    assert "token" in printed and app.token not in printed


def test_impostor_with_the_public_certificate_gets_no_token(app: Application) -> None:
    with FaultProxy(app.cluster, app.folder, is_impostor=True) as impostor:
        endpoints = f"{impostor.address},{app.cluster.endpoints}"
        app.start_worker(endpoints)
        client = app.start_client(endpoints)
        assert client.result(client.enqueue("add", {"a": 1, "b": 2})) == 3
        assert {request.path for request in impostor.requests} == {"/trust"}
        assert "sched_" not in str(impostor.requests)


def test_node_of_another_cluster_gets_no_token(
    app: Application, proxy: FaultProxy
) -> None:
    app.token = f"sched_{'a' * 26}_7_{'a' * 52}"
    with pytest.raises(DriverError, match="does not belong to cluster"):
        app.start_client(proxy.address).enqueue("add", {"a": 1, "b": 2})
    assert {request.path for request in proxy.requests} == {"/trust"}
    assert "sched_" not in str(proxy.requests)


def test_refusal_by_one_node_does_not_end_the_worker(
    app: Application, proxy: FaultProxy
) -> None:
    proxy.choose_fault = lambda _: Fault.FORGET_TOKEN
    app.start_worker(f"{proxy.address},{app.cluster.endpoints}")
    app.wait_for_end(app.submit("mark", {"tag": "a"}))
