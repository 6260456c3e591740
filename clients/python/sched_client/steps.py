"""Steps are named values of a run that are written once.

After a wait or a failure, a job starts from the top, and its closed steps return their
values at once. So code outside of steps runs in each attempt.

``testing.capture`` does the same without a cluster. It skips sleeps, and lets a wait
without an answer time out. In a direct call of a job, each step closes at once.
"""

import asyncio
import functools
import inspect
import json
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, NoReturn, TypeVar, cast, get_type_hints, overload

from ._internal import transactions
from ._internal.access import internals_of
from ._internal.attempt import KEY, current_attempt
from ._internal.encoding import (
    VALUE_BYTES_MAX,
    Codec,
    Duration,
    answer_schema,
    codec_of,
    format_delay,
    to_json,
    to_seconds,
)
from ._internal.failures import cause_of, describe_error, type_of_error, unwrap_decision
from ._internal.local import OPEN_STEPS_MAX, LocalReplay
from ._internal.protocol import StepKind, StepRequest, StoredStep, Subtask
from ._internal.replay import Replay, Suspension, check_name
from ._internal.threads import offload
from ._internal.values import decode_value, encode_value, is_unstored
from .context import GiveUp, Snooze, StepFailed, StepTimeout
from .job import Call, P

# `key` is left out, because it exists only inside of a step, and `import *` would fail.
__all__ = [
    "agather",
    "apatched",
    "arun",
    "asleep",
    "await_answer",
    "await_any",
    "gather",
    "patched",
    "run",
    "sleep",
    "time_limit",
    "wait",
    "wait_any",
]

T = TypeVar("T")
D = TypeVar("D")
F = TypeVar("F", bound=Callable[..., Any])

#: Maximum number of subtasks that one request starts.
_PART_CALLS_MAX = 1000
#: Size that a subtask counts for its headers, which hooks add after the split.
_HEADER_BYTES_USUAL = 512
#: Maximum size of the schemas of one wait. Larger ones are checked only by the job.
_SCHEMA_BYTES_MAX = 16_000
#: Maximum number of names whose answers one wait takes.
_WAIT_NAMES_MAX = 16
#: The key of the object that stores a ``ModelRetry`` of pydantic-ai as a step's value.
_MODEL_RETRY = "$model_retry"

#: The time limit of each step's function, in seconds.
_TIME_LIMIT = ContextVar[float | None]("sched_client.time_limit", default=None)

key: str
"""The key of the step whose function is running: the run's key, ``/`` and its name.

A step can run twice, so give this to systems that must act once. A step that
``retry --from`` starts anew gets a new key. Outside of a step's function, reading it
raises ``AttributeError``.
"""


def __getattr__(name: str) -> str:
    if name != "key" or not KEY.get():
        raise AttributeError(f"steps.{name} does not exist here")
    return KEY.get()


def _must_be_awaited(function: F) -> F:
    """Notes the coroutine of a step, so that a forgotten ``await`` fails the run."""

    @functools.wraps(function)
    def create(*args: Any, **kwargs: Any) -> Any:
        coroutine = function(*args, **kwargs)
        replay = current_attempt().replay
        if replay:
            replay.coroutines[coroutine] = args[0] if args else kwargs.get("name")
        return coroutine

    return cast(F, create)


