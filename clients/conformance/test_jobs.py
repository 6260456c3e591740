"""What a job library adds to the protocol."""

import json
import subprocess
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import quote

import pytest
from clusters import BINARIES, SOON, eventually
from drivers import LIBRARIES, Application, DriverError
from fault_proxy import FaultProxy


def seconds(instant: str) -> float:
    return datetime.fromisoformat(instant).timestamp()


def test_every_library_calls_the_jobs_of_this_one_and_shares_its_keys(
    app: Application,
) -> None:
    app.start_worker()
    clients = [app.start_client(language=language) for language in LIBRARIES]

    for client in clients:
        assert client.result(client.enqueue("add", {"a": 1, "b": 2})) == 3
        for value in (
            None,
            "null",
            [0.1 + 0.2, 1.0715660391465826e-75, 2**53 - 1],
            {"😀": "\0"},
        ):
            assert client.result(client.enqueue("echo", {"value": value})) == value

        unsorted = {"name": 1, "city": {"z": 1, "a": 2}, "age": 3}
        echoed = client.result(client.enqueue("echo", {"value": unsorted}))
        assert json.dumps(echoed) == json.dumps(unsorted)

    (call,) = {
        client.enqueue("mark", {"tag": "a"}, key="é, 5%:42", delay="1h")
        for client in clients
    }
    found = app.run(call)
    assert (found["name"], found["call"]["key"]) == (f"{app.name}.mark", "é, 5%:42")


def test_wrong_argument_is_named_and_nothing_is_sent(
    app: Application, proxy: FaultProxy
) -> None:
    client = app.start_client(proxy.address)
    for args in ({"tag": "a", "failures": "many"}, {"tag": "a"}):
        with pytest.raises(DriverError, match=r"(?s)^arguments: .*failures"):
            client.enqueue("flaky", args)
        with pytest.raises(DriverError, match=r"(?s)^arguments: .*failures"):
            client.call(
                "enqueue_many", job="flaky", args=[{"tag": "b", "failures": 0}, args]
            )

    with pytest.raises(DriverError, match=r"(?s)^arguments: .*1 MiB"):
        client.call(
            "enqueue_many", job="echo", args=[{"value": 1}, {"value": "é" * 2**19}]
        )

    assert proxy.requests == []


def test_arguments_and_results_of_almost_a_mebibyte_arrive(app: Application) -> None:
    # Together they exceed what a node accepts in one request.
    values = [letter * (2**20 - 20) for letter in "abcde"]
    calls = app.client.call(
        "enqueue_many", job="echo", args=[{"value": value} for value in values]
    )

    app.start_worker(prefetch=5)
    assert all(
        app.client.result(call) == value
        for call, value in zip(calls, values, strict=True)
    )


def test_enqueue_many_splits_what_exceeds_a_request(app: Application) -> None:
    values = [*range(1001), *["é" * 30_000] * 72]
    calls = app.client.call(
        "enqueue_many", job="echo", args=[{"value": value} for value in values]
    )
    assert len(set(calls)) == len(values)
    for index in (0, 499, 500, 1000, -1):
        assert app.run(calls[index])["args"] == {"value": values[index]}
    assert app.client.call("enqueue_many", job="echo", args=[]) == []


def test_exception_uses_a_try_and_snooze_does_not(app: Application) -> None:
    app.start_worker()
    # With a key, because a retry is no duplicate of itself.
    call = app.client.enqueue("flaky", {"tag": "a", "failures": 2}, key="a")
    assert app.client.result(call) == 3

    first, second, third = sorted(
        seconds(attempt["assigned_at"]) for attempt in app.run(call)["attempt_list"]
    )
    assert second - first >= 0.199 and third - second >= 0.399

    with pytest.raises(DriverError, match=r"(?s)^failed: .*try 3 failed"):
        app.client.result(app.client.enqueue("flaky", {"tag": "b", "failures": 3}))

    assert app.client.result(app.client.enqueue("snooze")) == [2, 1]


def test_hopeless_calls_fail_without_another_try(app: Application) -> None:
    app.start_worker()
    run = app.wait_for_end(app.client.enqueue("give_up"), "FAILED")
    assert run["attempts"] == 1 and "no such customer" in run["reason"]


