"""Runs jobs without a cluster, with their steps in memory.

:func:`execute` does with a call what the cluster does: it starts the job from the top
after each suspension and each failed try of a step, and applies the same limits. Time
is skipped. A direct call of a job cannot start again, so its steps close at once.
"""

import asyncio
import contextvars
import time
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime
from types import CoroutineType
from typing import Any

from ..job import Call
from . import transactions
from .access import internals_of
from .attempt import CURRENT, KEY, AttemptState, local_attempt
from .encoding import to_json, to_seconds
from .failures import describe_error, type_of_error
from .hooks import around, log
from .protocol import ListedStep, StepKind, StepRequest, StoredStep, Subtask
from .replay import Replay, Suspension

#: The limits of a run in a cluster whose quota is not small.
STEPS_MAX = 10_000
STEPS_BYTES_MAX = 32 * 1024 * 1024
STEP_OVERHEAD_BYTES = 256
OPEN_STEPS_MAX = 100

#: Answers for all calls that run without a cluster, by name.
ANSWERS: dict[str, Any] = {}


@dataclass
class _OpenStep:
    request: StepRequest
    calls: Sequence[Call[Any]]
    until: float


@dataclass
class LocalRun:
    """The stored steps and the mailbox of one run."""

    id: str
    mailbox: list[tuple[str, Any]]
    tries: int = 1

    steps: dict[str, ListedStep] = field(default_factory=dict)
    _open: dict[str, _OpenStep] = field(default_factory=dict)
    _bytes: int = 0
    #: Skipped time in seconds. It also grows a little with each step that closes.
    _clock: float = 1.0

    def _format_time(self, seconds_ago: float = 0) -> str:
        """Returns the run's time, which is the real time and all that was skipped."""
        seconds = time.monotonic() + self._clock - seconds_ago
        return datetime.fromtimestamp(seconds, UTC).isoformat()

    def write(
        self, request: StepRequest, calls: Sequence[Call[Any]], try_number: int
    ) -> ListedStep:
        """Stores or opens a step. Raises ``ValueError`` if that exceeds a limit."""
        name = request["name"]
        if name in self._open:
            return self.steps[name]
        if "unfit_reason" in request:
            log.warning("step %r drops an answer: %s", name, request["unfit_reason"])

        step: ListedStep = {
            "name": name,
            "kind": _kind_of(request),
            "state": "open",
            "value_json": None,
            "error": request.get("error"),
            "error_type": request.get("error_type", ""),
            "subtasks": [],
            "started_at": self._format_time(request.get("ran_ms", 0) / 1000),
        }
        self.steps[name] = step

        if "value" in request:
            self._close(step, "finished", request["value"])
        elif "error" not in request:
            duration = request.get("sleep") or request.get("timeout") or 0
            until = self._clock + to_seconds(duration)
            self._open[name] = _OpenStep(request, calls, until)
        elif request.get("retry", try_number < self.tries):
            step["state"] = "retrying"
        else:
            self._close(step, "failed")

        self._bytes += (STEP_OVERHEAD_BYTES + len(name)) * (1 + len(calls))
        self._check_limits()
        return step

    def _check_limits(self) -> None:
        for size, limit, unit in [
            (len(self.steps), STEPS_MAX, "steps"),
            (self._bytes, STEPS_BYTES_MAX, "bytes in its steps"),
            (len(self._open), OPEN_STEPS_MAX, "open steps"),
        ]:
            if size > limit:
                raise ValueError(
                    f"a run has at most {limit} {unit}; "
                    "move a part of the work into subtasks"
                )

    def _close(self, step: ListedStep, state: Any, value: object = None) -> None:
        value_json = to_json(value)
        self._bytes += len(value_json)
        self._clock += 0.001
        self._open.pop(step["name"], None)

        step["state"] = state
        step["value_json"] = value_json.decode()
        step["ended_at"] = self._format_time()

    def wake(self) -> None:
        """Closes the gathers, or else the wait with an answer, or else skips time."""
        gathers = [name for name, step in self._open.items() if "calls" in step.request]
        for name in gathers:
            self._run_subtasks(name)
        if gathers or self._deliver_answer() or not self._open:
            return

        name, first = min(self._open.items(), key=lambda item: item[1].until)
        self._clock = max(self._clock, first.until)
        state = "finished" if "sleep" in first.request else "timed_out"
        self._close(self.steps[name], state)

    def _deliver_answer(self) -> bool:
        for position, (answer_name, value) in enumerate(self.mailbox):
            for name, wait in self._open.items():
                if answer_name in wait.request.get("answers", ()):
                    del self.mailbox[position]
                    self.steps[name]["answer_name"] = answer_name
                    self.steps[name]["answer_number"] = round(1000 * self._clock)
                    self._close(self.steps[name], "finished", value)
                    return True
        return False

    def _run_subtasks(self, name: str) -> None:
        gather = self._open[name]
        step = self.steps[name]

        for index, call in enumerate(gather.calls):
            headers = gather.request["calls"][index].get("headers", {})
            subtask = _run_subtask(call, f"{self.id}/{name}/{index}", headers)

            self._bytes += len((subtask["result"] or "").encode())
            if self._bytes > STEPS_BYTES_MAX:
                error = f"all steps have at most {STEPS_BYTES_MAX} bytes"
                subtask = {"state": "failed", "result": None, "error": error}
            step["subtasks"].append(subtask)

        has_failed = any(subtask["error"] for subtask in step["subtasks"])
        self._close(step, "failed" if has_failed else "finished")