def run(name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Calls a function and stores its value, unless an earlier attempt has done so.

    An exception of the function ends the attempt, and the job cannot catch it. The
    job's ``tries`` count for each step. The function runs twice if its worker dies
    before the value is stored, so use :data:`key` as an idempotency key.

    The function must commit its own changes. Inside a transaction of Django or
    SQLAlchemy, the step fails the run.

    Args:
        name: Name of the step, unique in the run.
        function: The work.
        *args: The function's positional arguments.
        **kwargs: The function's keyword arguments.

    Returns:
        The function's value, in each attempt. If that has more than 1 MiB or no form
        in JSON, the step is done all the same, and a use of the value fails the run.

    Raises:
        StepFailed: The function has raised an exception in its last try.
        RuntimeError: The thread does not have the job's context variables.

    Example:
        >>> from sched_client import App, steps
        >>> app = App("shop")
        >>> def charge(order: int) -> str:
        ...     return f"receipt {steps.key}"
        >>> @app.job(tries=5)
        ... def fulfil(order: int) -> str:
        ...     return steps.run("charge", charge, order)
        >>> fulfil(42)
        'receipt 0:0/charge'
    """
    step = _Step(name, "run")
    with step.replay.step(name):
        if not step.load_if_closed(function):
            step.check_contact()
            with step.calling(), _alarm(_TIME_LIMIT.get()):
                step.value = function(*args, **kwargs)
            step.keep_outcome(step.replay.submit_outcome(step.describe_outcome()))

        value = step.read()
    return cast(T, _raise_model_retry(value))


@_must_be_awaited
async def arun(
    name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
) -> T:
    """Async version of :func:`run`, for an ``async`` function.

    Steps can run at once with ``asyncio.gather`` or a ``TaskGroup``. A step that a
    timeout or a race cancels fails the run; use :func:`time_limit` instead.

    Args:
        name: Name of the step, unique in the run.
        function: The work.
        *args: The function's positional arguments.
        **kwargs: The function's keyword arguments.

    Returns:
        The function's value, in each attempt. If that has more than 1 MiB or no form
        in JSON, the step is done all the same, and a use of the value fails the run.

    Raises:
        StepFailed: The function has raised an exception in its last try.
        RuntimeError: The thread does not have the job's context variables.
    """
    step = _Step(name, "run")
    async with step.replay.astep(name):
        if not step.load_if_closed(function):
            if step.replay.may_be_stale:
                await offload(step.check_contact)
            with step.calling():
                async with asyncio.timeout(_TIME_LIMIT.get()):
                    value = function(*args, **kwargs)
                    step.value = await value if inspect.isawaitable(value) else value
            request = step.describe_outcome()
            step.keep_outcome(await step.replay.asubmit_outcome(request))

        value = step.read()
    return cast(T, _raise_model_retry(value))


@contextmanager
def time_limit(duration: Duration) -> Iterator[None]:
    """Limits the time of each try of the :func:`run` and :func:`arun` in a block.

    A function that takes longer is interrupted, and its try fails with
    ``TimeoutError``. A plain function is interrupted by ``SIGALRM``, and so must run in
    the main thread.

    Args:
        duration: Longest try, such as ``"30s"``, a ``timedelta`` or seconds.

    Yields:
        Nothing.

    Raises:
        ValueError: The duration is invalid, or is not above 0.

    Example:
        >>> import time
        >>> from sched_client import StepFailed, steps
        >>> try:
        ...     with steps.time_limit("10ms"):
        ...         steps.run("primary", time.sleep, 60)
        ... except StepFailed as error:
        ...     error.error_type
        'TimeoutError'
    """
    seconds = to_seconds(duration)
    if seconds <= 0:
        raise ValueError(f"time_limit: {duration!r}; expected more than 0")

    token = _TIME_LIMIT.set(seconds)
    try:
        yield
    finally:
        _TIME_LIMIT.reset(token)


def patched(name: str) -> bool:
    """Tells new code whether the run was still before this place when it was deployed.

    Put it around steps that you add to a job, so that runs which are already past them
    do not catch up on them. Call it outside of concurrent branches.

    Args:
        name: Name of the step that stores the decision, unique in the run.

    Returns:
        ``False`` if older code has taken the run past this place, and else ``True``.

    Raises:
        RuntimeError: The thread does not have the job's context variables.

    Example:
        >>> from sched_client import steps
        >>> if steps.patched("with-welcome"):
        ...     steps.run("welcome", print, "Welcome!")
        Welcome!
    """
    step = _Step(name, "run")
    with step.replay.step(name):
        return step.decide_patch()


@_must_be_awaited
async def apatched(name: str) -> bool:
    """Async version of :func:`patched`.

    Args:
        name: Name of the step that stores the decision, unique in the run.

    Returns:
        ``False`` if older code has taken the run past this place, and else ``True``.

    Raises:
        RuntimeError: The thread does not have the job's context variables.
    """
    step = _Step(name, "run")
    async with step.replay.astep(name):
        return await step.perform(step.decide_patch)


def sleep(name: str, duration: Duration | datetime) -> None:
    """Suspends the job for some time. The job holds no slot meanwhile.

    Args:
        name: Name of the step, unique in the run.
        duration: Length of the sleep, such as ``"7d"``, a ``timedelta`` or seconds. A
            ``datetime`` with a time zone is its end.

    Raises:
        RuntimeError: The thread does not have the job's context variables.

    Example:
        >>> from sched_client import App, steps
        >>> app = App("shop")
        >>> @app.job()
        ... def ask_for_review() -> None:
        ...     steps.sleep("pause", "7d")
        ...     steps.run("ask", print, "How was it?")
        >>> ask_for_review()  # A direct call skips the time.
        How was it?
    """
    step = _Step(name, "sleep")
    with step.replay.step(name):
        step.sleep(duration)


@_must_be_awaited
async def asleep(name: str, duration: Duration | datetime) -> None:
    """Async version of :func:`sleep`.

    Args:
        name: Name of the step, unique in the run.
        duration: Length of the sleep, such as ``"7d"``, a ``timedelta`` or seconds. A
            ``datetime`` with a time zone is its end.

    Raises:
        RuntimeError: The thread does not have the job's context variables.
    """
    step = _Step(name, "sleep")
    async with step.replay.astep(name):
        await step.perform(lambda: step.sleep(duration))


# The last overload covers a missing hint, and one that is no class, such as a Literal.
@overload
def wait(name: str, hint: type[T], *, timeout: Duration, prompt: str = "") -> T: ...
@overload
def wait(
    name: str, hint: type[T], *, timeout: Duration, default: D, prompt: str = ""
) -> T | D: ...
@overload
def wait(
    name: str,
    hint: object = ...,
    *,
    timeout: Duration,
    default: object = ...,
    prompt: str = "",
) -> Any: ...
def wait(
    name: str,
    hint: Any = Any,
    *,
    timeout: Duration,
    default: Any = ...,
    prompt: str = "",
) -> Any:
    """Suspends the job until it gets an answer. The job holds no slot meanwhile.

    :meth:`Handle.answer`, :meth:`Job.answer`, ``schedcli answer`` and the dashboard
    give answers. Answers of one name queue up, even before the job waits, and each wait
    takes the next. A yes or no is taken only once.

    Args:
        name: Name of the answer. A loop may wait for it again, unless the wait has a
            prompt, or is for a ``bool``.
        hint: Type of the answer. It is ``bool`` if ``default`` is one, or if there is a
            prompt and no default. Otherwise it is any JSON value. An answer of another
            type is refused or dropped, and the wait goes on.
        timeout: Longest wait, such as ``"3d"``, a ``timedelta`` or seconds.
        default: The value to return after the timeout, in place of an exception.
        prompt: A question for people. It opens a problem, which the channels announce.

    Returns:
        The answer as the type ``hint``, or else ``default``.

    Raises:
        StepTimeout: No answer came in time, and there is no ``default``.
        RuntimeError: The thread does not have the job's context variables.

    Example:
        >>> from sched_client import App, steps, testing
        >>> app = App("shop")
        >>> @app.job()
        ... def ship() -> str:
        ...     if steps.wait("approval", bool, timeout="3d", default=False):
        ...         return "shipped"
        ...     return "refused"
        >>> with testing.answers({"approval": True}):
        ...     ship()
        'shipped'
        >>> ship()
        'refused'
    """
    hints = {name: _hint_for(hint, default, prompt)}
    step = _Step(name, "wait", may_repeat=not _is_decision(hints, prompt))
    with step.replay.step(step.name):
        answer = step.wait(hints, timeout, default is not ..., prompt)
    return answer[1] if answer else default


@overload
async def await_answer(
    name: str, hint: type[T], *, timeout: Duration, prompt: str = ""
) -> T: ...
@overload
async def await_answer(
    name: str, hint: type[T], *, timeout: Duration, default: D, prompt: str = ""
) -> T | D: ...
@overload
async def await_answer(
    name: str,
    hint: object = ...,
    *,
    timeout: Duration,
    default: object = ...,
    prompt: str = "",
) -> Any: ...
@_must_be_awaited
async def await_answer(
    name: str,
    hint: Any = Any,
    *,
    timeout: Duration,
    default: Any = ...,
    prompt: str = "",
) -> Any:
    """Async version of :func:`wait`.

    Args:
        name: Name of the answer. A loop may wait for it again, unless the wait has a
            prompt, or is for a ``bool``.
        hint: Type of the answer. It is ``bool`` if ``default`` is one, or if there is a
            prompt and no default. Otherwise it is any JSON value. An answer of another
            type is refused or dropped, and the wait goes on.
        timeout: Longest wait, such as ``"3d"``, a ``timedelta`` or seconds.
        default: The value to return after the timeout, in place of an exception.
        prompt: A question for people. It opens a problem, which the channels announce.

    Returns:
        The answer as the type ``hint``, or else ``default``.

    Raises:
        StepTimeout: No answer came in time, and there is no ``default``.
        RuntimeError: The thread does not have the job's context variables.
    """
    hints = {name: _hint_for(hint, default, prompt)}
    step = _Step(name, "wait", may_repeat=not _is_decision(hints, prompt))
    async with step.replay.astep(step.name):
        answer = await step.perform(
            lambda: step.wait(hints, timeout, default is not ..., prompt)
        )
    return answer[1] if answer else default


def wait_any(
    name: str, hints: Mapping[str, Any], *, timeout: Duration, prompt: str = ""
) -> tuple[str, Any]:
    """Like :func:`wait`, for the first to arrive of several answers.

    Args:
        name: Name of the step. A loop may use it again.
        hints: The type of each answer, by its name. There can be up to 16.
        timeout: Longest wait, such as ``"3d"``, a ``timedelta`` or seconds.
        prompt: A question for people. It opens a problem, which the channels announce.

    Returns:
        The name of the answer, and its value.

    Raises:
        StepTimeout: No answer came in time.
        RuntimeError: The thread does not have the job's context variables.

    Example:
        >>> from sched_client import steps, testing
        >>> with testing.answers({"cancelled": "too slow"}):
        ...     steps.wait_any("end", {"paid": int, "cancelled": str}, timeout="1d")
        ('cancelled', 'too slow')
    """
    step = _Step(name, "wait", may_repeat=not _is_decision(hints, prompt))
    with step.replay.step(step.name):
        return cast(tuple[str, Any], step.wait(hints, timeout, False, prompt))


@_must_be_awaited
async def await_any(
    name: str, hints: Mapping[str, Any], *, timeout: Duration, prompt: str = ""
) -> tuple[str, Any]:
    """Async version of :func:`wait_any`.

    Args:
        name: Name of the step. A loop may use it again.
        hints: The type of each answer, by its name. There can be up to 16.
        timeout: Longest wait, such as ``"3d"``, a ``timedelta`` or seconds.
        prompt: A question for people. It opens a problem, which the channels announce.

    Returns:
        The name of the answer, and its value.

    Raises:
        StepTimeout: No answer came in time.
        RuntimeError: The thread does not have the job's context variables.
    """
    step = _Step(name, "wait", may_repeat=not _is_decision(hints, prompt))
    async with step.replay.astep(step.name):
        answer = await step.perform(lambda: step.wait(hints, timeout, False, prompt))
    return cast(tuple[str, Any], answer)


def gather(name: str, calls: Iterable[Call[T]]) -> list[T]:
    """Starts calls as subtasks, and suspends the job until all have ended.

    The job holds no slot meanwhile.

    Args:
        name: Name of the step, unique in the run.
        calls: Calls from :meth:`Job.prepare`, without a ``key``. A long list is split
            into the steps ``NAME``, ``NAME#2`` and so on.

    Returns:
        The results, in the order of the calls.

    Raises:
        StepFailed: A subtask has failed. The exception has all results and errors.
        RuntimeError: The thread does not have the job's context variables.

    Example:
        >>> from sched_client import App, steps
        >>> app = App("shop")
        >>> @app.job()
        ... def make_label(parcel: int) -> str:
        ...     return f"label {parcel}"
        >>> @app.job()
        ... def fulfil(parcels: list[int]) -> list[str]:
        ...     calls = [make_label.prepare(parcel) for parcel in parcels]
        ...     return steps.gather("labels", calls)
        >>> fulfil([1, 2])
        ['label 1', 'label 2']
    """
    calls = list(calls)
    step = _Step(name, "gather")
    with step.replay.step(name):
        return step.gather(calls)


@_must_be_awaited
async def agather(name: str, calls: Iterable[Call[T]]) -> list[T]:
    """Async version of :func:`gather`.

    Args:
        name: Name of the step, unique in the run.
        calls: Calls from :meth:`Job.prepare`, without a ``key``. A long list is split
            into the steps ``NAME``, ``NAME#2`` and so on.

    Returns:
        The results, in the order of the calls.

    Raises:
        StepFailed: A subtask has failed. The exception has all results and errors.
        RuntimeError: The thread does not have the job's context variables.
    """
    calls = list(calls)
    step = _Step(name, "gather")
    async with step.replay.astep(name):
        return await step.perform(lambda: step.gather(calls))


def _hint_for(hint: Any, default: object, prompt: str) -> Any:
    """Returns the answer's type. As any JSON value, "reject" would count as a yes."""
    has_default = default is not ...
    is_yes_or_no = isinstance(default, bool) if has_default else bool(prompt)
    return bool if hint is Any and is_yes_or_no else hint


def _is_decision(hints: Mapping[str, Any], prompt: str) -> bool:
    """Whether a second click on an answer must not reach the next wait of a loop."""
    return bool(prompt) or bool in hints.values()


class _TimeIsUp(BaseException):
    """Interrupts a plain function, whatever errors it catches."""


@contextmanager
def _alarm(seconds: float | None) -> Iterator[None]:
    """Ends a block with ``TimeoutError`` after some time."""
    if seconds is None:
        yield
        return
    if threading.current_thread() is not threading.main_thread():
        raise RuntimeError("the time limit of a plain function needs the main thread")

    def interrupt(*_: object) -> NoReturn:
        raise _TimeIsUp

    old_handler = signal.signal(signal.SIGALRM, interrupt)
    try:
        try:
            signal.setitimer(signal.ITIMER_REAL, seconds)
            yield
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
    except _TimeIsUp:
        raise TimeoutError(f"the step has taken more than {seconds:g} s") from None
    finally:
        signal.signal(signal.SIGALRM, old_handler)


def _model_retry_class() -> type[Exception] | None:
    """Returns the exception with which a tool of pydantic-ai talks to its model."""
    return getattr(sys.modules.get("pydantic_ai.exceptions"), "ModelRetry", None)


def _raise_model_retry(value: object) -> object:
    """Returns a step's value, or raises the ``ModelRetry`` that it stands for."""
    model_retry = _model_retry_class()
    if model_retry and type(value) is dict and value.keys() == {_MODEL_RETRY}:
        raise model_retry(value[_MODEL_RETRY])
    return value


def _find_codec(function: Any) -> Codec | None:
    """Returns the codec of a function's return hint, if it has one that works."""
    # Most steps are lambdas, which have no hints.
    if getattr(function, "__name__", "") == "<lambda>":
        return None

    try:
        hint = _return_hint(function)
        return None if hint is Any else codec_of(hint)
    except Exception:
        return None


def _split(calls: Sequence[Call[Any]]) -> list[list[Call[Any]]]:
    """Splits the calls of a gather into parts that fit into one request each."""
    parts: list[list[Call[Any]]] = [[]]
    part_bytes = 0

    for call in calls:
        if not isinstance(call, Call):
            raise TypeError("expected calls from job.prepare()")
        if call.document.keys() & {"key", "request_id"}:
            raise ValueError("a subtask has no key and no request id")

        call_bytes = len(to_json(call.document)) + _HEADER_BYTES_USUAL
        is_too_large = part_bytes + call_bytes > VALUE_BYTES_MAX
        if len(parts[-1]) == _PART_CALLS_MAX or (parts[-1] and is_too_large):
            parts.append([])
            part_bytes = 0
        parts[-1].append(call)
        part_bytes += call_bytes

    if len(parts) > OPEN_STEPS_MAX:
        raise ValueError(
            f"its calls need {len(parts)} steps, and at most {OPEN_STEPS_MAX} can be "
            "open; gather subtasks that each gather a share of them"
        )
    return parts


def _return_hint(function: Any) -> Any:
    """Returns the evaluated return hint of a function, or ``Any``."""
    if isinstance(function, functools.partial):
        function = function.func
    function = inspect.unwrap(function)
    if not hasattr(function, "__globals__"):
        return Any

    if sys.version_info >= (3, 14):
        import annotationlib

        annotations = annotationlib.get_annotations(
            function, format=annotationlib.Format.FORWARDREF
        )
    else:
        annotations = function.__annotations__

    hint = annotations.get("return", Any)
    if hint is Any or type(hint) is type:
        return hint

    # Evaluate no other hint, because the types of the parameters may be imported only
    # under `TYPE_CHECKING`.
    stub = SimpleNamespace(
        __annotations__={"return": hint},
        __type_params__=getattr(function, "__type_params__", ()),
    )
    return get_type_hints(stub, function.__globals__, include_extras=True)["return"]


class _Step:
    """One use of a step. Coroutines call the methods that make requests in a thread."""

    codec: Codec | None = None
    stored: StoredStep

    # The call of the step's function.
    started_at: float
    value: Any
    error: Exception | None = None

    def __init__(self, name: str, kind: StepKind, *, may_repeat: bool = False) -> None:
        attempt = current_attempt()
        # Steps in memory would silently skip the sleeps and approvals of a real job.
        if Replay.is_in_worker and not attempt.replay:
            message = (
                f"step {name!r} is outside of a job; "
                "a thread needs contextvars.copy_context()"
            )
            if Replay.of_process:
                Replay.of_process.misuse = GiveUp(message)
            raise RuntimeError(message)

        self.replay: Replay = attempt.replay or LocalReplay(attempt)
        self.name = self.replay.name_wait(name) if may_repeat else name
        self.kind = kind

    async def perform(self, action: Callable[[], T]) -> T:
        """Runs an action that may make requests in a thread."""
        # Django's connections belong to the thread that runs the job.
        self._refuse_open_transaction()
        return await offload(action)

    def _refuse_open_transaction(self) -> None:
        transaction = transactions.find_open()
        if transaction:
            raise ValueError(
                f"it is inside {transaction}, whose rollback would not undo the step; "
                + transactions.ADVICE
            )

    def load_if_closed(self, function: Any) -> bool:
        """Returns whether an earlier attempt has closed the step.

        It sets ``codec`` in any case, and ``stored`` if the step is closed.
        """
        self._refuse_open_transaction()
        self.codec = _find_codec(function)

        stored = self.replay.find_closed(self.name, self.kind)
        if stored is None:
            self.replay.note_handled_error(self.name)
            return False

        self.stored = stored
        return True

    def check_contact(self) -> None:
        """Waits for the cluster if this attempt may have lost its run."""
        if self.replay.may_be_stale:
            self.replay.submit({"name": self.name, "check": True})

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Surrounds the step's function, and keeps its exception."""
        key = self.replay.key_of(self.name)
        token = KEY.set(key)
        self.started_at = time.monotonic()

        try:
            yield
        except Exception as error:
            self.error = error
            return
        finally:
            KEY.reset(token)

        if inspect.iscoroutine(self.value):
            self.value.close()
            raise TypeError("its function is async; use await steps.arun")
        if inspect.isgenerator(self.value) or inspect.isasyncgen(self.value):
            raise TypeError("its function is a generator, which has not run")

        transaction = transactions.find_open(key)
        if transaction:
            raise ValueError(f"it has left {transaction} open; {transactions.ADVICE}")
        transactions.hand_over(key)

    def describe_outcome(self) -> StepRequest:
        """Returns the request that stores the function's value or exception."""
        ran_ms = int(1000 * (time.monotonic() - self.started_at))
        request: StepRequest = {"name": self.name, "ran_ms": ran_ms}

        # This error is a message to a language model, and so an outcome of the step.
        if isinstance(self.error, _model_retry_class() or ()):
            message = {_MODEL_RETRY: str(self.error)}
            self.error = None
            request["value"] = {"$type": "any", "value": message}
        elif self.error is None:
            request["value"] = encode_value(self.value, self.codec)
        elif isinstance(unwrap_decision(self.error), Snooze):
            self.replay.end_attempt(self.error)
        elif self.replay.attempt.passes_step_errors:
            self.replay.pass_error(self.error)
        else:
            cause = cause_of(self.error)
            request["error"] = describe_error(cause)
            request["error_type"] = type_of_error(cause)
            if not self.replay.attempt.may_retry(self.error):
                request["retry"] = False
        return request

    def keep_outcome(self, stored: StoredStep) -> None:
        """Takes the stored step. Ends the attempt if the step gets another try."""
        self.stored = stored
        if self.error is not None and self.stored["state"] == "retrying":
            self.replay.end_attempt(self.error)

        # The cluster counts the tries anew after each stored step.
        self.replay.context.try_number = 1

    def read(self) -> Any:
        """Returns the value of the closed step, or raises its failure."""
        if self.stored["state"] == "failed":
            message = f"step {self.name!r}: {self.stored['error']}"
            error_type = self.stored.get("error_type", "")
            raise StepFailed(message, error_type=error_type) from self.error

        value = json.loads(self.stored["value_json"] or "null")
        return decode_value(self.name, value, self.codec)

    def decide_patch(self) -> bool:
        """Returns whether the run takes new steps here, and stores that decision."""
        is_new = not self.replay.has_steps_ahead()
        self._open({"name": self.name, "value": is_new}, has_effect=False)
        return bool(self.read())

    def sleep(self, duration: Duration | datetime) -> None:
        """Suspends the attempt, unless the sleep is over."""
        if isinstance(duration, datetime):
            if duration.tzinfo is None:
                raise ValueError(f"{duration} has no time zone")
            duration = duration.astimezone(UTC) - datetime.now(UTC)

        self._open({"name": self.name, "sleep": format_delay(duration)})

    def wait(
        self,
        hints: Mapping[str, Any],
        timeout: Duration,
        has_default: bool,
        prompt: str,
    ) -> tuple[str, Any] | None:
        """Returns the name and value of the answer, or suspends the attempt.

        After the timeout, it returns ``None`` if the wait has a default.
        """
        if not 1 <= len(hints) <= _WAIT_NAMES_MAX:
            raise ValueError(f"expected 1 to {_WAIT_NAMES_MAX} names of answers")
        for name in hints:
            check_name(name)

        codecs = {name: codec_of(hint) for name, hint in hints.items()}
        schemas = {name: answer_schema(hint) for name, hint in hints.items()}
        if len(to_json(schemas)) > _SCHEMA_BYTES_MAX:
            schemas = dict.fromkeys(hints)

        request: StepRequest = {
            "name": self.name,
            "timeout": format_delay(timeout),
            "prompt": prompt,
            "boolean": all(hint is bool for hint in hints.values()),
            "answers": schemas,
        }
        self._open(request)

        while self.stored["state"] != "timed_out":
            name = self.stored.get("answer_name", "")
            if name not in codecs:
                raise ValueError(f"it has the answer {name!r}, and no longer takes it")

            try:
                value = json.loads(self.stored["value_json"] or "null")
                return name, codecs[name].decode("value", value)
            except ValueError as error:
                self._drop_answer(request, error)

        if not has_default:
            raise StepTimeout(f"step {self.name!r} got no answer in time")
        return None

    def _drop_answer(self, request: StepRequest, error: ValueError) -> None:
        """Lets the wait go on. Raises ``error`` if the run has acted on the answer."""
        number = self.stored.get("answer_number") or 0
        unfit: StepRequest = {
            **request,
            "unfit_answer": number,
            "unfit_reason": describe_error(error),
        }

        if not self.replay.has_steps_ahead():
            self._keep_or_suspend(self.replay.submit(unfit))
        if self.stored.get("answer_number") == number:
            raise error

    def gather(self, calls: Sequence[Call[Any]]) -> list[Any]:
        """Returns the results of the subtasks, or suspends the attempt."""
        self._refuse_open_transaction()
        parts = _split(calls)
        if self.replay.exists(f"{self.name}#{len(parts) + 1}"):
            raise ValueError(f"it had more calls, and now has {len(calls)}")

        stored_parts = []
        for number, part in enumerate(parts, 1):
            name = self.name if number == 1 else f"{self.name}#{number}"
            if number > 1:
                self.replay.claim_name(name)

            closed = self.replay.find_closed(name, self.kind)
            if closed and len(closed["subtasks"]) != len(part):
                count = len(closed["subtasks"])
                raise ValueError(f"it had {count} calls, and now has {len(part)}")
            stored_parts.append(closed or self._start_subtasks(name, part))

        for stored in stored_parts:
            self._keep_or_suspend(stored)
        subtasks = [subtask for part in stored_parts for subtask in part["subtasks"]]
        return self._read_results(calls, subtasks)

    def _start_subtasks(self, name: str, calls: Sequence[Call[Any]]) -> StoredStep:
        def submit(documents: Sequence[Mapping[str, Any]]) -> StoredStep:
            return self.replay.submit({"name": name, "calls": documents}, calls)

        if not calls:
            return submit([])
        return internals_of(calls[0].job.app).send(calls, submit)

    def _read_results(
        self, calls: Sequence[Call[Any]], subtasks: Sequence[Subtask]
    ) -> list[Any]:
        """Returns the results of a closed gather, or raises its first failure."""
        results: list[Any] = []
        errors: list[str | None] = []
        for call, subtask in zip(calls, subtasks, strict=True):
            if subtask["state"] == "finished":
                results.append(self._read_result(call, subtask))
                errors.append(None)
            else:
                results.append(None)
                errors.append(subtask["error"] or "failed")

        for subtask, error in zip(subtasks, errors, strict=True):
            if error:
                message = f"step {self.name!r}: {error}"
                error_type = subtask.get("error_type", "")
                raise StepFailed(message, results, errors, error_type=error_type)

        return results

    def _read_result(self, call: Call[Any], subtask: Subtask) -> Any:
        result = json.loads(subtask["result"] or "null")
        if is_unstored(result):
            return decode_value(self.name, result, None)
        return internals_of(call.job).decode_result(result)

    def _open(self, request: StepRequest, *, has_effect: bool = True) -> None:
        self._refuse_open_transaction()
        closed = self.replay.find_closed(self.name, self.kind, has_effect=has_effect)
        self._keep_or_suspend(closed or self.replay.submit(request))

    def _keep_or_suspend(self, step: StoredStep) -> None:
        if step["state"] == "open":
            self.replay.end_attempt(Suspension(0, f"awaits step {self.name!r}"))
        self.stored = step
