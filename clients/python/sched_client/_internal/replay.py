"""Keeps track of the steps of one attempt.

:mod:`sched_client.steps` is the API for jobs. A step is *closed* once its outcome is
stored, and *open* while it awaits a time, an answer or subtasks. Each attempt runs the
job from the top, and *replays* the closed steps: they return their stored outcomes.
:class:`ClusterReplay` keeps the steps in the cluster, and ``LocalReplay`` in memory.

Concurrent steps are replayed in the order in which they have closed, so that a race has
the same winner in each attempt.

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
import inspect
import math
import re
import sys
import threading
import time
import weakref
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from datetime import datetime
from typing import Any, NamedTuple, NoReturn, Protocol

from ..app import App
from ..context import SNOOZES, GiveUp, Snooze, StepFailed, StepTimeout
from ..errors import Refused, SchedError
from ..job import Call
from .access import internals_of
from .attempt import KEY, AttemptState
from .encoding import to_json
from .failures import describe_error
from .protocol import (
    Assignment,
    ListedStep,
    StepKind,
    StepRequest,
    StoredStep,
    WrittenStep,
)
from .threads import offload
from .transport import PAUSE_MAX

#: How often a coroutine checks whether the steps beside it have ended, in seconds.
SETTLE_PAUSE = 0.02
#: The states of a closed step, which a later attempt does not write again.
CLOSED_STATES = ("finished", "failed", "timed_out")

#: Turns of the event loop between two replayed steps. They are enough for the end of
#: the first step to reach the code that waits for it, through a few tasks.
REPLAY_TURNS = 10
#: After this many seconds without contact, the attempt's lease may have ended.
CONTACT_AGE_MAX = 1.0
#: Steps that begin within this many seconds of each other count as started together.
SLOW_STEP_MIN = 0.02
#: The stored times of steps are rounded, and so may be wrong by this many seconds.
TIME_ERROR_MAX = 0.002
#: A larger value is sent alone, so that it delays no other step.
BATCHED_VALUE_CHARACTERS_MAX = 32 * 1024
#: Maximum size of the name of a step or an answer.
NAME_BYTES_MAX = 256
#: A control character, or half of a surrogate pair.
_CONTROL_CHARACTER = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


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


def check_name(name: object) -> None:
    """Raises ``ValueError`` for a name of a step or answer that a node would refuse."""
    is_valid = (
        isinstance(name, str)
        and 1 <= len(name.encode(errors="replace")) <= NAME_BYTES_MAX
        and name == name.strip()
        and not _CONTROL_CHARACTER.search(name)
    )
    if not is_valid:
        raise ValueError(
            f"a name is a text of 1 to {NAME_BYTES_MAX} bytes, "
            "without control characters, and without spaces at its ends"
        )


def _is_inside_timeout(task: asyncio.Task[Any] | None) -> bool:
    """Whether ``asyncio.timeout``, ``wait_for`` or ``wait`` limits a task.

    asyncio has no public way to tell. Under another event loop, this returns ``False``.
    """
    if task is None:
        return False

    waiter = getattr(task, "_fut_waiter", None)
    for timer in getattr(task.get_loop(), "_scheduled", ()):
        callback = getattr(timer, "_callback", None)
        timeout = getattr(callback, "__self__", None)
        if type(timeout) is asyncio.Timeout and getattr(timeout, "_task", None) is task:
            return True

        # This timer ends the future that the task waits for.
        is_limit_of_wait = getattr(callback, "__name__", "") == "_release_waiter"
        if is_limit_of_wait and waiter in getattr(timer, "_args", ()):
            return True

    # In Python 3.11, `wait_for` starts a task, and leaves a callback on it.
    for callback, _ in getattr(task, "_callbacks", None) or ():
        function = getattr(callback, "func", None)
        if getattr(function, "__name__", "") == "_release_waiter":
            return True
    return False


def _parse_seconds(instant: str | None) -> float:
    """Returns an instant in seconds since 1970, or infinity if there is none."""
    return datetime.fromisoformat(instant).timestamp() if instant else math.inf


def _is_refusal(step: ListedStep) -> bool:
    return step["kind"] == "wait" and step["value_json"] == "false"


class Replay(ABC):
    """The steps of an attempt. The job runs inside ``with replay``."""

    #: Whether this process runs the jobs of a worker.
    is_in_worker = False
    #: The replay of the plain job that this process runs, and so of all its threads.
    of_process: "Replay | None" = None

    def __init__(
        self, attempt: AttemptState, must_stop: Callable[[], bool] = lambda: False
    ) -> None:
        self.attempt = attempt
        self.context = attempt.context
        self._assignment: Assignment = internals_of(attempt.context)
        self._must_stop = must_stop

        # The steps of earlier attempts by name, or `None` until they are read. A first
        # attempt has none to read.
        is_first = self.context.attempt_number <= 1
        self._earlier: dict[str, ListedStep] | None = {} if is_first else None
        self._positions: dict[str, int] = {}
        self._has_refusal = False
        self._reading: asyncio.Future[Any] | None = None
        self._lock = threading.Lock()

        self._used_names: set[str] = set()
        self._wait_counts = Counter[str]()
        self._running_steps: list[str] = []
        # Number of coroutines that are in a step, and may continue after it.
        self._busy_coroutines = 0
        # Number of coroutines whose step has failed, and that wait for the other steps.
        self._held_errors = 0
        # The closed steps that coroutines are about to get, by time and position.
        self._replaying: set[tuple[float, int]] = set()

        self._ending: Exception | None = None
        # Whether the job is being unwound or has returned. This can come later than the
        # ending, because concurrent steps are allowed to finish first.
        self._is_over = False

        self.coroutines: dict[Coroutine[Any, Any, Any], str] = {}
        """The coroutines of the job's steps, with the names of the steps."""
        self.misuse: GiveUp | None = None
        """A mistake whose exception the job may have lost, as in a thread."""

        self._snoozes: list[Snooze] = []
        # The name of a step that was cancelled before it was stored.
        self._abandoned: str | None = None
        # An error from outside of steps, with the step that has run to handle it.
        self._handled: tuple[BaseException, str] | None = None
        self._passed_error: Exception | None = None
        # An error that the caller of a job is handling is none of the job's.
        self._outer_error = sys.exception()

    def __enter__(self) -> None:
        self.attempt.replay = self
        SNOOZES.set(self._snoozes)

    def __exit__(self, _: object, error: BaseException | None, frames: Any) -> None:
        """Raises the ending, unless the job has raised an error of its own first."""
        ending = self._ending if self._is_over or error is None else None
        if isinstance(ending, Suspension) and not self._is_over:
            ending = GiveUp(f"the job has returned, but a branch still {ending}")
        if ending is None:
            ending = self._check_error(error) if error else self._check_return()

        # Coroutines that the job has left behind must not begin further steps.
        self._is_over = True
        self._ending = None

        # The attempt and its replay refer to each other. With thousands of jobs at
        # once, collecting such cycles took most of a process's time. Code that the job
        # has left behind keeps the attempt alive through its context. Django's tasks
        # have a second `with replay`, and so get here twice.
        if not isinstance(self.attempt, weakref.ProxyType):
            self.attempt = weakref.proxy(self.attempt)
        if ending is None:
            return

        own_context = ending.__context__
        try:
            raise ending.with_traceback(ending.__traceback__ or frames)
        finally:
            # The `raise` has put the interrupt in place of the error's own context. The
            # error may be a frozen dataclass.
            BaseException.__setattr__(ending, "__context__", own_context)

    def _check_return(self) -> Exception | None:
        """Returns why a job that has returned must not count as finished, if so."""
        ending = self.misuse or self._find_raised_snooze() or self._find_race()

        unfinished = [
            name for name in self._running_steps if not self._was_closed(name)
        ]
        if ending is None and unfinished:
            ending = GiveUp(
                f"step {unfinished[0]!r} was still running when the job returned; "
                "await each step"
            )
        for coroutine, name in self.coroutines.items():
            if (
                ending is None
                and inspect.getcoroutinestate(coroutine) == "CORO_CREATED"
            ):
                ending = GiveUp(f"step {name!r} was never awaited")
        if ending is None and (
            self._has_refusal or self._assignment.get("has_newer_steps")
        ):
            ending = self._find_passed_step(before=None)
        return ending or self._find_passed_fallback()

    def _find_passed_fallback(self) -> GiveUp | None:
        """Looks for a skipped step that has begun while a replayed one was running.

        A timer has started such a step in place of a slow one. A replayed step takes no
        time, so it has now won against that timer.
        """
        earlier = self._earlier or {}
        if earlier.keys() <= self._used_names:
            return None

        # The times at which a skipped step began, or a replayed one began to be slow.
        events = []
        for name, step in earlier.items():
            started_at = _parse_seconds(step.get("started_at"))
            if name not in self._used_names:
                events.append((started_at, name))
            elif step["kind"] == "run" and self._was_closed(name):
                events.append((started_at + SLOW_STEP_MIN, name))

        slow_until, slow_name = -math.inf, ""
        for instant, name in sorted(events):
            if name in self._used_names:
                ended_at = _parse_seconds(earlier[name].get("ended_at"))
                slow_until, slow_name = max((slow_until, slow_name), (ended_at, name))
            elif instant + TIME_ERROR_MAX < slow_until:
                return GiveUp(
                    f"step {name!r} began while {slow_name!r} was running, and this "
                    "attempt has passed over it; in place of a timer, use "
                    "steps.time_limit"
                )
        return None

    def _check_error(self, error: BaseException) -> Exception | None:
        """Ends the retries of a job whose step has already answered to its error.

        The next try might not meet that error, but the step, such as a refund, stays.
        """
        if self._handled is None or not self.attempt.may_retry(error):
            return None

        handled, name = self._handled
        if handled not in (error, error.__context__, error.__cause__):
            return None

        ending = GiveUp(
            f"{describe_error(handled)}; it is not retried, because step {name!r} has "
            "handled it; to get further tries, put the code that fails into a step"
        )
        ending.__cause__ = error
        return ending

    def _find_raised_snooze(self) -> Snooze | None:
        for snooze in self._snoozes:
            if snooze.__traceback__ and not isinstance(snooze, Suspension):
                return snooze
        return None

    def _find_race(self) -> GiveUp | None:
        if self._abandoned is None:
            return None

        return GiveUp(
            f"step {self._abandoned!r} was cancelled by a timeout or a race, and a "
            "later attempt would run it again; use steps.time_limit or steps.wait_any"
        )

    def _find_passed_step(self, before: str | None) -> GiveUp | None:
        """Looks for a step before this one that the job must not have skipped."""
        for name, step in self._read_earlier().items():
            if name == before:
                break
            if name in self._used_names:
                continue

            if self._assignment.get("has_newer_steps"):
                return GiveUp(
                    f"newer code has stored step {name!r}, which this older code "
                    "passes over; deploy the newer code and retry, or retry --from "
                    "that step"
                )
            # Not every change of the code changes its version.
            if _is_refusal(step):
                return GiveUp(
                    f"step {name!r} was answered with no, and this code passes over "
                    "it; cancel the run, or retry --from that step"
                )
        return None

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

    def pass_error(self, error: Exception) -> NoReturn:
        """Raises the error of a step's function, through the step, in the job."""
        self._passed_error = error
        raise error

    def name_wait(self, name: str) -> str:
        """Returns the name of the next step that waits under this name."""
        # A wait beside an unfinished one keeps the name, and so is refused. Their order
        # could differ in the next attempt.
        count = self._wait_counts[name]
        previous = name if count == 1 else f"{name}#{count}"
        if count and previous in self._running_steps:
            return previous

        self._wait_counts[name] += 1
        return f"{name}#{count + 1}" if count else name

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
                self.claim_name(name)
                yield
            except (GiveUp, Snooze):
                raise
            except Exception as error:
                if error is self._passed_error:
                    # Nothing is stored, so the job may try the step again.
                    self._used_names.discard(name)
                    raise
                self.end_attempt(GiveUp(f"step {name!r}: {error}"))
        except Interrupt:
            if is_alone:
                self._is_over = True
            raise
        except (asyncio.CancelledError, KeyboardInterrupt):
            # The loser of a replayed race has lost in the same way before.
            if not self._was_closed(name):
                self._abandoned = name
            raise
        finally:
            self._running_steps.remove(name)

    def _check_may_continue(self) -> None:
        """Interrupts the job if it must not begin another step."""
        # Other coroutines continue beside an open step, because one of their steps may
        # be what causes its answer.
        if self._is_over or not isinstance(self._ending, Suspension | None):
            raise Interrupt

        # A job that is being stopped gets another attempt, so it must undo nothing.
        handled = sys.exception()
        is_stop = isinstance(handled, KeyboardInterrupt | asyncio.CancelledError)
        if handled and is_stop and handled is not self._outer_error:
            raise handled

        ending = self.misuse or self._find_raised_snooze() or self._find_race()
        if ending:
            self.end_attempt(ending)

        if self._must_stop():
            # Snooze instead of stopping, so that an at-most-once run continues too.
            self.end_attempt(Snooze(0, "the worker is stopping"))

    def claim_name(self, name: str) -> None:
        """Notes a new step. Raises ``ValueError`` if it is nested or repeated."""
        check_name(name)
        if KEY.get():
            raise ValueError(f"it is nested in {KEY.get()}")
        if name in self._used_names:
            raise ValueError('the name is used twice; in a loop, write f"page/{n}"')
        self._used_names.add(name)

    def note_handled_error(self, name: str) -> None:
        """Notes a step that begins while the job handles an error of its plain code."""
        error = sys.exception()
        is_replayed = isinstance(error, StepFailed | StepTimeout)
        if error and error is not self._outer_error and not is_replayed:
            self._handled = (error, name)

    @asynccontextmanager
    async def astep(self, name: str) -> AsyncIterator[None]:
        """Like :meth:`step`, for a coroutine. The earlier steps are read in the block.

        It holds back exceptions until concurrent steps are stored, because
        ``asyncio.gather`` would abandon them.
        """
        self._busy_coroutines += 1
        try:
            try:
                with self.step(name, is_alone=False):
                    async with self._turn(name):
                        yield
            except GiveUp:
                self._held_errors += 1
                try:
                    while self._running_steps:
                        await asyncio.sleep(SETTLE_PAUSE)
                finally:
                    self._held_errors -= 1
                raise
            finally:
                self._busy_coroutines -= 1
        except Interrupt:
            tasks = (asyncio.current_task(), self.attempt.task)
            is_suspended = isinstance(self._ending, Suspension)
            if is_suspended and any(map(_is_inside_timeout, tasks)):
                self._ending = GiveUp(
                    f"step {name!r} is inside a timeout of asyncio, which does not "
                    "count while the job is suspended; use the timeout of a wait, or "
                    "the policy finish_within"
                )

            # A nested step would wait for itself.
            if not KEY.get():
                try:
                    await self._wait_until_quiet()
                except asyncio.CancelledError:
                    # The step stays open, and a later attempt would go on behind it.
                    self._abandoned = name
                    raise
            self._is_over = True
            raise

    @asynccontextmanager
    async def _turn(self, name: str) -> AsyncIterator[None]:
        """Runs a block once the steps that have closed earlier are replayed."""
        if self._earlier is None:
            if self._reading is None:
                self._reading = asyncio.ensure_future(offload(self._read_earlier))
            await asyncio.shield(self._reading)
        if not self._earlier:
            yield
            return

        # A step that is not closed comes after all closed ones.
        step = self._earlier.get(name)
        ended_at = step.get("ended_at") if step and self._was_closed(name) else None
        position = self._positions.get(name, len(self._used_names))
        turn = (_parse_seconds(ended_at), position)

        if ended_at:
            self._replaying.add(turn)
        try:
            turns_as_first = 0
            while turns_as_first < REPLAY_TURNS:
                await asyncio.sleep(0)
                is_first = turn <= min(self._replaying, default=turn)
                turns_as_first = turns_as_first + 1 if is_first else 0
            yield
        finally:
            self._replaying.discard(turn)

    async def _wait_until_quiet(self) -> None:
        """Waits until no coroutine is in a step, and none begins one for a pause."""
        # One check is not enough, because a coroutine may be between two steps.
        while True:
            was_idle = self._busy_coroutines == 0
            step_count = len(self._used_names)
            await asyncio.sleep(SETTLE_PAUSE)
            if was_idle and len(self._used_names) == step_count:
                return

    def _read_earlier(self) -> dict[str, ListedStep]:
        with self._lock:
            if self._earlier is None:
                steps = [
                    step for step in self._list_steps() if step["state"] != "answered"
                ]
                self._positions = {step["name"]: n for n, step in enumerate(steps)}
                self._has_refusal = any(map(_is_refusal, steps))
                self._earlier = {step["name"]: step for step in steps}
            return self._earlier

    def _was_closed(self, name: str) -> bool:
        step = (self._earlier or {}).get(name)
        return step is not None and step["state"] in CLOSED_STATES

    def exists(self, name: str) -> bool:
        """Whether an earlier attempt has reached the step."""
        return name in self._read_earlier()

    def has_steps_ahead(self) -> bool:
        """Whether an earlier attempt has reached a step that this one has not."""
        return not self._read_earlier().keys() <= self._used_names

    def find_closed(
        self, name: str, kind: StepKind, *, has_effect: bool = True
    ) -> StoredStep | None:
        """Returns the step if it was closed before this attempt.

        Otherwise, ends the attempt if the job has skipped a step that it must not skip.
        A step without an effect may come before a wait that was answered with no.
        """
        step = self._read_earlier().get(name)
        if step and step["kind"] != kind:
            raise ValueError(f"it was a {step['kind']}, and is now a {kind}")
        if self._was_closed(name):
            return step

        # A coroutine that is held back has yet to reach its later steps.
        may_defy_refusal = self._has_refusal and has_effect
        must_check = self._assignment.get("has_newer_steps") or may_defy_refusal
        if must_check and not self._held_errors:
            ending = self._find_passed_step(before=name)
            if ending:
                self.end_attempt(ending)
        return None

    def key_of(self, name: str) -> str:
        """Returns the idempotency key of a step."""
        step = self._read_earlier().get(name)
        new_name = name + self._assignment.get("step_key_suffix", "")
        name_in_keys = step.get("name_in_keys", name) if step else new_name
        return f"{self.context.key}/{name_in_keys}"

    @property
    def may_be_stale(self) -> bool:
        """Whether the run may have gone to another worker, or was cancelled."""
        return False

    @abstractmethod
    def _list_steps(self) -> Sequence[ListedStep]:
        """Returns the stored steps, in the order in which the run has reached them."""

    @abstractmethod
    def submit(
        self, request: StepRequest, calls: Sequence[Call[Any]] = ()
    ) -> StoredStep:
        """Hands in a step, and returns the state that it has as a result."""

    def submit_outcome(self, request: StepRequest) -> StoredStep:
        """Like :meth:`submit`, for the value or error of a step's function."""
        return self.submit(request)

    async def asubmit_outcome(self, request: StepRequest) -> StoredStep:
        """Async version of :meth:`submit_outcome`."""
        return await offload(lambda: self.submit(request))


