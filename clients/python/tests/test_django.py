"""Django's contract for a backend of tasks, with a real node and worker."""

import asyncio
import os
import re
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import uuid4

import django
import django_site  # noqa: F401 - it must come before django.tasks
import pytest
from clusters import SOON, Cluster, eventually
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection, transaction
from django.tasks import TaskResult, default_task_backend, task
from django.tasks.exceptions import (
    InvalidTask,
    TaskResultDoesNotExist,
    TaskResultMismatch,
)
from django.test import override_settings
from django.utils.translation import gettext_lazy
from drivers import is_alive

from sched_client import Client, GiveUp, JobCancelled, JobFailed, errors, steps, testing
from sched_client._internal.access import internals_of
from sched_client.django import Backend

SETTINGS = "DJANGO_SETTINGS_MODULE", "django_site.settings"
with pytest.MonkeyPatch.context() as during_import:
    during_import.setenv(*SETTINGS)
    django.setup()
    from django_site import elsewhere, tasks


@pytest.fixture(scope="module", autouse=True)
def worker(cluster: Cluster, client: Client) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as environment:
        environment.setenv(*SETTINGS)
        environment.setenv(
            "SCHED_TOKEN", cluster.create_token(f"site-{os.urandom(4).hex()}", "app")
        )
        with testing.worker("sched_client.django:app"):
            yield


def ended(result: TaskResult) -> TaskResult:
    eventually("its end", lambda: result.refresh() or result.is_finished)
    return result


def test_a_task_is_ready_then_running_then_successful(tmp_path: Path) -> None:
    result = tasks.wait_for.enqueue(str(tmp_path / "go"))
    assert (result.status, result.attempts, type(result.id)) == ("READY", 0, str)

    eventually("its start", lambda: result.refresh() or result.status == "RUNNING")
    assert result.attempts == 1 and result.started_at and not result.finished_at

    (tmp_path / "go").touch()
    assert (ended(result).status, result.return_value, result.errors) == (
        "SUCCESSFUL",
        None,
        [],
    )
    assert (
        result.enqueued_at
        <= result.started_at
        <= result.last_attempted_at
        <= result.finished_at
    )
    assert result.worker_ids[0].startswith("test-")


def test_tasks_have_steps_and_only_their_own_errors_are_listed() -> None:
    result = tasks.sum_in_steps.enqueue()
    result.handle().answer("number", 20)
    assert (ended(result).return_value, result.errors, result.handle().result(0)) == (
        42,
        [],
        42,
    )

    flaky = ended(tasks.flaky_step.enqueue())
    assert flaky.return_value == [2, None] and [
        error.exception_class for error in flaky.errors
    ] == [KeyError]


def test_arguments_and_return_values_are_normalized() -> None:
    result = tasks.echo.get_result(
        ended(tasks.echo.enqueue((1, 2), range(2), using=b"text")).id
    )
    assert (
        result.return_value
        == [result.args, result.kwargs]
        == [[[1, 2], [0, 1]], {"using": "text"}]
    )


def test_arguments_that_are_not_json_store_nothing() -> None:
    job, number = tasks.echo.enqueue().id.split(":")
    for value in (datetime.now(UTC), uuid4(), Decimal(1), {1}, gettext_lazy("text")):
        with pytest.raises(TypeError):
            tasks.echo.enqueue(value)
    assert tasks.echo.enqueue().id == f"{job}:{int(number) + 1}"


def test_a_finished_task_shows_long_arguments_in_their_order() -> None:
    result = tasks.echo.get_result(
        ended(tasks.echo.enqueue(z="x" * 20_000, a=3**200)).id
    )
    assert (
        list(result.kwargs.items())
        == list(result.return_value[1].items())
        == [("z", "x" * 20_000), ("a", 3**200)]
    )


def test_arguments_that_fit_no_worker_fail_the_task() -> None:
    assert (
        "wrong arguments"
        in ended(tasks.double.enqueue(1, lang="de")).errors[-1].traceback
    )


