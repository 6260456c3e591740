"""Deployments, pauses, limits and quotas while calls wait."""

import re
from contextlib import closing
from datetime import datetime

import pytest
from clusters import eventually
from drivers import Application, DriverError
from fault_proxy import FaultProxy


def enqueue_marks(app: Application, count: int) -> list[str]:
    return list(
        app.client.call("enqueue_many", job="mark", args=[{"tag": "bulk"}] * count)
    )


def wait_until_held(proxy: FaultProxy, call: str) -> None:
    eventually(
        "the worker holds it",
        lambda: any(f"'{call}@" in str(request.body) for request in proxy.requests),
    )


def test_worker_gets_only_calls_of_its_application_and_namespace(
    app: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(Application(app.language, app.cluster, app.folder)) as other:
        foreign = [app.submit("mark", {"tag": "other namespace"})]
        monkeypatch.setenv("SCHED_NAMESPACE", app.name)
        foreign.append(
            other.client.enqueue("mark", {"tag": "other application"}, queue=app.name)
        )
    task = app.cluster.api(
        "POST", f"/tasks?namespace={app.name}", {"action": {"queue": app.name}}
    )["id"]

    app.start_worker()
    own = app.client.enqueue("mark", {"tag": "own"}, priority=-1)
    assert app.client.result(own) == "own"
    assert [app.run(call)["attempts"] for call in [*foreign, f"{task}:1"]] == [0, 0, 0]


def test_call_with_new_arguments_waits_for_the_new_release_without_using_a_try(
    app: Application,
) -> None:
    # The new worker is busy, so the old one gets the call first.
    app.start_worker(is_newer=True, prefetch=0)
    app.hold("a")
    app.start_worker()

    call = app.submit("greet", {"who": "Ann"}, tries=1)
    eventually(
        "the old worker gives it back",
        lambda: (run := app.run(call))["attempts"] and run["state"] == "PENDING",
    )

    app.release("a")
    assert app.wait_for_end(call)["result"] == "Ann"

    unfit = app.submit("greet", {"who": ["fits no release"]})
    assert "who" in app.wait_for_end(unfit, "FAILED")["reason"]


def test_worker_leaves_the_periodic_jobs_of_other_queues_alone(
    app: Application,
) -> None:
    worker = app.start_worker(
        periodic={"tick": {"cron": "@yearly", "queue": f"{app.name}-clock"}}
    )
    before = eventually(
        "its task", lambda: app.cluster.api("GET", f"/tasks/{app.name}.tick")
    )
    worker.stop()

    app.start_worker()
    app.wait_for_end(app.submit("mark", {"tag": "a"}))
    assert (
        app.cluster.api("GET", f"/tasks/{before['id']}")["next_run"]
        == before["next_run"]
    )


def test_each_cause_of_failures_has_a_problem_that_names_its_place(
    app: Application,
) -> None:
    app.start_worker()
    calls = [
        app.client.enqueue("flaky", {"tag": "a", "failures": 3}, tries=tries)
        for tries in (1, 2)
    ] + [app.client.enqueue("give_up")]
    assert [app.wait_for_end(call, "FAILED")["attempts"] for call in calls] == [1, 2, 1]

    (cause,) = app.job("flaky")["causes"]
    assert cause["count"] == 2 and re.fullmatch(
        r"\w*Error in .+ \(conformance.driver\.\w+:\d+\)", cause["title"]
    )

    problems = [
        problem["text"] for problem in app.cluster.api("GET", "/status")["problems"]
    ]
    assert [
        sum(f"{app.name}.{job}" in text for text in problems)
        for job in ("flaky", "give_up")
    ] == [1, 1]


@pytest.mark.in_turns("language")
def test_deployed_options_hold_for_waiting_and_retried_calls(app: Application) -> None:
    worker = app.start_worker(
        options={"mark": {"rate": "1/1h"}, "span": {"time_limit": "100ms"}}
    )
    first, *waiting = enqueue_marks(app, 4)
    app.wait_for_end(first)
    slow = app.client.enqueue("span", {"tag": "a"})
    app.wait_for_end(slow, "FAILED")
    worker.stop()
    assert app.job("mark")["waiting"] == 3

    app.start_worker(options={"mark": {"rate": "2/s"}, "span": {"time_limit": "1m"}})
    starts = sorted(
        datetime.fromisoformat(app.wait_for_end(call)["assigned_at"])
        for call in waiting
    )
    assert (starts[2] - starts[0]).total_seconds() >= 1

    app.cluster.api("POST", f"/tasks/{app.name}.span/calls/retry")
    eventually("the retry finishes", lambda: app.run(slow)["state"] == "FINISHED")


def test_pause_holds_prefetched_and_later_calls_and_cancel_empties_the_job(
    app: Application, proxy: FaultProxy
) -> None:
    app.start_worker(proxy.address, prefetch=2)
    running = app.hold("a")
    prefetched = app.submit("hold", {"tag": "prefetched"})
    wait_until_held(proxy, prefetched)

    app.cluster.api("POST", f"/tasks/{app.name}.hold/pause", {})
    later = app.submit("hold", {"tag": "later"})
    eventually("it is given back", lambda: app.run(prefetched)["state"] == "PENDING")

    app.release("a")
    assert app.wait_for_end(running)["attempts"] == 1
    app.wait_for_end(app.submit("mark", {"tag": "other job"}))

    app.cluster.api("POST", f"/tasks/{app.name}.hold/calls/cancel")
    app.submit("hold", {"tag": "resumed"})
    app.cluster.api("POST", f"/tasks/{app.name}.hold/resume")
    for call in (prefetched, later):
        app.wait_for_end(call, "TERMINATED")

    app.wait_for_event("start resumed")
    assert app.events() == ["start a", "start other job", "start resumed"]


@pytest.mark.parametrize("prefetch", [0, 30])
@pytest.mark.in_turns("prefetch")
def test_backlog_does_not_hold_up_a_job_of_another_queue(
    app: Application, proxy: FaultProxy, prefetch: int
) -> None:
    app.start_worker(
        proxy.address,
        prefetch=prefetch,
        options={"flaky": {"queue": f"{app.name}-urgent"}},
    )
    app.hold("a")
    enqueue_marks(app, 20)
    urgent = app.submit("flaky", {"tag": "urgent", "failures": 0})
    if prefetch:
        wait_until_held(proxy, urgent)

    app.release("a")
    app.wait_for_end(urgent)
    assert app.events().index("start urgent") <= 4


@pytest.mark.in_turns("language")
def test_each_group_key_has_limits_of_its_own(app: Application) -> None:
    options = {"mark": {"group_key_rate": "1/1h"}, "hold": {"group_key_concurrency": 1}}
    app.start_worker(slots=3, options=options)

    for job in ("mark", "hold"):
        _, second, _ = (
            app.client.enqueue(job, {"tag": f"{job}-{key}"}, group_key=key)
            for key in ("ann", "ann", "bob")
        )
        app.wait_for_event(f"start {job}-ann")
        app.wait_for_event(f"start {job}-bob")
        assert app.run(second)["attempts"] == 0


@pytest.mark.parametrize("prefetch", [0, 30])
@pytest.mark.in_turns("prefetch")
def test_backlog_of_one_group_key_does_not_hold_up_another(
    app: Application, proxy: FaultProxy, prefetch: int
) -> None:
    app.start_worker(proxy.address, prefetch=prefetch)
    app.hold("a")
    flood = [
        app.client.enqueue("mark", {"tag": "flood"}, group_key="ann") for _ in range(40)
    ]
    if prefetch:
        wait_until_held(proxy, flood[0])
    small = app.client.enqueue("mark", {"tag": "small"}, group_key="bob")

    app.release("a")
    app.wait_for_end(small)
    assert app.events().index("start small") <= 4 + prefetch


def test_calls_over_the_quota_are_refused_until_there_is_space(
    app: Application, monkeypatch: pytest.MonkeyPatch
) -> None:
    app.cluster.cli("namespace", "set", app.name, "--backlog-max", "1MiB")
    # The first request creates an admin token, which cannot be done with a namespace.
    app.cluster.api("GET", "/status")
    monkeypatch.setenv("SCHED_NAMESPACE", app.name)

    first = app.client.enqueue("echo", {"value": "x" * 1_030_000})
    large = {"value": "x" * 20_000}
    with pytest.raises(DriverError, match="quota"):
        app.client.call("enqueue_many", job="echo", args=[{"value": 1}, large])
    task = app.cluster.api("GET", f"/tasks/{app.name}.echo?namespace={app.name}")
    assert task["job"]["waiting"] == 1

    # This call goes to another namespace.
    app.submit("echo", large)
    app.client.call("cancel", id=first)
    app.client.enqueue("echo", large)

    with pytest.raises(DriverError, match=r"known to be enqueued: .*quota"):
        app.client.call("enqueue_many", job="echo", args=[{"value": "x" * 300}] * 3000)
