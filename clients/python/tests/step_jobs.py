"""Jobs for the tests of steps."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import date
from pathlib import Path

from sched_client import App, Retry, Snooze, StepFailed, current, steps

app = App("stepper")


@dataclass
class Receipt:
    day: date
    buyers: set[str]


@dataclass(frozen=True)
class Declined(Exception):
    code: int


def charge() -> Receipt:
    return Receipt(date(2026, 3, 1), {"ann", "bob", "eve"})


def decline() -> None:
    raise Declined(402)


@app.job()
def divide(number: int) -> float:
    return 1 / number


@app.job(tries=2, retry_delay="1h", retry_on=ConnectionError)
def typed() -> tuple[str, date]:
    """Checks its values in each attempt."""
    receipt = steps.run("charge", charge)
    assert receipt == charge()
    assert steps.run("no hint", lambda: (receipt.day,)) == (receipt.day,)
    for buyer in receipt.buyers:
        assert steps.run(f"greet/{buyer}", buyer.upper) == buyer.upper()

    with suppress(StepFailed):
        steps.run("decline", decline)
    assert steps.gather("halves", [divide.prepare(2)]) == [0.5]

    return steps.run("key", lambda: steps.key), steps.wait("day", date, timeout="1h")


@app.job()
def fan_out(count: int) -> list[float]:
    return steps.gather("all", [divide.prepare(number + 1) for number in range(count)])


@app.job()
def swallow() -> int:
    for name in "ab":
        with suppress(BaseException):
            steps.sleep(name, "1s")
    return current().attempt_number


@app.job(tries=2, retry_delay="1h")
def postpone() -> int:
    def work() -> int:
        number = current().attempt_number
        if number < 3:
            raise Snooze(0) if number == 1 else Retry(0)
        return number

    return steps.run("work", work)


@app.job()
def in_thread() -> None:
    with ThreadPoolExecutor() as threads:
        threads.submit(steps.sleep, "pause", "1h")


@app.job()
def hold(folder: Path) -> None:
    def first() -> None:
        (folder / "first").touch(exist_ok=False)
        while not (folder / "go").exists():
            time.sleep(0.02)

    steps.run("first", first)
    steps.run("second", (folder / "second").touch)


@app.job()
async def branches(in_group: bool) -> list[str]:
    """One branch waits for an answer, which the other gives after a sleep and a caught
    failure.
    """

    async def fail() -> None:
        decline()

    async def answer() -> str:
        await steps.asleep("pause", "50ms")
        with suppress(StepFailed):
            await steps.arun("fail", fail)
        value = await steps.arun("slow", asyncio.sleep, 0.1, "slow")
        await steps.arun(
            "answer", branches.handle(current().run).aanswer, "reply", "yes"
        )
        return value

    both = steps.await_answer("reply", str, timeout="1h"), answer()
    if not in_group:
        return await asyncio.gather(*both)
    async with asyncio.TaskGroup() as group:
        tasks = list(map(group.create_task, both))
    return [task.result() for task in tasks]
