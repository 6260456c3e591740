"""What Celery code relies on. Each test runs on sched, and on Celery with Valkey."""

import itertools
import math
import os
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest
from celery import chain, chord, group
from celery.exceptions import (
    ChordError,
    MaxRetriesExceededError,
    SoftTimeLimitExceeded,
    TaskRevokedError,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery_sites import Site
from clusters import SOON, eventually
from databases import running_valkey

from sched_client import Client

pytestmark = pytest.mark.tier("ci")


@pytest.fixture(scope="module", params=["sched", "redis"])
def site(
    request: pytest.FixtureRequest,
    client: Client,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Site]:
    with running_valkey() as valkey:
        site = Site(tmp_path_factory.mktemp("site"), valkey, request.param)
        with site.caller, site.worker("--hostname=one@here"):
            yield site


@pytest.fixture
def log() -> str:
    return os.urandom(4).hex()


def get(result: Any) -> Any:
    return result.get(timeout=SOON)


def test_max_retries_3_gives_four_runs_and_then_its_own_error(
    site: Site, log: str
) -> None:
    with pytest.raises(MaxRetriesExceededError):
        get(site.task("retrying", log, max_retries=None).delay())
    assert [retries for retries, *_ in site.notes(log)] == [0, 1, 2, 3]


def test_the_last_retry_fails_with_its_exception_and_calls_errbacks_once(
    site: Site, log: str
) -> None:
    errback = site.task("errback", log=f"{log}.errors")
    task = site.task("retrying", log, with_error=True, max_retries=5)
    result = task.apply_async(link_error=errback)

    with pytest.raises(KeyError, match="card"):
        get(result)
    assert len(site.notes(log)) == 6
    assert site.wait_for_notes(f"{log}.errors", 1) == [[result.id, "KeyError"]]


def test_a_backoff_is_at_least_a_second(site: Site, log: str) -> None:
    with pytest.raises(KeyError):
        get(site.task("backing_off", log).delay())

    first, second = site.notes(log)
    assert second - first >= 0.99


def test_a_retry_runs_although_its_exception_is_swallowed(site: Site, log: str) -> None:
    site.task("swallowing", log).delay()
    assert site.wait_for_notes(log, 2) == [0, 1]


def test_a_retry_keeps_queue_priority_and_chain(site: Site, log: str) -> None:
    first = site.task("retrying", log, until=2).set(queue="other", priority=3)
    assert get(chain(first, site.task("add", 40)).delay()) == 42
    assert site.notes(log) == [[retries, "other", 3] for retries in range(3)]


def test_a_retry_can_change_arguments_queue_and_priority(site: Site, log: str) -> None:
    changes = {"args": [log], "kwargs": {"until": 1}, "queue": "other"}
    assert get(site.task("retrying", log, **changes).delay()) == 1
    assert site.notes(log) == [[0, "celery", 0], [1, "other", 0]]


def test_a_task_can_catch_its_soft_time_limit(site: Site) -> None:
    assert get(site.task("tidy").delay()) == "tidied"


def test_autoretry_repeats_a_soft_time_limit(site: Site, log: str) -> None:
    with pytest.raises(SoftTimeLimitExceeded):
        get(site.task("slow", log).apply_async(soft_time_limit=0.5))
    assert len(site.notes(log)) == 2


def test_autoretry_does_not_repeat_a_hard_time_limit(site: Site, log: str) -> None:
    with pytest.raises(TimeLimitExceeded):
        get(site.task("slow", log).apply_async(time_limit=1))
    assert len(site.notes(log)) == 1


def test_an_expiry_also_ends_retries(site: Site, log: str) -> None:
    errback = site.task("errback", log=f"{log}.errors")
    expires = datetime.now(UTC) + timedelta(seconds=2)
    task = site.task("retrying", log, countdown=2)
    result = task.apply_async(expires=expires, link_error=errback)

    with pytest.raises(TaskRevokedError):
        get(result)
    assert len(site.notes(log)) <= 1


def test_an_expired_member_fails_its_chord(site: Site) -> None:
    expired = site.task("add", 1, 1).set(expires=datetime.now(UTC))
    body = chord([site.task("add", 2, 2), expired], site.task("echo")).delay()

    with pytest.raises(ChordError):
        get(site.caller.AsyncResult(body.id))


def test_a_failure_keeps_its_class_and_arguments(site: Site) -> None:
    with pytest.raises(KeyError) as raised:
        get(site.task("fail").delay())
    assert raised.value.args == ("card", 7)


def test_an_errback_of_a_chain_is_called_once(site: Site, log: str) -> None:
    tasks = chain(site.task("add", 1, 1), site.task("fail"), site.task("echo"))
    tasks.link_error(site.task("errback", log=log))

    with pytest.raises(KeyError):
        get(tasks.delay())
    assert [error for _, error in site.wait_for_notes(log, 1)] == ["KeyError"]


def test_the_other_members_of_a_failed_chord_still_run(site: Site, log: str) -> None:
    members = [site.task("fail"), site.task("record", log=log)]
    body = chord(members, site.task("echo")).delay()

    with pytest.raises(ChordError):
        get(site.caller.AsyncResult(body.id))
    assert site.notes(log) == [[]]


def test_a_chord_passes_a_list_and_a_group_of_one_the_bare_value(site: Site) -> None:
    one = site.task("add", 1, 2)
    echo = site.task("echo")

    assert get(chord([one.clone()], echo.clone()).delay()) == [3]
    assert get(chord([], echo.clone(), app=site.caller).delay()) == []
    assert get(chain(group(one.clone()), echo.clone()).delay()) == 3


def test_a_replacement_keeps_its_place_in_a_chord(site: Site) -> None:
    members = [site.task("replacing", 1, 2), site.task("add", 3, 4)]
    assert get(chord(members, site.task("echo")).delay()) == [3, 7]


def test_calls_with_one_task_id_all_run(site: Site, log: str) -> None:
    for number in range(2):
        site.task("record", number, log=log).apply_async(task_id=log)
    assert sorted(site.wait_for_notes(log, 2)) == [[0], [1]]


def test_revoke_stops_a_delayed_task(site: Site, log: str) -> None:
    result = site.task("record", log=log).apply_async(countdown=3600)
    result.revoke()

    with pytest.raises(TaskRevokedError):
        get(result)


def test_revoke_stops_an_id_that_is_sent_later(site: Site, log: str) -> None:
    site.caller.control.revoke(log, reply=True, limit=1, timeout=SOON)
    site.task("record", log=log).apply_async(task_id=log)

    eventually("it is discarded", lambda: log in site.notes("revoked"))
    assert site.notes(log) == []


def test_revoke_leaves_a_running_task_alone(site: Site, log: str) -> None:
    result = site.task("block", log).delay()
    site.wait_for_notes(log, 1)
    site.caller.control.revoke(result.id, reply=True, limit=1, timeout=SOON)

    site.release(log)
    assert get(result) == "released"


def test_revoke_can_terminate_a_running_task(site: Site, log: str) -> None:
    result = site.task("block", log).delay()
    site.wait_for_notes(log, 1)
    result.revoke(terminate=True)

    with pytest.raises(TaskRevokedError):
        get(result)


def test_priority_0_comes_first_and_three_numbers_are_one_level(
    site: Site, log: str
) -> None:
    blockers = [f"{log}.{number}" for number in range(2)]
    for blocker in blockers:
        site.task("block_late", blocker).delay()
        site.wait_for_notes(blocker, 1)

    for priority in (9, 5, 3, 2, 0):
        site.task("record", priority, log=log).apply_async(priority=priority)
    site.release(blockers[0])
    order = site.wait_for_notes(log, 5)
    site.release(blockers[1])

    assert order == [[2], [0], [5], [3], [9]]


def test_a_rate_limit_also_holds_for_delayed_calls(site: Site) -> None:
    results = [site.task("limited").apply_async(countdown=0.1) for _ in range(5)]
    starts = sorted(map(get, results))

    # The start of a process may lag behind the moment at which the limit let it pass.
    assert starts[-1] - starts[0] > 1


@pytest.mark.parametrize("task", ["crash", "crash_late"])
def test_a_crash_fails_the_task_and_calls_its_errback(
    site: Site, log: str, task: str
) -> None:
    errback = site.task("errback", log=f"{log}.errors")
    result = site.task(task, log).apply_async(link_error=errback)

    with pytest.raises(WorkerLostError):
        get(result)
    assert site.wait_for_notes(f"{log}.errors", 1) == [[result.id, "WorkerLostError"]]
    assert site.notes(log) == ["started"]


def test_reject_on_worker_lost_repeats_a_crashed_task(site: Site, log: str) -> None:
    assert get(site.task("crash_again", log).delay()) == "survived"


def test_a_requeued_task_knows_that_it_is_redelivered(site: Site, log: str) -> None:
    assert get(site.task("rejecting", log).delay()) is True


def test_a_task_shows_its_own_state(site: Site, log: str) -> None:
    result = site.task("progress", log).delay()
    site.wait_for_notes(log, 1)
    assert (result.state, result.info) == ("PROGRESS", {"percent": 50})
    site.release(log)
    get(result)


def test_arguments_arrive_as_their_serializer_makes_them(site: Site) -> None:
    nested: list[Any] = []
    for _ in range(150):
        nested = [nested]

    values = [math.nan, 3**100, 1e-7, "\ud800", Decimal("1.10"), nested, "x" * 800_000]
    forms = [{}, {"serializer": "pickle"}, {"compression": "gzip"}]
    for value, options in itertools.product(values, forms):
        # Base64 makes the largest value too large for a call.
        if len(str(value)) < 800_000 or options != forms[1]:
            result = site.task("describe", value).apply_async(**options)
            assert get(result) == ascii(value)


def test_ping_and_inspect_show_the_worker_and_its_tasks(site: Site, log: str) -> None:
    running = site.task("block", log).delay()
    delayed = site.task("add", 1, 2).apply_async(countdown=3600)
    site.wait_for_notes(log, 1)
    inspect = site.caller.control.inspect(["one@here"], timeout=SOON)

    def ask(command: str) -> Any:
        return getattr(inspect, command)()["one@here"]

    assert ask("ping") == {"ok": "pong"}
    assert ask("stats")["pool"]["max-concurrency"] == 2
    assert {queue["name"] for queue in ask("active_queues")} == {
        "celery",
        "other",
        "feeds",
    }
    assert "add" in ask("registered")

    active = [(task["id"], task["name"], task["args"]) for task in ask("active")]
    assert (running.id, "block", [log]) in active
    eventually(
        "it is scheduled",
        lambda: delayed.id in [entry["request"]["id"] for entry in ask("scheduled")],
    )
    site.release(log)
    get(running)


def test_the_worker_sends_its_signals_in_order(site: Site) -> None:
    names = list(dict.fromkeys(site.notes("signals")))
    assert names[:2] == ["worker_init", "after_setup_logger"]
    assert "worker_process_init" in names
    assert site.notes("signals").count("worker_ready") == 1
