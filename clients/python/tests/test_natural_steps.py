"""Ordinary code around steps does what it looks like, or fails with a clear error.

These jobs run without a cluster, which starts them from the top as a cluster does.
"""

import asyncio
import enum
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest
import sqlalchemy
from pydantic import BaseModel
from sqlalchemy.orm import Session, registry

from sched_client import App, GiveUp, Snooze, StepFailed, WrongArguments, steps, testing


def run_job(function: Callable[[], Any], **options: Any) -> Any:
    app = App("shop")
    job = app.job(name="job", **options)(function)
    with testing.capture(app, inline=True):
        return job.enqueue().result()


class Colour(enum.Enum):
    RED = 1


class Point(NamedTuple):
    x: Decimal


class User(BaseModel):
    extra: Any
    _is_refunded: bool = False


@dataclass(frozen=True)
class Order:
    buyer: User


@pytest.mark.parametrize(
    "value",
    [
        datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Zurich")),
        uuid.UUID(int=7),
        b"\xff",
        {1: (Decimal("0.10"), {timedelta(1)})},
        {"$type": "uuid", "value": float("inf")},
        {"$unstored": "text"},
        [Colour.RED, Point(Decimal(1))],
        Order(User(extra=datetime(2027, 1, 1))),
    ],
    ids=repr,
)
def test_a_value_comes_back_as_itself_whatever_its_hint(value: object) -> None:
    def loosely() -> dict[str, Any] | list[Any] | Order:
        return value  # type: ignore[return-value]

    def job() -> None:
        values = [steps.run("plain", lambda: value), steps.run("hinted", loosely)]
        steps.sleep("pause", "1d")
        assert repr(values) == repr([value, value])

    run_job(job)


def test_a_model_keeps_its_private_attributes() -> None:
    def load() -> User:
        user = User(extra=1)
        user._is_refunded = True  # noqa: SLF001 - the subject of this test
        return user

    assert steps.run("user", load) == load()


def test_a_wait_that_a_task_group_cancels_fails_the_run_before_a_refund() -> None:
    async def invoice() -> None:
        raise GiveUp("no address")

    async def job() -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(steps.await_answer("approval", bool, timeout="1h"))
                await asyncio.sleep(0)
                group.create_task(steps.arun("invoice", invoice))
        except* StepFailed:
            await steps.arun("refund", pytest.fail, "a yes would still ship")

    with pytest.raises(GiveUp, match="'approval' was cancelled"):
        run_job(job)


def test_code_of_any_version_does_not_pass_over_a_no() -> None:
    versions = iter(["new", "old"])

    def job() -> None:
        if next(versions) == "new":
            steps.wait("fraud", bool, timeout="1h")
        steps.run("ship", pytest.fail, "it was refused")

    with testing.answers({"fraud": False}), pytest.raises(GiveUp, match="with no"):
        run_job(job)


def test_work_whose_value_has_no_form_runs_once_and_only_its_use_fails() -> None:
    calls = []

    def job() -> None:
        response = steps.run("charge", lambda: calls.append(1) or object())
        steps.sleep("pause", "1d")
        with pytest.raises(GiveUp, match="'charge' is done"):
            bool(response)
        with pytest.raises(GiveUp, match="'charge' is done"):
            isinstance(response, Order)

    run_job(job)
    assert calls == [1]


def test_a_step_can_return_a_handle_and_a_sleep_can_end_at_a_time() -> None:
    app = App("shop")
    other = app.job(name="other")(lambda: 5)

    @app.job()
    def job() -> str:
        handle = steps.run("start", other.enqueue)
        steps.sleep("due", datetime.now(UTC) + timedelta(days=1))
        return handle.id

    with testing.capture(app) as queue:
        handle = job.enqueue()
        queue.run()
    assert (handle.result(), len(queue.calls)) == ("1:2", 2)


def test_code_outside_of_steps_runs_again_after_each_suspension() -> None:
    mails = []

    def job() -> None:
        mails.append("hello")
        steps.sleep("first", "1d")
        steps.sleep("second", "1d")

    run_job(job)
    assert len(mails) == 3


def test_a_run_meets_the_limit_of_the_cluster() -> None:
    def job() -> None:
        for number in range(40):
            steps.run(f"page/{number}", lambda: "x" * 1_000_000)

    with pytest.raises(GiveUp, match="'page/33'.*at most"):
        run_job(job)


@pytest.mark.parametrize("name", ["mail/ann ", "x" * 257, "a\nb", ""])
def test_a_wrong_name_is_refused_before_the_work(name: str) -> None:
    with pytest.raises(GiveUp, match="a name is a text"):
        run_job(lambda: steps.run(name, pytest.fail, "the work has run"))


def test_a_subtask_with_a_key_is_refused() -> None:
    part = App("other").job(name="part")(lambda: None)
    with pytest.raises(GiveUp, match="no key"):
        run_job(lambda: steps.gather("all", [part.options(key=1).prepare()]))