def test_result_that_cannot_be_stored_fails_only_its_readers(app: Application) -> None:
    app.start_worker()
    for client in [app.start_client(language=language) for language in LIBRARIES]:
        for call in (
            client.enqueue("unencodable"),
            client.enqueue("repeat", {"text": "x", "times": 2**20}),
        ):
            run = app.wait_for_end(call)
            assert run["attempts"] == 1 and "not stored" in run["output_tail"]
            with pytest.raises(DriverError, match=r"^unstored: .*result"):
                client.result(call)


def test_negative_delay_means_now(app: Application) -> None:
    app.start_worker()
    call = app.client.enqueue("snooze", {"delay": -5}, delay=-5)
    assert app.client.result(call) == [2, 1]


@pytest.mark.in_turns("language")
def test_unknown_job_waits_for_a_newer_worker(app: Application) -> None:
    app.start_worker()
    call = app.submit("from_next_release")
    app.wait_for_end(app.submit("mark", {"tag": "a"}))
    assert app.run(call)["attempts"] == 0

    # The job must reach a worker of the next release while the old one is still there.
    app.start_worker(periodic={"from_next_release": {"cron": "@yearly"}})
    assert app.wait_for_end(call)["attempts"] == 1


def test_progress_and_output_of_concurrent_jobs_are_visible_and_apart(
    app: Application,
) -> None:
    app.start_worker(slots=2)
    calls = {tag: app.hold(tag) for tag in "ab"}
    progress = eventually("progress", lambda: app.run(calls["a"])["progress"])
    assert (progress["percent"], progress["message"]) == (50, "half way")

    eventually(
        "output",
        lambda: app.cluster.api("GET", f"/runs/{calls['a']}/output") == "holding a\n",
    )

    for tag, call in calls.items():
        app.release(tag)
        assert app.wait_for_end(call)["output_tail"] == f"holding {tag}\n"


def test_job_without_progress_fails(app: Application) -> None:
    app.start_worker(options={"hold": {"progress_timeout": "1s"}})
    assert "progress" in app.wait_for_end(app.hold("a"), "FAILED")["reason"]


def test_handle_cancels_a_job_that_has_not_ended(app: Application) -> None:
    app.start_worker()
    finished = app.client.enqueue("echo", {"value": 1}, key="k")
    app.client.result(finished)

    running = app.client.enqueue("hold", {"tag": "a"})
    app.wait_for_event("start a")
    with pytest.raises(DriverError, match=r"^timeout"):
        app.client.result(running, timeout=0.2)

    for call in (
        app.client.enqueue("mark", {"tag": "b"}, delay="1h"),
        app.client.enqueue("mark", {"tag": "c"}),
        running,
    ):
        app.client.call("cancel", id=call)
        with pytest.raises(DriverError, match=r"^cancelled"):
            app.client.result(call)
    app.wait_for_event("stop a")
    assert app.events() == ["start a", "stop a"]

    app.client.call("cancel", id=finished)
    assert app.client.result(finished) == 1

    failed = app.client.enqueue("give_up")
    app.wait_for_end(failed, "FAILED")
    app.client.call("cancel", id=failed)
    assert app.job("give_up")["failed"] == 1


@pytest.mark.in_turns("language")
def test_jobs_start_by_priority_and_then_by_due_time(app: Application) -> None:
    app.client.enqueue(
        "mark",
        {"tag": "tomorrow"},
        at=(datetime.now(UTC) + timedelta(days=1)).isoformat(),
        priority=100,
    )
    last = app.client.enqueue(
        "mark", {"tag": "low"}, at="2020-01-01T00:00:00Z", priority=-1
    )
    app.client.enqueue("mark", {"tag": "older"})
    app.client.enqueue("mark", {"tag": "delayed"}, delay="100ms")
    app.client.enqueue("mark", {"tag": "high"}, priority=1)
    eventually("the delay ends", lambda: app.job("mark")["scheduled"] == 1)

    app.start_worker()
    app.wait_for_end(last)
    assert app.events() == ["start high", "start older", "start delayed", "start low"]


@pytest.mark.in_turns("language")
def test_key_keeps_the_first_call_of_one_job_until_it_ends(app: Application) -> None:
    first = app.client.enqueue("mark", {"tag": "first"}, key="42")
    assert app.client.enqueue("mark", {"tag": "second"}, key="42") == first
    other = app.client.enqueue("echo", {"value": "other job"}, key="42")

    app.start_worker()
    assert (app.client.result(first), app.client.result(other)) == (
        "first",
        "other job",
    )

    third = app.client.enqueue("mark", {"tag": "third"}, key="42")
    assert app.client.result(third) == "third"
    assert app.client.result(first) == "first"