def test_a_task_outside_of_the_tasks_modules_is_found() -> None:
    with testing.node() as client:
        client.enqueue_calls([{"job": "site.nowhere.f"}])
        result = elsewhere.hidden.enqueue()
        with testing.worker("sched_client.django:app"):
            assert (
                ended(result).return_value,
                ended(tasks.double.enqueue(1)).return_value,
            ) == ("found", 2)


def test_a_name_from_the_network_imports_no_unlisted_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "reset_db.py").write_text("")
    monkeypatch.syspath_prepend(tmp_path)

    internals_of(default_task_backend.app).import_job("reset_db.x")
    assert "reset_db" not in sys.modules


def test_a_step_inside_a_transaction_is_refused_before_its_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.setitem(connection.settings_dict, "NAME", str(tmp_path / "sqlite"))
    request.addfinalizer(connection.close)

    with pytest.raises(GiveUp, match="a transaction of Django"), transaction.atomic():
        steps.run("order", pytest.fail, "the work has run")

    transaction.set_autocommit(False)
    with pytest.raises(GiveUp, match="a transaction of Django"):
        steps.run("order", pytest.fail, "the work has run")
    transaction.set_autocommit(True)

    assert steps.run("order", transaction.atomic(lambda: 1)) == 1


def test_coroutines_enqueue_run_and_fetch() -> None:
    result = ended(asyncio.run(tasks.double.aenqueue(21)))
    assert asyncio.run(tasks.double.aget_result(result.id)).return_value == 42


def test_each_try_adds_a_worker_and_each_failure_an_error() -> None:
    result = ended(tasks.flaky.enqueue(2))
    assert result.return_value == [3, 2, result.id] and result.attempts == 3
    assert [error.traceback.splitlines()[-1] for error in result.errors] == [
        "KeyError: ' try 1'",
        "KeyError: ' try 2'",
    ]
    assert result.started_at < result.last_attempted_at


def test_the_newest_of_many_long_errors_are_kept() -> None:
    result = ended(tasks.flaky.enqueue(12, padding=5000))
    assert (result.status, result.attempts) == ("FAILED", 12) and result.errors[
        -1
    ].traceback.endswith("try 12'\n")


def test_the_wait_for_a_retry_is_ready() -> None:
    result = tasks.fail.enqueue("raise")
    eventually("its failure", lambda: result.refresh() or result.errors)
    assert (result.status, result.attempts, result.finished_at) == ("READY", 1, None)


@pytest.mark.parametrize(
    ("name", "argument", "error"),
    [
        ("fail", "give up", GiveUp),
        ("leave", 0, SystemExit),
        ("leave", 1, JobFailed),
    ],
)
def test_a_failure_has_a_class_and_a_traceback(
    name: str, argument: object, error: type
) -> None:
    result = ended(getattr(tasks, name).enqueue(argument))
    (found,) = result.errors
    assert (result.status, found.exception_class) == ("FAILED", error)
    assert (
        "exited with code 3" if error is JobFailed else "Traceback"
    ) in found.traceback


@pytest.mark.parametrize("value", ["date", "large"])
def test_a_return_value_that_cannot_be_stored_fails_only_its_reader(value: str) -> None:
    result = ended(tasks.fail.enqueue(value))
    assert (result.status, result.errors) == ("SUCCESSFUL", [])
    with pytest.raises(errors.ResultNotStored):
        _ = result.return_value


def test_a_result_that_the_cluster_has_dropped_is_not_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    result = ended(tasks.fail.enqueue("date"))
    get_run = Client.get_run

    def get_run_without_result(client: Client, id: str, *_: object) -> Any:
        run = get_run(client, id)
        dropped = {"result": None, "reason_code": "result_dropped", "reason": "no room"}
        return type(run)({**run, **dropped})

    monkeypatch.setattr(Client, "get_run", get_run_without_result)
    monkeypatch.setattr(Client, "wait", get_run_without_result)
    result = tasks.fail.get_result(result.id)

    assert result.status == "SUCCESSFUL"
    with pytest.raises(errors.ResultNotStored, match="no room"):
        _ = result.return_value
    with pytest.raises(errors.ResultNotStored, match="no room"):
        result.handle().result()


