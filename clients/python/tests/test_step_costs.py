"""What a step costs, in counts that do not depend on the machine."""

import asyncio
import json
import os
import re
from typing import Any

import pytest

from sched_client import Client
from sched_client._internal.step_batches import StepBatches
from sched_client._internal.worker import next_prefetch


def test_attempts_in_step_share_each_request() -> None:
    sizes = []

    def post(body: bytes) -> asyncio.Future[Any]:
        sizes.append(len(json.loads(body)))
        response = asyncio.Future[Any]()
        response.set_result({"stored": [True] * sizes[-1]})
        return response

    async def take_steps(batches: StepBatches, attempt: str) -> None:
        for _ in range(10):
            is_stored = asyncio.Future[bool]()
            batches.add(attempt, "{}", is_stored.set_result)
            assert await is_stored
        batches.forget(attempt)

    async def run_attempts() -> None:
        batches = StepBatches(post)
        await asyncio.gather(*(take_steps(batches, str(n)) for n in range(16)))

    asyncio.run(run_attempts())

    # The first step does not wait for company.
    assert sizes == [1, *[16] * 9, 15]


@pytest.mark.parametrize(
    ("prefetch", "quick_count", "slots", "expected"),
    [
        (0, 70, 4, 64),
        (64, 40, 4, 64),
        (64, 20, 4, 16),
        (0, 2500, 10_000, 0),
        (64, 90, 100, 64),
        (64, 45, 100, 0),
    ],
)
def test_only_a_worker_whose_slots_turn_over_quickly_prefetches(
    prefetch: int, quick_count: int, slots: int, expected: int
) -> None:
    assert next_prefetch(prefetch, quick_count, slots) == expected


def read_metric(client: Client, name: str) -> int:
    (value,) = re.findall(
        rf"^sched_{name} (\d+)", client.request("GET", "/metrics"), re.M
    )
    return int(value)


def start_attempts(client: Client, count: int) -> list[str]:
    """Plays a worker that has started some runs, and returns their attempts."""
    queue = f"costs{os.urandom(4).hex()}"
    task = {"action": {"queue": queue}, "policy": {"lease": "10m"}}
    client.request("POST", "/v1/batch", [task] * count)

    worker = {"worker": queue, "instance": os.urandom(16).hex(), "queues": [queue]}
    attempts: dict[str, None] = {}
    for seq in range(1, 100):
        running = [{"attempt": attempt} for attempt in attempts]
        poll = worker | {"slots": count, "seq": seq, "running": running}
        started = client.request("POST", "/v1/poll", poll)["start"]

        attempts |= dict.fromkeys(start["attempt"] for start in started)
        if len(attempts) == count:
            break
    return list(attempts)


def test_a_batch_is_one_entry_and_says_which_steps_it_has_stored(
    client: Client,
) -> None:
    attempts = start_attempts(client, 50)

    def store(name: str, value: int) -> list[bool]:
        steps = [{"attempt": id, "name": name, "value": value} for id in attempts]
        stored: list[bool] = client.request("POST", "/v1/steps", steps)["stored"]
        return stored

    # The node's own duties propose an entry now and then.
    entry_counts = []
    for number in range(5):
        before = read_metric(client, "proposed_entries_total")
        assert all(store(f"step-{number}", 1))
        entry_counts.append(read_metric(client, "proposed_entries_total") - before)
    assert min(entry_counts) == 1

    assert all(store("step-0", 1)) and not any(store("step-0", 2))

    run, _, _ = attempts[0].partition("@")
    client.request("POST", f"/v1/runs/{run}/cancel")
    assert store("last", 1) == [False, *[True] * 49]
