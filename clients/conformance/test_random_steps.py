"""Random jobs must have the same effects and results with faults as without.

Each program runs twice. One call runs straight through. In the other, steps fail in
their first try, workers are killed, and workers of old and new code take turns.
``SEED`` repeats the programs of a failure.
"""

import itertools
import os
import random
from collections import Counter
from typing import Any

from clusters import eventually
from drivers import Application
from test_steps import SETTINGS, Call

PROGRAMS = 200 if os.environ.get("PROVE") else 25
DEPTH_MAX = 3
KILLS = 3
#: How many answers each wait with the name ``message`` may find.
MESSAGES = 12


class Generator:
    """Writes one program. Its twin with faults differs only in failed tries."""

    def __init__(self, seed: int, has_faults: bool) -> None:
        self._random = random.Random(seed)
        self._has_faults = has_faults
        self._numbers = itertools.count()
        self.messages = 0

    def program(self) -> list[Any]:
        return self._sequence(0, may_wait=True)

    def _sequence(self, depth: int, may_wait: bool) -> list[Any]:
        length = self._random.randint(1, 4)
        return [self._operation(depth, may_wait) for _ in range(length)]

    def _name(self, kind: str) -> str:
        return f"{kind}{next(self._numbers)}"

    def _step(self) -> Any:
        value = self._random.choice([True, False, None, 0, "text", {"a": [1.5]}])
        failures = self._random.choice([0, 0, 1])
        return {
            "run": self._name("step"),
            "value": value,
            "fail": failures if self._has_faults else 0,
        }

    def _operation(self, depth: int, may_wait: bool) -> Any:
        """Returns an operation. Only the main line of a job may take messages."""
        kinds = ["step", "step", "sleep", "timeout", "message", "caught"]
        if depth < DEPTH_MAX:
            kinds += ["if", "finally", "gather", "all", "caught in finally"]

        def block() -> Any:
            return {"each": self._sequence(depth + 1, may_wait)}

        def branches() -> list[Any]:
            count = self._random.randint(0, 3)
            return [self._sequence(depth + 2, False) for _ in range(count)]

        match self._random.choice(kinds):
            case "sleep":
                return {"sleep": self._name("sleep"), "for": "50ms"}
            case "timeout":
                return {"wait": self._name("wait"), "timeout": "50ms", "default": 7}
            case "message" if may_wait and self.messages < MESSAGES:
                self.messages += 1
                return {"wait": "message", "timeout": "1h"}
            case "caught":
                return {"try": self._failure()}
            case "caught in finally":
                return {"try": {"do": self._failure(), "finally": block()}}
            case "finally":
                return {"do": block(), "finally": block()}
            case "if":
                condition = self._step() | {"value": self._random.random() < 0.5}
                return {"if": condition, "then": block(), "else": block()}
            case "gather":
                return {"gather": self._name("gather"), "programs": branches()}
            case "all":
                return {"all": [{"each": branch} for branch in branches()]}
        return self._step()

    def _failure(self) -> Any:
        return {"run": self._name("bad"), "fail": 999, "give_up": True}


def start(app: Application, seed: int, has_faults: bool) -> Call:
    generator = Generator(seed, has_faults)
    tag = f"{'faulty' if has_faults else 'straight'}{seed}"
    call = Call(app, tag, *generator.program(), tries=20)

    for number in range(generator.messages):
        call.answer(number, "message")
    return call


def effects_of(app: Application, call: Call) -> Counter[str]:
    """Counts the starts of each step of a call and of its subtasks."""
    effects = Counter[str]()
    for event in app.events():
        name, tag = event.split(" ", 1)
        root, _, subtask = tag.partition(".")
        if root == call.tag and name != "attempt":
            effects[f"{subtask} {name}"] += 1
    return effects


def test_random_jobs_have_the_same_effects_and_results_with_faults(
    app: Application,
) -> None:
    first_seed = int(os.environ.get("SEED") or random.randrange(2**31))
    seeds = range(first_seed, first_seed + PROGRAMS)
    print(f"SEED={first_seed}")

    app.settings |= SETTINGS
    app.update("steps", tries=20)

    # No worker runs yet, so no call ends before it has all its answers.
    straight = [start(app, seed, has_faults=False) for seed in seeds]
    worker = app.start_worker()
    results = [call.result() for call in straight]
    total = len(app.events())
    worker.stop()

    faulty = [start(app, seed, has_faults=True) for seed in seeds]
    worker = app.start_worker()
    for kill in range(1, KILLS + 1):
        goal = total + total * kill // (KILLS + 1)
        eventually("progress", lambda goal=goal: len(app.events()) >= goal)

        successor = app.start_worker(is_newer=kill % 2 == 1)
        worker.kill()
        worker = successor

    for twin, result, call in zip(straight, results, faulty, strict=True):
        assert call.result() == result, call.tag

        expected = effects_of(app, twin)
        effects = effects_of(app, call)
        assert set(expected.values()) <= {1}, twin.tag
        assert effects.keys() == expected.keys(), call.tag
        # A step runs again for its failed try, and for each kill that interrupts it.
        assert max(effects.values(), default=0) <= 2 + KILLS, call.tag
