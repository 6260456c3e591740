"""The protocol of workers. These tests need no library."""

import itertools
import threading

import pytest
from clusters import SOON, eventually
from drivers import LIBRARIES, Application
from fault_proxy import Fault, FaultProxy

pytestmark = pytest.mark.parametrize("language", [*LIBRARIES, "shell"])


@pytest.mark.tier("quick")
def test_payloads_results_and_failures_arrive(app: Application) -> None:
    app.start_worker()
    for value in (
        {"text": 'é 😀 "\\\n$HOME', "list": [1, -2.5, None, {}]},
        None,
        False,
        "17",
        "x" * 16_000,
    ):
        assert app.wait_for_end(app.submit("echo", {"value": value}))["result"] == value

    assert app.wait_for_end(
        app.submit("flaky", {"tag": "a", "failures": 1}, tries=1), "FAILED"
    )["reason"]

    large = (
        ("echo", {"value": "x" * 17_000})
        if app.language == "shell"
        else ("repeat", {"text": "x", "times": 2**20})
    )
    assert "bytes" in app.wait_for_end(app.submit(*large))["result"]["$unstored"]


def test_cancel_stops_the_handler_and_frees_its_slot(app: Application) -> None:
    app.start_worker()
    call = app.hold("a")
    app.cluster.api("POST", f"/runs/{call}/cancel")
    assert "holding a" in app.wait_for_end(call, "TERMINATED")["output_tail"]
    app.wait_for_event("stop a")
    app.wait_for_end(app.submit("mark", {"tag": "b"}))


def test_time_limit_stops_the_handler_and_fails_the_run(app: Application) -> None:
    app.start_worker()
    assert app.wait_for_end(app.hold("a", time_limit="3s"), "FAILED")["attempts"] == 1
    app.wait_for_event("stop a")


def test_each_job_starts_once_when_messages_are_lost_repeated_and_late(
    app: Application, proxy: FaultProxy
) -> None:
    faults = [
        Fault.DROP_ANSWER,
        Fault.DELAY_ANSWER,
        Fault.DROP_REQUEST,
        Fault.DELAY_REQUEST,
        Fault.REPEAT,
        None,
        None,
    ]
    # Requests with and without results each meet every fault.
    cycles = {True: itertools.cycle(faults), False: itertools.cycle(faults)}
    proxy.choose_fault = lambda request: next(cycles[request.has_results])

    calls = {
        str(tag): app.submit("mark", {"tag": str(tag)}, lease="1m")
        for tag in range(5 if app.language == "shell" else 40)
    }
    app.start_worker(proxy.address, slots=3, prefetch=3)

    for tag, call in calls.items():
        run = app.wait_for_end(call)
        assert (run["result"], run["stale_reports"]) == (tag, 0)
    assert sorted(app.events()) == sorted(f"start {tag}" for tag in calls)


def test_run_that_is_cancelled_while_its_answer_is_late_never_starts(
    app: Application, proxy: FaultProxy
) -> None:
    is_assigned = threading.Event()
    may_arrive = threading.Event()

    def delay_assignment(answer: bytes) -> None:
        if b'"late"' in answer:
            is_assigned.set()
            may_arrive.wait(2 * SOON)

    proxy.on_answer = delay_assignment
    app.start_worker(proxy.address)
    call = app.submit("mark", {"tag": "late"}, lease="5m")
    assert is_assigned.wait(SOON)

    app.cluster.api("POST", f"/runs/{call}/cancel")
    app.wait_for_end(call, "TERMINATED")

    may_arrive.set()
    app.wait_for_end(app.submit("mark", {"tag": "next"}))
    assert app.events() == ["start next"]


def test_worker_without_contact_stops_an_exclusive_job_before_the_run_moves(
    app: Application, proxy: FaultProxy
) -> None:
    app.start_worker(proxy.address)
    call = app.hold("a", group=f"{app.name}:1")

    proxy.choose_fault = lambda _: Fault.SILENCE
    app.start_worker()
    app.wait_for_event("start a", times=2)
    assert app.events() == ["start a", "stop a", "start a"]

    # The second worker is full, so this needs the first one.
    proxy.choose_fault = lambda _: None
    app.wait_for_end(app.submit("mark", {"tag": "b"}))
    app.release("a")
    run = app.wait_for_end(call)
    assert (run["attempts"], run["losses"]) == (2, 0)


def test_at_most_once_job_continues_without_contact(
    app: Application, proxy: FaultProxy
) -> None:
    app.start_worker(proxy.address)
    call = app.hold("a", delivery="at-most-once")

    proxy.choose_fault = lambda _: Fault.SILENCE
    eventually("the lease ends", lambda: app.run(call)["state"] == "LOST")

    sent = len(proxy.requests)
    app.release("a")
    eventually(
        "the handler ends",
        lambda: any(request.has_results for request in proxy.requests[sent:]),
    )

    proxy.choose_fault = lambda _: None
    eventually("the result arrives", lambda: app.run(call)["state"] == "FINISHED")
    assert app.events() == ["start a"]