def test_an_async_function_in_a_plain_step_is_refused() -> None:
    with pytest.raises(GiveUp, match="arun"):
        run_job(lambda: steps.run("charge", asyncio.sleep, 0))


def test_a_forgotten_await_fails_the_run() -> None:
    async def job() -> None:
        forgotten.append(steps.arun("invoice", asyncio.sleep, 0))

    forgotten: list[Any] = []
    with pytest.raises(GiveUp, match="'invoice' was never awaited"):
        run_job(job)
    forgotten[0].close()


def test_a_loop_cannot_ask_for_a_decision_under_one_name() -> None:
    def job() -> None:
        for _ in range(2):
            steps.wait("ok", timeout="1h", default=False)

    with pytest.raises(GiveUp, match="used twice"):
        run_job(job)


def test_a_step_that_a_timeout_cancels_fails_the_run_before_the_fallback() -> None:
    async def job() -> None:
        try:
            async with asyncio.timeout(0.01):
                await steps.arun("primary", asyncio.sleep, 60)
        except TimeoutError:
            await steps.arun("fallback", pytest.fail, "both providers have acted")

    with pytest.raises(GiveUp, match="'primary' was cancelled.*time_limit"):
        run_job(job)


def test_a_step_at_its_time_limit_stays_failed() -> None:
    calls = []

    def primary() -> None:
        calls.append(1)
        with suppress(Exception):
            time.sleep(60)

    def job() -> str:
        try:
            with steps.time_limit("10ms"):
                steps.run("primary", primary)
        except StepFailed as error:
            steps.sleep("pause", "1d")
            return error.error_type
        return "primary"

    assert (run_job(job, tries=2), calls) == ("TimeoutError", [1, 1])


def test_a_race_has_the_same_winner_in_each_attempt() -> None:
    winners = []

    async def job() -> None:
        fast_has_won = asyncio.Event()

        async def slow() -> str:
            await fast_has_won.wait()
            return "slow"

        tasks = [
            asyncio.create_task(steps.arun("slow", slow)),
            asyncio.create_task(steps.arun("fast", asyncio.sleep, 0, "fast")),
        ]
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        winners.append([task.result() for task in done])

        fast_has_won.set()
        await asyncio.wait(tasks)
        await steps.asleep("pause", "1d")

    run_job(job)
    assert winners == [["fast"], ["fast"]]


def test_a_snooze_that_a_framework_catches_still_counts() -> None:
    def job() -> str:
        with suppress(Exception):
            raise Snooze("1m")
        return "done"

    with pytest.raises(Snooze):
        run_job(job)


def test_an_error_that_a_step_has_compensated_is_not_retried() -> None:
    def job() -> None:
        try:
            raise ConnectionError("the warehouse is away")
        except ConnectionError:
            steps.run("refund", str)
            raise

    with pytest.raises(GiveUp, match="not retried, because step 'refund'"):
        run_job(job, tries=3)


class TestInTransaction:
    insert = sqlalchemy.text("-- an order\nINSERT INTO orders VALUES (1)")

    @pytest.fixture
    def session(self) -> Any:
        engine = sqlalchemy.create_engine("sqlite://")
        with Session(engine) as session:
            session.execute(sqlalchemy.text("CREATE TABLE orders (id)"))
            session.commit()
            yield session
        engine.dispose()

    def test_a_step_inside_is_refused_before_its_work(self, session: Session) -> None:
        def job() -> None:
            with session.begin():
                steps.run("order", pytest.fail, "the work has run")

        with pytest.raises(GiveUp, match="inside a transaction of SQLAlchemy"):
            run_job(job)

    def test_a_step_that_does_not_commit_is_not_stored(self, session: Session) -> None:
        with pytest.raises(GiveUp, match="has left a transaction"):
            run_job(lambda: steps.run("order", session.execute, self.insert))

    def test_a_session_from_an_earlier_step_is_checked(self, session: Session) -> None:
        @dataclass(eq=False)
        class Row:
            id: int

        column = sqlalchemy.Column("id", sqlalchemy.Integer, primary_key=True)
        table = sqlalchemy.Table("orders", sqlalchemy.MetaData(), column)
        registry().map_imperatively(Row, table)
        session.add(Row(1))
        session.commit()

        def job() -> None:
            steps.run("total", lambda: session.get_one(Row, 1).id)
            steps.run("mark", lambda: setattr(session.get_one(Row, 1), "id", 2))

        with pytest.raises(GiveUp, match="'mark'.*has left a transaction"):
            run_job(job)

    def test_a_session_that_has_only_read_is_no_obstacle(
        self, session: Session
    ) -> None:
        def order() -> None:
            session.execute(self.insert)
            session.commit()

        def job() -> None:
            session.execute(sqlalchemy.text("SELECT * FROM orders"))
            steps.run("order", order)
            steps.run("count", session.scalar, sqlalchemy.text("SELECT 1"))

        run_job(job)


async def _wait_in_timeout() -> None:
    async with asyncio.timeout(60):
        await steps.await_answer("approval", bool, timeout="3d", default=True)


