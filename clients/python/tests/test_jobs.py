"""Arguments, options and test tools, without a cluster."""

import asyncio
import pickle
import socket
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from http import HTTPStatus
from typing import Annotated, Any
from uuid import UUID

import pytest
from fake_node import token
from pydantic import BaseModel, Field, SecretStr, create_model

from sched_client import (
    App,
    Client,
    Job,
    JobCancelled,
    JobFailed,
    Retry,
    Snooze,
    WrongArguments,
    current,
    errors,
    testing,
)
from sched_client._internal.access import internals_of

NOON = datetime(2027, 3, 1, 12, 0, 0, 123456, UTC)
app = App("shop")


@app.job()
def every_kind(
    first: "Line",
    /,
    second: int = 2,
    *rest: UUID,
    self: bool = False,
    **dates: datetime,
) -> str:
    return repr(
        (
            first,
            second,
            rest,
            self,
            {name: date.timestamp() for name, date in dates.items()},
        )
    )


@app.job()
async def count_down(number: int) -> str:
    if number:
        await count_down.aenqueue(number - 1)
    return current().run


@app.job()
def divide(a, b):
    return a / b


@dataclass
class Line:
    price: Decimal


@dataclass
class Refund:
    price: Decimal


class Order(BaseModel):
    placed_at: datetime = Field(alias="placedAt")
    lines: list[Line]


def identity(hint: Any) -> Job[..., Any, Any]:
    def function(value):
        return value

    function.__annotations__ = {"value": hint, "return": hint}
    return App("shop").job()(function)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (list[Order], [Order(placedAt=NOON, lines=[Line(Decimal("0.10"))])]),
        (dict[int, set[UUID]], {1: {UUID(int=7)}}),
        (
            tuple[bytes, timedelta, HTTPStatus],
            (b"\xff\x00", timedelta(days=-400, microseconds=1), HTTPStatus.OK),
        ),
        (Line | None, None),
        (int, 3**200),
    ],
)
def test_arguments_and_results_keep_their_types(hint: Any, value: Any) -> None:
    job = identity(hint)
    with testing.capture(job.app, inline=True):
        assert job.enqueue(value).result() == value


@pytest.mark.parametrize(
    ("hint", "value", "message"),
    [
        (int, "1", "value: Input should be a valid integer"),
        (Annotated[int, Field(gt=0)], 0, "value: Input should be greater than 0"),
        (list[Line], [Line("free")], "value.0.price: "),
        pytest.param(
            str, "x" * 2**20, "args: has 1048588 bytes, at most 1 MiB", id="large"
        ),
        (float, float("inf"), "value: inf is not a JSON number"),
        (
            list[SecretStr],
            [SecretStr("x")],
            "value: Pydantic writes a secret as asterisks",
        ),
        (Line | Refund, Refund(Decimal(1)), "value: a Refund would arrive as a Line"),
        (Any, object(), "value: "),
    ],
)
def test_a_wrong_argument_fails_with_its_name(
    hint: Any, value: Any, message: str
) -> None:
    with pytest.raises(WrongArguments, match=f"^function: {message}"):
        identity(hint).enqueue(value)


def test_a_call_must_fit_the_signature() -> None:
    for arguments, name in (
        ({"a": 1}, "'b'"),
        ({"a": 1, "b": 2, "c": 3}, "'c'"),
        ({"a": 1, "b": NOON}, "b: "),
    ):
        with pytest.raises(WrongArguments, match=name):
            divide.enqueue(**arguments)


def test_hints_hold_for_every_kind_of_parameter() -> None:
    line = Line(Decimal(1))
    with testing.capture(app, inline=True):
        for args, kwargs in (
            ([line], {}),
            ([line, 3, UUID(int=1)], {"self": True, "due": NOON, "dates": NOON}),
        ):
            assert every_kind.enqueue(*args, **kwargs).result() == every_kind(
                *args, **kwargs
            )
    assert every_kind.prepare(line).document == {
        "job": "shop.every_kind",
        "args": {"first": {"price": "1"}},
    }


