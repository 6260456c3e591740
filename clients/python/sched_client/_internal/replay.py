"""Keeps track of the steps of one attempt.

:mod:`sched_client.steps` is the API for jobs. A step is *closed* once its outcome is
stored, and *open* while it awaits a time, an answer or subtasks. Each attempt runs the
job from the top, and *replays* the closed steps: they return their stored outcomes.
:class:`ClusterReplay` keeps the steps in the cluster. Its base :class:`Replay` serves
tests and direct calls, which have only one attempt, and so keeps no outcomes.

A step may have to end the attempt in the middle of the job, for example because it is
open, and the job's own ``except Exception`` must not prevent that. So it takes two
exceptions:

1. The step records the *ending*, which is the exception that says how the attempt ends,
   such as a :class:`Suspension` for an open step.
2. It raises :class:`Interrupt`, a ``BaseException``, to unwind the job.
3. The ``with replay`` around the job raises the ending, even if the job has caught the
   interrupt. So hooks and the worker see an ordinary exception.
"""

import asyncio
import contextvars
import inspect
import threading
import time
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterator,
    Mapping,
    Sequence,
)
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from typing import Any, NoReturn

from ..app import App
from ..context import GiveUp, Snooze
from ..errors import Refused, SchedError
from ..job import Call
from .access import internals_of
from .attempt import CURRENT, AttemptState, local_attempt
from .encoding import to_json
from .failures import describe_error, type_of_error
from .hooks import around
from .protocol import (
    ListedStep,
    StepKind,
    StepRequest,
    StoredStep,
    Subtask,
    WrittenStep,
)
from .transport import PAUSE_MAX

#: How often a coroutine checks whether the steps beside it have ended, in seconds.
SETTLE_PAUSE = 0.02
#: The states of a closed step, which a later attempt does not write again.
CLOSED_STATES = ("finished", "failed", "timed_out")

#: The key of the step whose function is running. It is empty outside of one.
KEY = contextvars.ContextVar("sched_client.key", default="")
#: Answers for all waits that run without a cluster, by name.
ANSWERS: dict[str, Any] = {}


class Interrupt(BaseException):
    """Unwinds a job whose attempt a step has ended."""


class Suspension(Snooze):
    """The ending of an attempt that has reached an open step.

    It is reported as a snooze, and the cluster delays the run until the step closes.
    """


class Handover(Snooze):
    """The ending of an attempt that the cluster no longer accepts.

    The worker reports it as stopped.
    """