@pytest.mark.in_turns("language")
def test_debounce_keeps_the_newest_arguments_and_delay(app: Application) -> None:
    app.start_worker()
    for hours in (1, 2):
        before = datetime.now(UTC).timestamp()
        call = app.client.enqueue(
            "mark", {"tag": "old"}, key="k", if_exists="replace", delay=f"{hours}h"
        )
        assert seconds(app.run(call)["scheduled_at"]) == pytest.approx(
            before + 3600 * hours, abs=SOON
        )

    app.client.enqueue(
        "mark", {"tag": "newest"}, key="k", if_exists="replace", delay="100ms"
    )
    assert app.client.result(call) == "newest"
    assert app.events() == ["start newest"]


def test_debounce_has_a_longest_wait_and_replaces_a_call_that_waits_for_its_next_try(
    app: Application,
) -> None:
    app.start_worker()
    (call,) = {
        app.client.enqueue(
            "mark",
            {"tag": tag},
            key="k",
            if_exists="replace",
            delay="1h",
            max_wait="100ms",
        )
        for tag in "ab"
    }
    assert app.client.result(call) == "b"

    app.update("flaky", retry_delay="10m")
    wrong = app.client.enqueue("flaky", {"tag": "wrong", "failures": 3}, key="k")
    eventually("its first try fails", lambda: app.job("flaky")["scheduled"])
    right = app.client.enqueue(
        "flaky", {"tag": "right", "failures": 0}, key="k", if_exists="replace"
    )
    assert app.client.result(right) == 1
    assert app.wait_for_end(wrong, "TERMINATED")["attempts"] == 1


@pytest.mark.in_turns("language")
def test_calls_during_a_run_get_one_successor(app: Application) -> None:
    app.start_worker(slots=2)
    first = app.client.enqueue("hold", {"tag": "a"}, key="k")
    app.wait_for_event("start a")

    (successor,) = {app.client.enqueue("hold", {"tag": tag}, key="k") for tag in "bc"}
    app.client.result(app.client.enqueue("mark", {"tag": "between"}))

    app.release("a")
    app.release("b")
    assert (app.client.result(first), app.client.result(successor)) == ("a", "b")
    assert app.events() == ["start a", "start between", "start b"]


@pytest.mark.in_turns("language")
def test_rate_holds_in_every_window_over_all_workers(app: Application) -> None:
    for _ in range(2):
        app.start_worker(slots=2, prefetch=4)
    # A job for tomorrow uses nothing of today's rate.
    app.client.enqueue("limited", {"tag": "tomorrow"}, delay="1d")
    calls = app.client.call(
        "enqueue_many", job="limited", args=[{"tag": str(tag)} for tag in range(7)]
    )

    starts = sorted(seconds(app.wait_for_end(call)["assigned_at"]) for call in calls)
    assert all(
        round(later - earlier, 3) >= 1
        for earlier, later in zip(starts, starts[2:], strict=False)
    ), starts


def periodic_tasks(app: Application) -> dict[str, Any]:
    path = f"/tasks?label=app={app.name}"
    page = app.cluster.api("GET", path)
    tasks = page["tasks"]
    while page["next_cursor"]:
        page = app.cluster.api("GET", f"{path}&cursor={page['next_cursor']}")
        tasks += page["tasks"]

    # These fields change when workers of another version come and go.
    ignored = {"job": None, "generation": None}
    return {
        task["name"].partition(".")[2]: task | ignored
        for task in tasks
        if task["periodic"] and not task["ended_at"]
    }