def test_a_task_inherits_neither_language_nor_zone_but_shares_the_cache() -> None:
    first, second = (
        ended(tasks.switch_locale.enqueue()).return_value for _ in range(2)
    )
    assert (first, second) == (
        ["en-us", "Europe/Zurich", 1],
        ["en-us", "Europe/Zurich", 2],
    )


def test_an_async_task_has_ended_when_its_limit_is_reported(tmp_path: Path) -> None:
    assert ended(tasks.overrun.enqueue(str(tmp_path / "pid"))).status == "FAILED"
    assert not is_alive(int((tmp_path / "pid").read_text()))


def test_the_deadline_is_an_option() -> None:
    backend = Backend(
        "default",
        {"OPTIONS": {"APP": "site", "ENDPOINTS": "127.0.0.1:1", "DEADLINE": 0.2}},
    )
    with pytest.raises(errors.Unreachable, match="within 0.2 s"):
        backend.enqueue(tasks.echo, [], {})


def test_higher_priorities_start_first_and_a_deferred_task_does_not_overtake(
    tmp_path: Path,
) -> None:
    blocker = tasks.wait_for.enqueue(str(tmp_path / "go"))
    eventually("its start", lambda: blocker.refresh() or blocker.status == "RUNNING")

    low = tasks.echo.using(priority=-100).enqueue()
    older = tasks.echo.enqueue()
    deferred = tasks.echo.using(run_after=datetime.now(UTC)).enqueue()
    high = tasks.echo.using(priority=100.0).enqueue()

    (tmp_path / "go").touch()
    starts = [ended(result).started_at for result in (high, older, deferred, low)]
    assert starts == sorted(starts)


def test_a_deferred_task_keeps_the_options_of_its_call_and_fails_if_cancelled(
    client: Client,
) -> None:
    call = tasks.echo.using(
        priority=7, queue_name="mail", run_after=datetime.now(UTC) + timedelta(days=1)
    )
    result = tasks.echo.get_result(call.enqueue().id)
    assert (result.task, result.status) == (call, "READY")

    client.cancel_run(result.id)
    assert (
        ended(result).status == "FAILED"
        and result.errors[0].exception_class is JobCancelled
    )


@pytest.mark.parametrize("zone", [UTC, None])
def test_a_past_time_runs_at_once_in_another_queue(zone: object) -> None:
    with override_settings(USE_TZ=zone is not None):
        call = tasks.echo.using(
            queue_name="mail", run_after=datetime(2020, 1, 1, tzinfo=zone)
        )
        result = call.get_result(ended(call.enqueue()).id)
        assert (result.status, result.task, result.finished_at.tzinfo) == (
            "SUCCESSFUL",
            call,
            zone,
        )


def test_wrong_options_are_refused() -> None:
    for options in (
        {"priority": 101},
        {"priority": 0.5},
        {"queue_name": "other"},
        {"run_after": datetime(2030, 1, 1)},
    ):
        with pytest.raises(InvalidTask):
            tasks.echo.using(**options)
    with pytest.raises(AttributeError):
        tasks.echo.using(run_after=timedelta(1))

    with pytest.raises(TypeError, match="retries"):
        task(retries=3)(tasks.echo.func)
    with pytest.raises(InvalidTask, match="Queue 'default'"):
        Backend("other", {"QUEUES": ["mail"], "OPTIONS": {"APP": "site"}}).enqueue(
            tasks.echo, [], {}
        )
    with pytest.raises(ImproperlyConfigured, match="expected APP"):
        Backend("other", {})


def test_unknown_malformed_and_foreign_ids_do_not_exist(client: Client) -> None:
    known = tasks.echo.enqueue().id
    jobs = (
        "other.django_site.tasks.echo",
        "site.add",
        "site.os.system",
        "site.nowhere.f",
        "site.unittest.__main__.main",
    )
    foreign = [
        *client.enqueue_calls({"job": job} for job in jobs),
        f"{client.enqueue({'action': {'queue': 'other'}}).id}:1",
    ]

    for id in (
        "",
        "x",
        "../status",
        "9" * 30 + ":1",
        "999999:1",
        known + "0",
        None,
        *foreign,
    ):
        with pytest.raises(TaskResultDoesNotExist):
            default_task_backend.get_result(id)

    with pytest.raises(TaskResultMismatch):
        tasks.double.get_result(known)