class Replay:
    """The steps of an attempt. The job runs inside ``with replay``."""

    #: Whether this process runs the jobs of a worker.
    is_in_worker = False

    def __init__(
        self,
        attempt: AttemptState,
        must_stop: Callable[[], bool] = lambda: False,
        answers: Mapping[str, Any] = ANSWERS,
    ) -> None:
        self.attempt = attempt
        self.context = attempt.context
        self._must_stop = must_stop
        self._answers = answers

        self._used_names: set[str] = set()
        self._running_steps: list[str] = []
        # Number of coroutines that are in a step, and may continue after it.
        self._busy_coroutines = 0

        self._ending: Exception | None = None
        # Whether the job is being unwound or has returned. This can come later than the
        # ending, because concurrent steps are allowed to finish first.
        self._is_over = False

    def __enter__(self) -> None:
        self.attempt.replay = self

    def __exit__(self, _: object, error: object, frames: Any) -> None:
        """Raises the ending, unless the job has raised an error of its own first."""
        ending = self._ending if self._is_over or error is None else None

        # Coroutines that the job has left behind must not begin further steps.
        self._is_over = True
        self._ending = None
        if ending is None:
            return

        own_context = ending.__context__
        try:
            raise ending.with_traceback(ending.__traceback__ or frames)
        finally:
            # The `raise` has put the interrupt in place of the error's own context. The
            # error may be a frozen dataclass.
            BaseException.__setattr__(ending, "__context__", own_context)

    def end_attempt(self, ending: Exception) -> NoReturn:
        """Records how the attempt ends, and raises :class:`Interrupt`.

        Concurrent steps can each bring an ending. The first one stays, except that any
        ending replaces a suspension, and a ``GiveUp`` replaces any ending.
        """
        # A direct call has no `with replay` around it.
        if self.attempt.replay is not self:
            raise ending

        if isinstance(self._ending, Suspension | None) or isinstance(ending, GiveUp):
            self._ending = ending
        raise Interrupt

    @contextmanager
    def step(self, name: str, *, is_alone: bool = True) -> Iterator[None]:
        """Surrounds a step.

        An unexpected error in the block, such as a refusal or a value that does not
        fit, fails the run. ``is_alone`` says that no other step runs beside this one.
        """
        self._running_steps.append(name)
        try:
            self._check_may_continue()
            try:
                self._claim_name(name)
                yield
            except (GiveUp, Snooze):
                raise
            except Exception as error:
                self.end_attempt(GiveUp(f"step {name!r}: {error}"))
        except Interrupt:
            if is_alone:
                self._is_over = True
            raise
        finally:
            self._running_steps.remove(name)

    def _check_may_continue(self) -> None:
        """Interrupts the job if it must not begin another step."""
        # Other coroutines continue beside an open step, because one of their steps may
        # be what causes its answer.
        if self._is_over or not isinstance(self._ending, Suspension | None):
            raise Interrupt

        if self._must_stop():
            # Snooze instead of stopping, so that an at-most-once run continues too.
            self.end_attempt(Snooze(0, "the worker is stopping"))

    def _claim_name(self, name: str) -> None:
        """Notes a new step. Raises ``ValueError`` if it is nested or repeated."""
        if KEY.get():
            raise ValueError(f"it is nested in {KEY.get()}")
        if name in self._used_names:
            raise ValueError('the name is used twice; in a loop, write f"page/{n}"')
        self._used_names.add(name)

    @asynccontextmanager
    async def astep(self, name: str) -> AsyncIterator[None]:
        """Like :meth:`step`, for a coroutine.

        It holds back exceptions until concurrent steps are stored, because
        ``asyncio.gather`` would abandon them.
        """
        self._busy_coroutines += 1
        try:
            try:
                with self.step(name, is_alone=False):
                    yield
            except GiveUp:
                while self._running_steps:
                    await asyncio.sleep(SETTLE_PAUSE)
                raise
            finally:
                self._busy_coroutines -= 1
        except Interrupt:
            # A nested step would wait for itself.
            if not KEY.get():
                await self._wait_until_quiet()
            self._is_over = True
            raise

    async def _wait_until_quiet(self) -> None:
        """Waits until no coroutine is in a step, and none begins one for a pause."""
        # One check is not enough, because a coroutine may be between two steps.
        while True:
            was_idle = self._busy_coroutines == 0
            step_count = len(self._used_names)
            await asyncio.sleep(SETTLE_PAUSE)
            if was_idle and len(self._used_names) == step_count:
                return

    def find_closed(self, name: str, kind: StepKind) -> StoredStep | None:
        """Returns the step if it was closed before this attempt."""
        return None

    def submit(
        self, request: StepRequest, calls: Sequence[Call[Any]] = ()
    ) -> StoredStep:
        """Hands in a step, and returns the state that it has as a result.

        Without a cluster, nothing is stored, and each step closes at once. An error is
        final, a sleep is skipped, and a wait without a prepared answer times out. The
        ``calls`` of a gather run here, one after another.
        """
        name = request["name"]
        step: StoredStep = {
            "state": "failed" if "error" in request else "finished",
            "value_json": None,
            "error": request.get("error"),
            "error_type": request.get("error_type", ""),
            "subtasks": [],
        }

        is_wait = "timeout" in request
        if is_wait and name not in self._answers:
            step["state"] = "timed_out"
            return step

        for index, call in enumerate(calls):
            run = f"{self.context.run}/{name}/{index}"
            headers = request["calls"][index].get("headers", {})
            attempt = local_attempt(run, headers=headers)
            step["subtasks"].append(_run_subtask(call, attempt))

        value = self._answers[name] if is_wait else request.get("value")
        step["value_json"] = to_json(value).decode()
        return step