async def _sleep_in_wait_for() -> None:
    await asyncio.wait_for(steps.asleep("pause", "3d"), 60)


async def _sleeps_in_limited_gather() -> None:
    sleeps = asyncio.gather(steps.asleep("a", "3d"), steps.asleep("b", "3d"))
    await asyncio.wait_for(sleeps, 60)


async def _sleep_in_limited_group() -> None:
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        group.create_task(steps.asleep("pause", "3d"))


async def _sleep_in_limited_wait() -> None:
    await asyncio.wait([asyncio.create_task(steps.asleep("pause", "3d"))], timeout=60)


@pytest.mark.parametrize(
    "job",
    [
        _wait_in_timeout,
        _sleep_in_wait_for,
        _sleeps_in_limited_gather,
        _sleep_in_limited_group,
        _sleep_in_limited_wait,
    ],
)
def test_a_timeout_that_a_suspension_would_outlast_fails_the_run(job: Any) -> None:
    with pytest.raises(GiveUp, match="inside a timeout of asyncio"):
        run_job(job)


def test_a_timeout_in_another_branch_does_not_concern_a_sleep() -> None:
    async def fetch() -> int:
        async with asyncio.timeout(60):
            await asyncio.sleep(0)
        return 1

    async def job() -> Any:
        branches = steps.arun("fetch", fetch), steps.asleep("pause", "3d")
        return await asyncio.gather(*branches)

    assert run_job(job) == [1, None]


@pytest.mark.parametrize(
    "value", [datetime(2027, 1, 1), {"total": Decimal("0.10")}, {1: "a"}], ids=repr
)
def test_a_subtask_without_a_return_hint_returns_its_value(value: object) -> None:
    app = App("shop")
    subtask = app.job(name="subtask")(lambda: value)
    job = app.job(name="job")(lambda: steps.gather("all", [subtask.prepare()]))

    with testing.capture(app, inline=True):
        assert job.enqueue().result() == [value]


@pytest.mark.parametrize(
    "details", [{"due": datetime(2027, 1, 1)}, {"user": User(extra=b"a")}], ids=repr
)
def test_an_argument_that_would_arrive_changed_is_refused(details: Any) -> None:
    @App("shop").job()
    def bill(details: dict[str, Any]) -> None: ...

    with pytest.raises(WrongArguments, match="would arrive as"):
        bill.prepare(details)
    bill.prepare({"items": (1, [2.5, None, "a"])})


def test_a_schedule_whose_calls_would_merge_is_refused() -> None:
    job = App("shop").job(name="report")(lambda: None)
    with testing.capture(job.app), pytest.raises(ValueError, match="no key"):
        job.options(key="ann").prepare().schedule("ann", every="1d")


def test_the_version_follows_a_helper_with_steps(tmp_path: Path) -> None:
    (tmp_path / "jobs.py").write_text(
        "import settings\n"
        "from sched_client import App\n"
        "from sched_client._internal.access import internals_of\n"
        "job = App('shop').job(name='ship')(lambda: __import__('flows.checks'))\n"
        "print(internals_of(job).describe())\n"
    )
    (tmp_path / "flows").mkdir()

    def describe(step: str, host: str) -> bytes:
        helper = f"from sched_client import steps; steps.{step}()"
        (tmp_path / "flows/checks.py").write_text(helper)
        (tmp_path / "settings.py").write_text(f"HOST = {host!r}")

        command = [sys.executable, "-B", "jobs.py"]
        environment = {"PYTHONPATH": str(Path(steps.__file__).parents[1])}
        return subprocess.check_output(command, cwd=tmp_path, env=environment)

    assert describe("run", "a") == describe("run", "b") != describe("wait", "a")


def test_a_step_that_has_lost_against_a_timer_does_not_win_later() -> None:
    async def job() -> str:
        released = asyncio.Event()

        async def primary() -> None:
            await released.wait()
            await asyncio.sleep(0.05)

        async def fallback() -> None:
            released.set()

        first = asyncio.create_task(steps.arun("primary", primary))
        done, _ = await asyncio.wait([first], timeout=0.05)
        if not done:
            await steps.arun("fallback", fallback)

        await steps.asleep("pause", "1d")
        return "primary" if done else "fallback"

    with pytest.raises(GiveUp, match="'fallback' began while"):
        run_job(job)


def test_a_question_without_a_type_takes_only_yes_or_no() -> None:
    def job() -> bool:
        return bool(steps.wait("approval", timeout="1h", prompt="Ship it?"))

    with testing.answers({"approval": "reject"}), pytest.raises(GiveUp):
        run_job(job)


def test_a_step_is_refused_inside_a_transaction_that_an_engine_has_begun() -> None:
    def job() -> None:
        with sqlalchemy.create_engine("sqlite://").begin():
            steps.run("order", pytest.fail, "a rollback would undo it")

    with pytest.raises(GiveUp, match="inside a transaction of SQLAlchemy"):
        run_job(job)