def test_signals_come_from_the_class_and_a_faulty_receiver_changes_nothing(
    client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    for result, status in (
        (tasks.echo.enqueue(), "SUCCESSFUL"),
        (asyncio.run(tasks.leave.aenqueue(False)), "FAILED"),
    ):
        assert ended(result).status == status
        assert re.findall(
            "(?m)^signal (.*)", client.wait(result.id, SOON).output_tail
        ) == ["RUNNING 1", f"{status} 1"]
    assert capsys.readouterr().out.count("signal READY 0") == 2


def test_a_periodic_task_has_the_zone_of_the_settings_and_results(
    client: Client,
) -> None:
    stored = eventually(
        "its task", lambda: client.get_task("site.django_site.tasks.nightly")
    )
    assert stored.time_zone == "Europe/Zurich"
    assert (
        ended(tasks.nightly.get_result(client.run_task(stored.id))).return_value
        == "done"
    )


@pytest.mark.tier("ci")
def test_a_lost_run_is_failed() -> None:
    with testing.node() as client, testing.worker("sched_client.django:app"):
        result = ended(tasks.kill_worker.enqueue())
        assert (
            result.status,
            client.request("GET", f"/v1/runs/{result.id}")["state"],
        ) == ("FAILED", "LOST")


def test_a_call_has_its_own_tries_key_and_expiry_and_can_be_cancelled() -> None:
    assert ended(tasks.flaky.using(tries=2).enqueue(5)).attempts == 2

    expired = tasks.echo.using(expires=datetime(2020, 1, 1, tzinfo=UTC)).enqueue()
    assert "expire" in ended(expired).errors[-1].traceback

    call = tasks.echo.using(key=7).using(
        run_after=datetime.now(UTC) + timedelta(days=1)
    )
    result = call.enqueue()
    assert result.id == call.enqueue().id == tasks.echo.job.find(7).id

    result.handle().cancel()
    assert result.handle().status().state == "TERMINATED"


def test_a_schedule_made_at_run_time_calls_the_task(client: Client) -> None:
    tasks.double.prepare(21).schedule("ann", cron="0 3 29 2 *")
    run = client.run_task("site/django_site.tasks.double/ann")
    client.wait(run, SOON)

    (step,) = client.request("GET", f"/v1/runs/{run}/steps")["steps"]
    assert tasks.double.get_result(step["subtasks"][0]["run"]).return_value == 42
    tasks.double.job.unschedule("ann")


def test_a_result_follows_its_call_through_the_outbox(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = str(tmp_path / "sqlite")
    monkeypatch.setenv("SITE_DATABASE", file)
    monkeypatch.setitem(connection.settings_dict, "NAME", file)
    call_command("migrate", verbosity=0)
    call_command("makemigrations", check=True, verbosity=0)

    options = settings.OPTIONS | {"OUTBOX": "default"}
    with (
        override_settings(
            TASKS={"default": settings.TASKS["default"] | {"OPTIONS": options}}
        ),
        testing.node(),
    ):
        with transaction.atomic():
            items = [1]
            kept = tasks.echo.enqueue(items)
            own_id = tasks.flaky.enqueue(0)
            items.append(2)
            with transaction.atomic():
                undone = tasks.echo.enqueue()
                transaction.set_rollback(True)

        tenant = asyncio.run(tasks.tenant.aenqueue())
        assert asyncio.run(tasks.echo.aget_result(kept.id)).status == "READY"

        with testing.worker("sched_client.django:app"):
            assert [
                ended(result).return_value for result in (kept, own_id, tenant)
            ] == [[[[1]], {}], [1, 0, own_id.id], "ann"]
        assert kept.handle().status().state == "FINISHED"
        with pytest.raises(TaskResultDoesNotExist):
            undone.refresh()