def test_mistakes_in_options_are_refused() -> None:
    for mistake, message in (
        (lambda: App("a.b"), "not the name of an application"),
        (
            lambda: app.job(retries=3)(print),
            "unknown option 'retries'; expected name, queue, tries",
        ),
        (lambda: app.job(name="divide")(print), "already has a job"),
        (lambda: app.job(tz="UTC")(print), "either cron"),
        (lambda: app.job()(lambda: (yield)), "generator"),
        (lambda: divide.options(countdown=1), "unknown option"),
        (lambda: divide.options(delay=1).options(at=NOON), "either delay or at"),
        (lambda: divide.options(at=datetime(2027, 1, 1)), "time zone"),
        (lambda: divide.options(if_exists="keep"), "needs a key"),
        (lambda: divide.options(key=1, max_wait=1), "max_wait needs"),
        (lambda: divide.options(expires=datetime(2027, 1, 1)), "time zone"),
        (lambda: divide.options(key=None), "key: None"),
        (lambda: app.job(time_limit=None)(print), "None is not a duration"),
        (lambda: app.job(print), "with parentheses"),
    ):
        with pytest.raises((TypeError, ValueError), match=message):
            mistake()


def test_the_version_follows_the_fields_of_a_model_but_not_their_defaults() -> None:
    fields = [(int, 1), (int, 2), (int, ...), (str, "1")]
    first, same, *others = (
        internals_of(identity(create_model("Model", field=field))).describe()
        for field in fields
    )
    assert first == same and first not in others


def test_a_delay_or_time_of_none_means_now() -> None:
    assert divide.options(delay=5).options(delay=None, at=None).prepare(
        1, 2
    ) == divide.prepare(1, 2)


def test_captured_calls_can_run_as_a_later_try() -> None:
    job = App("tries").job()(lambda: current().try_number)
    with testing.capture(job.app) as queue:
        handle = job.enqueue()
        queue.run(try_number=2)
        assert handle.result() == 2


def test_an_id_is_the_same_key_as_its_text() -> None:
    for key in (42, UUID(int=7)):
        assert divide.options(key=key).prepare(1, 2) == divide.options(
            key=str(key)
        ).prepare(1, 2)


def test_captured_calls_wait_until_they_are_run() -> None:
    with testing.capture(app) as queue:
        first = count_down.enqueue(1)
        cancelled = divide.options(delay=5).enqueue(1, 0)
        assert (
            queue.calls[1]
            == divide.options(delay=5).prepare(b=0, a=1)
            != divide.prepare(1, 0)
        )
        with pytest.raises(TimeoutError):
            asyncio.run(first.aresult(0.01))

        cancelled.cancel()
        queue.run()
        assert first.result() == "1:1" and queue.calls[2].arguments == {"number": 0}

        failing = divide.enqueue(1, 0)
        for call, error in (
            (cancelled.result, JobCancelled),
            (queue.run, ZeroDivisionError),
            (failing.result, JobFailed),
        ):
            with pytest.raises(error):
                call()


def test_the_event_loop_and_its_threads_work_while_the_cluster_is_silent() -> None:
    async def enqueue(job: Job[[], None, None]) -> None:
        calls = [asyncio.create_task(job.aenqueue()) for _ in range(32)]
        await asyncio.sleep(0)
        await asyncio.to_thread(print)
        assert not any(call.done() for call in calls)
        assert {
            type(error)
            for error in await asyncio.gather(*calls, return_exceptions=True)
        } == {errors.Unreachable}

    with socket.create_server(("127.0.0.1", 0)) as silent:
        client = Client(
            f"127.0.0.1:{silent.getsockname()[1]}", token=token(7), deadline=3
        )
        asyncio.run(enqueue(App("shop", client).job()(lambda: None)))


def test_a_hint_that_only_the_type_checker_knows_is_named_with_its_job() -> None:
    @App("shop").job()
    def charge(card: "Card") -> None: ...  # noqa: F821

    with pytest.raises(TypeError, match="charge: the type hint Card .* TYPE_CHECKING"):
        charge.prepare(1)


def test_a_frozen_exception_passes_through_hooks() -> None:
    frozen = dataclass(frozen=True)(type("Frozen", (Exception,), {}))
    app = App("shop")
    app.around_attempt(lambda _: (yield))

    @app.job()
    def fail() -> None:
        raise frozen

    with testing.capture(app, inline=True), pytest.raises(frozen):
        fail.enqueue()


@pytest.mark.parametrize("name", ["delay", "apply_async"])
def test_the_methods_of_celery_point_to_enqueue(name: str) -> None:
    with pytest.raises(AttributeError, match=r"divide\.enqueue\("):
        getattr(divide, name)(1, 2)


@pytest.mark.parametrize("kind", [Snooze, Retry])
def test_a_delay_can_be_raised_in_a_pool_of_processes(kind: type[Snooze]) -> None:
    copy = pickle.loads(pickle.dumps(kind("90s", "busy")))
    assert (type(copy), copy.delay, str(copy)) == (kind, "90000ms", "busy")