def test_periodic_jobs_follow_a_deployment_when_the_last_old_worker_has_gone(
    app: Application, proxy: FaultProxy
) -> None:
    old = {
        "same": {"cron": "@monthly"},
        "changed": {"cron": "0 3 1 1 *"},
        "removed": {"every": "24h"},
    }
    new = {
        "same": {"cron": "@monthly"},
        "changed": {"cron": "0 14 1 1 *", "tz": "Asia/Tokyo"},
        "added": {"every": "24h"},
    }

    answers: list[bytes] = []
    proxy.on_answer = answers.append
    old_workers = [app.start_worker(periodic=old) for _ in range(2)]
    eventually(
        "the old schedule",
        lambda: periodic_tasks(app).keys() == old.keys() and len(app.workers()) == 2,
    )
    before = periodic_tasks(app)
    assert (
        before["same"]["runs_created"] == 0
        and "-01T00:00" in before["same"]["next_run"]
    )

    app.start_worker(proxy.address, periodic=new)
    eventually(
        "the new worker asks",
        lambda: any(b'"waiting_for":["' in answer for answer in answers),
    )
    during = periodic_tasks(app)
    assert (
        during.keys() == old.keys() | new.keys()
        and during["changed"]["next_run"] == before["changed"]["next_run"]
    )

    for worker in old_workers:
        worker.stop()
    eventually(
        "the new schedule",
        lambda: (
            periodic_tasks(app).keys() == new.keys()
            and "T05" in periodic_tasks(app)["changed"]["next_run"]
        ),
    )

    answers.clear()
    app.start_worker(proxy.address, periodic=old)
    eventually(
        "a restarted old worker asks",
        lambda: any(b'"waiting_for":["' in answer for answer in answers),
    )
    after = periodic_tasks(app)
    assert after.keys() >= new.keys() and after["same"] == before["same"]
    assert "-01-01T05:00" in after["changed"]["next_run"]


@pytest.mark.in_turns("language")
def test_restart_keeps_a_due_run_and_the_last_periodic_job_can_be_removed(
    app: Application,
) -> None:
    periodic = {"tick": {"every": "1s"}}
    worker = app.start_worker(periodic=periodic)
    eventually("a run", lambda: periodic_tasks(app)["tick"]["finished"])
    worker.stop()

    path = f"/tasks/{app.name}.tick/runs?state=pending"
    due = eventually("a due run", lambda: app.cluster.api("GET", path)["runs"])[0]

    worker = app.start_worker(periodic=periodic)
    assert (
        app.cluster.api("GET", f"/runs/{due['run']}?wait={SOON}s")["state"]
        == "FINISHED"
    )

    worker.stop()
    app.start_worker()
    eventually("the task is removed", lambda: not periodic_tasks(app))


def test_wrong_schedule_ends_the_worker_with_a_message(
    app: Application, capfd: pytest.CaptureFixture[str]
) -> None:
    worker = app.start_worker(periodic={"tick": {"cron": "61 * * * *"}})
    assert worker.popen.wait(SOON) != 0
    assert "schedule.cron" in capfd.readouterr().err


def test_only_listed_errors_are_retried_and_a_job_can_choose_the_delay(
    app: Application,
) -> None:
    app.start_worker()
    unlisted, listed, chosen = (
        app.client.enqueue("picky", {"error": error})
        for error in ("unlisted", "listed", "retry")
    )

    assert app.wait_for_end(unlisted, "FAILED")["attempts"] == 1
    run = app.wait_for_end(chosen, "FAILED")
    assert run["attempts"] == 3 and run["reason"].startswith("TypeError in ")
    assert (app.run(listed)["state"], app.run(listed)["attempts"]) == ("PENDING", 1)


@pytest.mark.in_turns("language")
def test_logs_say_when_the_output_of_one_attempt_is_gone(app: Application) -> None:
    def message(run: str, attempt: int) -> str:
        command = [
            str(BINARIES / "schedcli"),
            "--endpoint",
            app.cluster.endpoints,
            "logs",
            run,
            "--attempt",
            str(attempt),
        ]
        return subprocess.run(
            command, capture_output=True, text=True, timeout=60, start_new_session=True
        ).stderr

    worker = app.start_worker()
    with_steps = app.client.enqueue(
        "steps", {"tag": "a", "program": [{"sleep": "nap", "for": "1s"}]}
    )
    retried = app.client.enqueue("picky", {"error": "retry"})
    app.wait_for_end(retried, "FAILED")
    newest = app.wait_for_end(with_steps, "FINISHED")["attempts"]

    assert "all attempts" in message(with_steps, 1)
    assert "all attempts" in message(with_steps, newest)

    headers = {"Authorization": f"Bearer {app.cluster._admin_token}"}
    for run, is_joined in [(with_steps, True), (retried, False)]:
        with closing(app.cluster.connect()) as connection:
            connection.request("GET", f"/ui/runs/{run}", headers=headers)
            page = connection.getresponse().read()
            assert (b"output of all attempts" in page) == is_joined

            connection.request("GET", f"/v1/runs/{run}/output", headers=headers)
            header = connection.getresponse().getheader("sched-all-attempts")
            assert (header == "true") == is_joined

    assert "the newest is attempt 3" in message(retried, 4)
    worker.stop()
    eventually(
        "the worker has left", lambda: "has left the cluster" in message(retried, 1)
    )


