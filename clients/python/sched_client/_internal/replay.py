"""Keeps track of the steps of one attempt, and stores them in the cluster or in memory.

:mod:`sched_client.steps` is the API for jobs.

A step ends its attempt by recording an *ending*, and raising :class:`Interrupt` to
unwind the job. The ending is raised where the job returns, even if the job has caught
the interrupt. So hooks and the worker see an ordinary exception, and a suspension is a
snooze.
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
from .protocol import ListedStep, StepKind, StepRequest, StoredStep, Subtask
from .transport import PAUSE_MAX

#: How often a coroutine checks whether the steps beside it have ended, in seconds.
SETTLE_PAUSE = 0.02
#: The states of a closed step, which a later attempt does not write again.
CLOSED_STATES = ("finished", "failed", "timed_out")

#: The key of the step whose function is running.
KEY = contextvars.ContextVar("sched_client.key", default="")
#: Answers for all waits that run without a cluster, by name.
ANSWERS: dict[str, Any] = {}


class Interrupt(BaseException):
    """Unwinds a job whose attempt a step has ended."""


class Suspension(Snooze):
    """The ending of an attempt that awaits an open step."""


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
        must_stop: Callable[[], bool] = bool,
        answers: Mapping[str, Any] = ANSWERS,
    ) -> None:
        self.attempt = attempt
        self.context = attempt.context
        self._must_stop = must_stop
        self._answers = answers

        self._names: set[str] = set()
        self._running: list[str] = []
        # Number of coroutines that are in a step, and may continue after it.
        self._busy = 0

        self._ending: Exception | None = None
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

    def end(self, ending: Exception) -> NoReturn:
        """Ends the attempt.

        Among the endings of concurrent steps, a suspension counts least, and a final
        failure most.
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
        self._running.append(name)
        try:
            self._check_may_continue()
            try:
                self._claim_name(name)
                yield
            except (GiveUp, Snooze):
                raise
            except Exception as error:
                self.end(GiveUp(f"step {name!r}: {error}"))
        except Interrupt:
            if is_alone:
                self._is_over = True
            raise
        finally:
            self._running.remove(name)

    def _check_may_continue(self) -> None:
        """Interrupts the job if it must not begin another step."""
        # Other coroutines continue beside an open step, because one of their steps may
        # be what causes its answer.
        if self._is_over or not isinstance(self._ending, Suspension | None):
            raise Interrupt

        if self._must_stop():
            # Snooze instead of stopping, so that an at-most-once run continues too.
            self.end(Snooze(0, "the worker is stopping"))

    def _claim_name(self, name: str) -> None:
        """Notes a new step. Raises ``ValueError`` if it is nested or repeated."""
        if KEY.get():
            raise ValueError(f"it is nested in {KEY.get()}")
        if name in self._names:
            raise ValueError('the name is used twice; in a loop, write f"page/{n}"')
        self._names.add(name)

    @asynccontextmanager
    async def astep(self, name: str) -> AsyncIterator[None]:
        """Like :meth:`step`, for a coroutine.

        It holds back exceptions until concurrent steps are stored, because
        ``asyncio.gather`` would abandon them.
        """
        self._busy += 1
        try:
            try:
                with self.step(name, is_alone=False):
                    yield
            except GiveUp:
                while self._running:
                    await asyncio.sleep(SETTLE_PAUSE)
                raise
            finally:
                self._busy -= 1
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
            was_idle = self._busy == 0
            step_count = len(self._names)
            await asyncio.sleep(SETTLE_PAUSE)
            if was_idle and len(self._names) == step_count:
                return

    def find(self, name: str, kind: StepKind) -> StoredStep | None:
        """Returns the step if it was closed before this attempt."""
        return None

    def write(
        self, request: StepRequest, calls: Sequence[Call[Any]] = ()
    ) -> StoredStep:
        """Stores a step, and returns it.

        Without a cluster, each step closes at once: there is one try, and time is
        skipped.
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

    def find(self, name: str, kind: StepKind) -> StoredStep | None:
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

    def write(self, request: StepRequest, calls: object = ()) -> StoredStep:
        body: StepRequest = {**request, "attempt": self.context.attempt}
        step: StoredStep = self._request("POST", body)
        return step

    def _request(self, method: str, body: object = None) -> Any:
        """Repeats a request while the attempt lasts, so that an outage uses no try."""
        path = f"/v1/runs/{self.context.run}/steps"
        while True:
            try:
                return self._app.client.request(method, path, body)
            except Refused as error:
                if error.code == "stale_attempt":
                    self.end(Handover(0, str(error)))
                if error.status < 500 and error.status not in (408, 429):
                    raise
            except SchedError:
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