class _BatchItem(NamedTuple):
    json: str
    value_json: str


class StepStore(Protocol):
    """Stores a step in a batch. Unless it returns ``True``, the step is sent alone."""

    def store_step(self, attempt: str, step: str) -> bool: ...

    async def astore_step(self, attempt: str, step: str) -> bool: ...


class ClusterReplay(Replay):
    """The steps of an attempt in a worker."""

    def __init__(
        self,
        attempt: AttemptState,
        must_stop: Callable[[], bool],
        app: App,
        batches: StepStore,
    ) -> None:
        super().__init__(attempt, must_stop)
        self._batches = batches
        self._app = app
        # Unlike the monotonic clock, this one goes on while the machine is suspended.
        self._contact_at = time.time()

    @property
    def may_be_stale(self) -> bool:
        return abs(time.time() - self._contact_at) > CONTACT_AGE_MAX

    def _list_steps(self) -> Sequence[ListedStep]:
        steps: list[ListedStep] = self._request("GET")["steps"]
        return steps

    def submit_outcome(self, request: StepRequest) -> StoredStep:
        item = self._encode_for_batch(request)
        if item and self._batches.store_step(self.context.attempt, item.json):
            return self._note_stored(item)
        return self.submit(request)

    async def asubmit_outcome(self, request: StepRequest) -> StoredStep:
        item = self._encode_for_batch(request)
        if item and await self._batches.astore_step(self.context.attempt, item.json):
            return self._note_stored(item)
        return await super().asubmit_outcome(request)

    def _encode_for_batch(self, request: StepRequest) -> _BatchItem | None:
        """Returns a step for a batch, unless it has an error or a large value."""
        if "value" not in request:
            return None

        value_json = to_json(request["value"]).decode()
        if len(value_json) > BATCHED_VALUE_CHARACTERS_MAX:
            return None

        name = to_json(request["name"]).decode()
        json = (
            f'{{"attempt":"{self.context.attempt}","name":{name},'
            f'"ran_ms":{request["ran_ms"]},"value":{value_json}}}'
        )
        return _BatchItem(json, value_json)

    def _note_stored(self, item: _BatchItem) -> StoredStep:
        self._contact_at = time.time()
        return {
            "state": "finished",
            "value_json": item.value_json,
            "error": None,
            "subtasks": [],
        }

    def submit(self, request: StepRequest, calls: object = ()) -> StoredStep:
        """Stores a step in the cluster. The request includes a gather's calls."""
        body: StepRequest = {**request, "attempt": self.context.attempt}
        step: WrittenStep = self._request("POST", body)
        self._contact_at = time.time()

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