def test_state_and_progress_are_found_by_key(app: Application) -> None:
    def find(key: str = "export/1") -> Any:
        return app.client.call("find", job="hold", key=key)

    assert find() is None

    call = app.client.enqueue("hold", {"tag": "a"}, key="export/1")
    assert (find(), find("other")) == ([call, "PENDING", None, "", None], None)

    app.start_worker()
    eventually(
        "its progress", lambda: find() == [call, "RUNNING", 50, "half way", None]
    )

    successor = app.client.enqueue("hold", {"tag": "a"}, key="export/1")
    assert find()[0] == successor

    app.release("a")
    eventually("its end", lambda: find() == [successor, "FINISHED", None, "", None])


def test_each_customer_gets_a_schedule_of_calls(app: Application) -> None:
    app.settings["hooks"] = True
    for name, tag, times in [
        ("ann", "old", {"cron": "0 3 29 2 *", "tz": "UTC"}),
        ("ann", "ann", {"every": "1s"}),
    ]:
        app.client.call(
            "schedule", job="mark", name=name, args={"tag": tag}, times=times
        )
    app.client.call(
        "schedule",
        job="mark",
        name="bob@example.org",
        args={"tag": "bob"},
        times={"every": "1s"},
    )

    app.start_worker()
    for tag in ("ann", "bob"):
        app.wait_for_event(f"start {tag}", 2)

    for name in ("ann", "ann", "bob@example.org"):
        app.client.call("unschedule", job="mark", name=name)
    assert all(
        task["state"] == "TERMINATED"
        for task in app.cluster.api("GET", f"/tasks?name={app.name}/")["tasks"]
    )
    assert (
        "start old" not in app.events()
        and "enter mark ann" in app.events()
        and app.job("mark")["finished"] > 0
    )

    # Other names, which another token may own, reach no job.
    task = {
        "name": f"x{app.name[1:]}.mark",
        "action": {"queue": app.name},
        "policy": {"require": {"app": app.name}},
    }
    task_id = app.cluster.api("POST", "/tasks", task)["id"]
    run = app.wait_for_end(f"{task_id}:1", "FAILED")
    assert "neither a job nor a schedule" in run["reason"]


def test_a_failed_call_does_not_hold_up_its_schedule(app: Application) -> None:
    app.start_worker()
    args = {"tag": "a", "failures": 99}
    times = {"cron": "0 3 1 1 *"}
    app.client.call("schedule", job="flaky", name="ann", args=args, times=times)

    name = quote(f"{app.name}/flaky/ann", safe="")
    run = app.cluster.api("POST", f"/tasks/{name}/run")["run"]
    assert "its call has failed" in app.wait_for_end(run, "FAILED")["reason"]


def test_backfill_of_a_schedule_makes_one_call_for_each_occurrence(
    app: Application,
) -> None:
    app.start_worker()
    times = {"cron": "0 3 1 1 *"}
    app.client.call("schedule", job="due_time", name="ann", args={}, times=times)

    bounds = ["--from", "2020-01-01T00:00:00Z", "--to", "2022-06-01T00:00:00Z"]
    app.cluster.cli("backfill", f"{app.name}/due_time/ann", *bounds)

    app.wait_for_event("due 2022")
    assert app.events() == ["due 2020", "due 2021", "due 2022"]


@pytest.mark.parametrize(
    ("limit", "sizes"), [({"max_jobs": 2}, [2, 1]), ({"max_memory": 1}, [1, 1, 1])]
)
def test_a_process_is_replaced_at_its_limit(
    app: Application, limit: Any, sizes: list[int], capfd: pytest.CaptureFixture[str]
) -> None:
    calls = [app.client.enqueue("process_id") for _ in range(3)]
    app.keep_worker(**limit)
    ids = [app.client.result(call, 2 * SOON) for call in calls]
    assert sorted(map(ids.count, set(ids)), reverse=True) == sizes
    assert f"jobs: {app.name}.add, " in capfd.readouterr().err
