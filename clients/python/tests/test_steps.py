"""What is special about steps in Python. clients/conformance has the tests that all
libraries share.
"""

import asyncio
from collections.abc import Iterator
from datetime import date
from pathlib import Path

import pytest
import sqlalchemy
import step_jobs as jobs
from clusters import SOON, eventually

from sched_client import (
    App,
    Client,
    GiveUp,
    JobFailed,
    SchedError,
    StepFailed,
    StepTimeout,
    errors,
    steps,
    testing,
)
from sched_client._internal.failures import type_of_error
from sched_client.outbox import Outbox

DAY = date(2026, 4, 1)


class TestInWorker:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def worker(cls, client: Client) -> Iterator[None]:
        with testing.worker("step_jobs:app"):
            yield

    def test_an_answer_of_the_wrong_type_leaves_the_wait_open(
        self, client: Client
    ) -> None:
        handle = jobs.typed.options(key=1).enqueue()
        with pytest.raises(errors.NotFound):
            jobs.divide.handle(handle.id).answer("day", DAY)

        def has_dropped_the_answer() -> bool:
            stored = client.request("GET", f"/v1/runs/{handle.id}/steps")["steps"]
            return any(step["name"] == "day" and step["error"] for step in stored)

        # Only the library can tell that this text is no date.
        asyncio.run(jobs.typed.aanswer("day", "soon", key=1))
        eventually("the job drops the answer", has_dropped_the_answer)
        with pytest.raises(errors.Invalid, match="string"):
            handle.answer("day", 5)

        handle.answer("day", DAY)
        assert handle.result(SOON)[1] == DAY

    def test_a_gather_splits_a_long_list(self) -> None:
        assert jobs.fan_out.enqueue(1001).result(10 * SOON) == [
            1 / number for number in range(1, 1002)
        ]

    def test_a_job_cannot_swallow_its_suspension(self) -> None:
        assert jobs.swallow.enqueue().result(SOON) == 3

    def test_a_step_can_snooze_and_choose_its_retry_delay(self) -> None:
        assert jobs.postpone.enqueue().result(SOON) == 3

    def test_a_thread_without_the_context_does_not_skip_a_sleep(self) -> None:
        with pytest.raises(JobFailed, match="copy_context"):
            jobs.in_thread.enqueue().result(SOON)

    @pytest.mark.parametrize("in_group", [False, True])
    def test_a_branch_continues_beside_an_open_wait(self, in_group: bool) -> None:
        assert jobs.branches.enqueue(in_group).result(SOON) == ["yes", "slow"]


def test_values_and_errors_have_the_same_types_in_a_new_process(client: Client) -> None:
    # Each process has its own hash seed, and so its own order of a set.
    with testing.worker("step_jobs:app", "--max-jobs=1"):
        handle = jobs.typed.enqueue()
        handle.answer("day", DAY)
        assert handle.result(SOON) == (f"{handle.id}/key", DAY)


def test_a_plain_job_stops_before_its_next_step_after_sigterm(
    client: Client, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with testing.worker("step_jobs:app", "--grace=600") as worker:
        handle = jobs.hold.enqueue(tmp_path)
        eventually("its first step", (tmp_path / "first").exists)

        # The worker logs this only after it has handled the first signal.
        eventually(
            "the drain",
            lambda: worker.terminate() or "already stopping" in capfd.readouterr().err,
        )
        (tmp_path / "go").touch()
        assert worker.wait(SOON) == 0 and not (tmp_path / "second").exists()

    with testing.worker("step_jobs:app"):
        handle.result(SOON)
    assert (tmp_path / "second").exists()


def test_a_direct_call_skips_time_and_takes_answers() -> None:
    with testing.answers({"day": DAY}):
        assert jobs.typed() == ("0:0/key", DAY)
    with pytest.raises(StepTimeout, match="'day'"):
        jobs.typed()

    assert asyncio.run(steps.asleep("pause", "7d")) is None and not hasattr(
        steps, "key"
    )

    with pytest.raises(StepFailed, match="ZeroDivisionError") as raised:
        steps.gather("parts", map(jobs.divide.prepare, [0, 4]))
    assert (raised.value.results, raised.value.errors[1]) == ([None, 0.25], None)

    large = steps.run("large", lambda: "x" * 2**20)
    with pytest.raises(GiveUp, match="'large' is done.*1 MiB"):
        len(large)


def test_captured_calls_get_their_own_answers() -> None:
    with testing.capture(jobs.app) as queue:
        first = jobs.typed.enqueue()
        second = jobs.typed.options(key=2).enqueue()
        first.answer("day", DAY)
        jobs.typed.answer("day", date.max, key=2)

        queue.run()
        assert (first.result(), second.result()) == (
            ("1:1/key", DAY),
            ("1:2/key", date.max),
        )
        with pytest.raises(SchedError, match="unfinished"):
            first.answer("day", DAY)


def test_a_captured_call_fails_for_a_repeated_name() -> None:
    app = App("shop")
    job = app.job(name="twice")(lambda: [steps.sleep("pause", "1d") for _ in range(2)])
    with testing.capture(app, inline=True), pytest.raises(GiveUp, match="used twice"):
        job.enqueue()


def test_a_step_needs_only_the_return_hint_of_its_function() -> None:
    def find_expiry(card: "Card") -> "date":  # noqa: F821
        return DAY

    assert steps.run("expiry", find_expiry, None) == DAY


def test_a_step_does_not_evaluate_the_deferred_hints_of_parameters() -> None:
    def find_expiry(card: Card) -> date:  # noqa: F821
        return DAY

    assert steps.run("expiry", find_expiry, None) == DAY


def test_an_answer_that_matches_no_open_wait_is_logged(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    handle = jobs.typed.options(delay="1h").enqueue()
    handle.answer("dya", DAY)
    handle.cancel()
    assert 'has not asked for "dya"' in caplog.text


def test_a_failed_step_is_grouped_by_the_class_of_its_error() -> None:
    for fail in (
        lambda: steps.run("a", jobs.divide, 0),
        lambda: steps.gather("a", [jobs.divide.prepare(0)]),
    ):
        with pytest.raises(StepFailed) as raised:
            fail()
        assert type_of_error(raised.value) == "ZeroDivisionError"


def test_an_answer_goes_through_the_outbox_once_and_before_its_call(
    client: Client,
) -> None:
    app = App(jobs.app.name)
    engine = sqlalchemy.create_engine("sqlite://")
    metadata = sqlalchemy.MetaData()
    outbox = Outbox(app, engine, metadata)
    metadata.create_all(engine)

    with testing.worker("step_jobs:app"):
        eventually("the job exists", lambda: client.get_task(jobs.typed.task_name))
        with engine.begin() as connection:
            outbox.answer(connection, jobs.typed, "day", DAY, key="outbox")
            row = connection.execute(outbox.table.select()).one()._asdict()
        outbox.flush()

        # A relay that dies before it deletes a row sends that row again.
        with engine.begin() as connection:
            connection.execute(outbox.table.insert(), [row])
        outbox.flush()

        handle = jobs.typed.options(key="outbox").enqueue()
        assert handle.result(SOON)[1] == DAY

    stored = client.request("GET", f"/v1/runs/{handle.id}/steps")["steps"]
    assert [step["state"] for step in stored if step["name"] == "day"] == ["finished"]
    engine.dispose()