class ClusterReplay(Replay):
    """The steps of an attempt in a worker."""

    def __init__(
        self, attempt: AttemptState, must_stop: Callable[[], bool], app: App
    ) -> None:
        super().__init__(attempt, must_stop)
        self._app = app
        self._lock = threading.Lock()

        # The closed steps by name, or `None` until they are read. A first attempt has
        # none to read.
        is_first = self.context.attempt_number <= 1
        self._closed: Mapping[str, ListedStep] | None = {} if is_first else None

    def find_closed(self, name: str, kind: StepKind) -> StoredStep | None:
        with self._lock:
            if self._closed is None:
                self._closed = self._read_closed_steps()

        step = self._closed.get(name)
        if step and step["kind"] != kind:
            raise ValueError(f"it was a {step['kind']}, and is now a {kind}")
        return step

    def _read_closed_steps(self) -> dict[str, ListedStep]:
        steps: list[ListedStep] = self._request("GET")["steps"]
        return {step["name"]: step for step in steps if step["state"] in CLOSED_STATES}

    def submit(self, request: StepRequest, calls: object = ()) -> StoredStep:
        """Stores a step in the cluster. The request includes a gather's calls."""
        body: StepRequest = {**request, "attempt": self.context.attempt}
        step: WrittenStep = self._request("POST", body)

        # A failure that will be repeated ends the attempt anyway, and must use its try.
        if step.get("needs_room") and step.get("state") != "retrying":
            # Unlike a suspension, a snooze lets no concurrent step begin.
            self.end_attempt(Snooze(0, "waits for room in its namespace"))
        return step

    def _request(self, method: str, body: object = None) -> Any:
        """Repeats a request while the attempt lasts, so that an outage uses no try."""
        path = f"/v1/runs/{self.context.run}/steps"
        while True:
            try:
                return self._app.client.request(method, path, body)
            except Refused as error:
                if error.code == "stale_attempt":
                    self.end_attempt(Handover(0, str(error)))
                if error.status < 500 and error.status not in (408, 429):
                    raise
            except SchedError:
                # No node has given a usable response, so try again.
                pass

            if self._is_over:
                raise Interrupt
            time.sleep(PAUSE_MAX)


def _run_subtask(call: Call[Any], attempt: AttemptState) -> Subtask:
    """Runs one call of a gather in this process."""
    try:
        result = to_json(execute(call, attempt)).decode()
    except Exception as error:
        return {
            "state": "failed",
            "result": None,
            "error": describe_error(error),
            "error_type": type_of_error(error),
        }
    return {"state": "finished", "result": result, "error": None}


def execute(
    call: Call[Any], attempt: AttemptState, answers: Mapping[str, Any] = ANSWERS
) -> Any:
    """Runs a call here, with its steps in memory, and returns its encoded result."""
    return contextvars.copy_context().run(_execute_in_context, call, attempt, answers)


def _execute_in_context(
    call: Call[Any], attempt: AttemptState, answers: Mapping[str, Any]
) -> Any:
    definition = internals_of(call.job)
    attempt.context.job = call.job.name
    attempt.retry_on = definition.retry_on
    CURRENT.set(attempt)
    KEY.set("")

    hooks = internals_of(call.job.app).hooks.attempt
    with around(hooks, attempt.context), Replay(attempt, answers=answers):
        function = definition.bind(call.document["args"])
        value = function()
        if inspect.iscoroutine(value):
            value = _run_coroutine(value)

    return definition.encode_result(value)


def _run_coroutine(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Uses a new thread, because the test's thread may already run an event loop."""
    variables = contextvars.copy_context()
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(variables.run, lambda: asyncio.run(coroutine)).result()