def _kind_of(request: StepRequest) -> StepKind:
    if "calls" in request:
        return "gather"
    if "timeout" in request:
        return "wait"
    return "sleep" if "sleep" in request else "run"


class LocalReplay(Replay):
    """The steps of an attempt without a cluster."""

    def __init__(self, attempt: AttemptState, run: LocalRun | None = None) -> None:
        super().__init__(attempt)
        self._is_direct = run is None
        self._run = run or LocalRun(self.context.run, list(ANSWERS.items()))

        self.has_retrying_step = False
        """Whether a step has failed, and has a try left."""

    def _list_steps(self) -> Sequence[ListedStep]:
        return [step.copy() for step in self._run.steps.values()]

    def submit(
        self, request: StepRequest, calls: Sequence[Call[Any]] = ()
    ) -> StoredStep:
        step = self._run.write(request, calls, self.context.try_number)
        if self._is_direct:
            self._run.wake()

        self.has_retrying_step |= step["state"] == "retrying"
        return step


def _run_subtask(call: Call[Any], run: str, headers: Mapping[str, str]) -> Subtask:
    """Runs one call of a gather in this process."""
    try:
        result = to_json(execute(call, run, headers)).decode()
    except Exception as error:
        return {
            "state": "failed",
            "result": None,
            "error": describe_error(error),
            "error_type": type_of_error(error),
        }
    return {"state": "finished", "result": result, "error": None}


def execute(
    call: Call[Any],
    run_id: str,
    headers: Mapping[str, str],
    answers: Iterable[tuple[str, Any]] = (),
    try_number: int = 1,
) -> Any:
    """Runs a call here, and returns its encoded result or raises its error."""
    tries = call.document.get("tries") or internals_of(call.job).tries
    mailbox = list(answers)
    answered = {name for name, _ in mailbox}
    mailbox += [answer for answer in ANSWERS.items() if answer[0] not in answered]
    run = LocalRun(run_id, mailbox, tries)

    attempt_number = try_number
    while True:
        attempt = local_attempt(run_id, try_number, attempt_number, headers=headers)
        replay = LocalReplay(attempt, run)

        try:
            return contextvars.copy_context().run(_run_attempt, call, replay)
        except Suspension:
            try_number = 1
        except Exception as error:
            if not (replay.has_retrying_step and attempt.may_retry(error)):
                raise
            try_number = attempt.context.try_number + 1
        attempt_number += 1

        if not replay.has_retrying_step:
            run.wake()


def _run_attempt(call: Call[Any], replay: LocalReplay) -> Any:
    attempt = replay.attempt
    definition = internals_of(call.job)
    attempt.context.job = call.job.name
    attempt.retry_on = definition.retry_on
    CURRENT.set(attempt)
    KEY.set("")
    transactions.watch()

    hooks = internals_of(call.job.app).hooks.attempt
    with around(hooks, attempt.context), replay:
        function = definition.bind(call.document["args"])
        value = function()
        if type(value) is CoroutineType:
            value = _run_coroutine(attempt.await_job(value))

    return definition.encode_result(value)


def _run_coroutine(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Uses a new thread, because the test's thread may already run an event loop."""
    variables = contextvars.copy_context()
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(variables.run, lambda: asyncio.run(coroutine)).result()
