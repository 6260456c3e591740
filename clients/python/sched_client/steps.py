"""Steps are named values of a run that are written once.

After a wait or a failure, a job starts from the top, and its closed steps return their
values at once. So code outside of steps runs in each attempt.

Without a cluster, each step has one try, subtasks run in place, sleeps are skipped, and
a wait without an answer times out at once.
"""

import functools
import inspect
import json
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, TypeVar, cast, get_type_hints, overload

from ._internal.access import internals_of
from ._internal.attempt import current_attempt
from ._internal.encoding import (
    Codec,
    Duration,
    check_size,
    codec_of,
    format_delay,
    to_json,
)
from ._internal.failures import cause_of, describe_error, type_of_error, unwrap_decision
from ._internal.protocol import StepKind, StepRequest, StoredStep
from ._internal.replay import KEY, Replay, Suspension
from ._internal.threads import offload
from .context import Snooze, StepFailed, StepTimeout
from .job import Call, P

# `key` is left out, because it exists only inside of a step, and `import *` would fail.
__all__ = [
    "agather",
    "arun",
    "asleep",
    "await_answer",
    "gather",
    "run",
    "sleep",
    "wait",
]

T = TypeVar("T")
D = TypeVar("D")

#: Maximum size of a step's value.
VALUE_BYTES_MAX = 64 * 1024

key: str
"""The key of the step whose function is running: the run's key, ``/`` and its name.

A step can run twice, so give this to systems that must act once. Outside of a step's
function, reading it raises ``AttributeError``.
"""


def __getattr__(name: str) -> str:
    if name != "key" or not KEY.get():
        raise AttributeError(f"steps.{name} does not exist here")
    return KEY.get()


def run(name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Calls a function and stores its value, unless an earlier attempt has done so.

    An exception of the function ends the attempt, and the job cannot catch it. The
    job's ``tries`` count for each step. The function runs twice if its worker dies
    before the value is stored, so use :data:`key` as an idempotency key.

    Args:
        name: Name of the step, unique in the run.
        function: The work. Its value can have up to 64 KiB as JSON.
        *args: The function's positional arguments.
        **kwargs: The function's keyword arguments.

    Returns:
        The stored value, as the type of the function's return hint.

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
        is_closed = step.load_if_closed(function)
        if not is_closed:
            with step.calling():
                step.value = function(*args, **kwargs)
            step.store()

        return cast(T, step.read())


async def arun(
    name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
) -> T:
    """Async version of :func:`run`, for an ``async`` function.

    Steps can run at once with ``asyncio.gather`` or a ``TaskGroup``. Do not race them,
    because a later attempt may see another winner.

    Args:
        name: Name of the step, unique in the run.
        function: The work. Its value can have up to 64 KiB as JSON.
        *args: The function's positional arguments.
        **kwargs: The function's keyword arguments.

    Returns:
        The stored value, as the type of the function's return hint.

    Raises:
        StepFailed: The function has raised an exception in its last try.
        RuntimeError: The thread does not have the job's context variables.
    """
    step = _Step(name, "run")
    async with step.replay.astep(name):
        is_closed = await offload(lambda: step.load_if_closed(function))
        if not is_closed:
            with step.calling():
                step.value = await function(*args, **kwargs)
            await offload(step.store)

        return cast(T, step.read())


def sleep(name: str, duration: Duration) -> None:
    """Suspends the job for some time. The job holds no slot meanwhile.

    Args:
        name: Name of the step, unique in the run.
        duration: Length of the sleep, such as ``"7d"``, a ``timedelta`` or seconds.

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


async def asleep(name: str, duration: Duration) -> None:
    """Async version of :func:`sleep`.

    Args:
        name: Name of the step, unique in the run.
        duration: Length of the sleep, such as ``"7d"``, a ``timedelta`` or seconds.

    Raises:
        RuntimeError: The thread does not have the job's context variables.
    """
    step = _Step(name, "sleep")
    async with step.replay.astep(name):
        await offload(lambda: step.sleep(duration))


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
    """Suspends the job until the step is answered. The job holds no slot meanwhile.

    :meth:`Handle.answer`, :meth:`Job.answer`, ``schedcli answer`` and the dashboard
    give answers. The first one wins, even if it arrives before the job waits.

    Args:
        name: Name of the step, unique in the run.
        hint: Type of the answer. By default it is any JSON value. An answer of another
            type fails the run.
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
    step = _Step(name, "wait")
    with step.replay.step(name):
        return step.wait(hint, timeout, default, prompt)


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
        name: Name of the step, unique in the run.
        hint: Type of the answer. By default it is any JSON value. An answer of another
            type fails the run.
        timeout: Longest wait, such as ``"3d"``, a ``timedelta`` or seconds.
        default: The value to return after the timeout, in place of an exception.
        prompt: A question for people. It opens a problem, which the channels announce.

    Returns:
        The answer as the type ``hint``, or else ``default``.

    Raises:
        StepTimeout: No answer came in time, and there is no ``default``.
        RuntimeError: The thread does not have the job's context variables.
    """
    step = _Step(name, "wait")
    async with step.replay.astep(name):
        return await offload(lambda: step.wait(hint, timeout, default, prompt))


def gather(name: str, calls: Iterable[Call[T]]) -> list[T]:
    """Starts calls as subtasks, and suspends the job until all have ended.

    The job holds no slot meanwhile.

    Args:
        name: Name of the step, unique in the run.
        calls: Up to 1,000 calls from :meth:`Job.prepare`, without a ``key``. A result
            above 16 KiB counts as a failure.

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


async def agather(name: str, calls: Iterable[Call[T]]) -> list[T]:
    """Async version of :func:`gather`.

    Args:
        name: Name of the step, unique in the run.
        calls: Up to 1,000 calls from :meth:`Job.prepare`, without a ``key``. A result
            above 16 KiB counts as a failure.

    Returns:
        The results, in the order of the calls.

    Raises:
        StepFailed: A subtask has failed. The exception has all results and errors.
        RuntimeError: The thread does not have the job's context variables.
    """
    calls = list(calls)
    step = _Step(name, "gather")
    async with step.replay.astep(name):
        return await offload(lambda: step.gather(calls))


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

    # Evaluate no other hint, because the types of the parameters may be imported only
    # under `TYPE_CHECKING`.
    stub = SimpleNamespace(
        __annotations__={"return": annotations.get("return", Any)},
        __type_params__=getattr(function, "__type_params__", ()),
    )
    return get_type_hints(stub, function.__globals__, include_extras=True)["return"]


class _Step:
    """One use of a step. Coroutines call the methods that make requests in a thread."""

    codec: Codec
    stored: StoredStep

    # The call of the step's function.
    started_at: float
    value: Any
    error: Exception | None = None

    def __init__(self, name: str, kind: StepKind) -> None:
        attempt = current_attempt()
        # Steps in memory would silently skip the sleeps and approvals of a real job.
        if Replay.is_in_worker and not attempt.replay:
            raise RuntimeError(
                f"step {name!r} is outside of a job; "
                "a thread needs contextvars.copy_context()"
            )

        self.name = name
        self.kind = kind
        self.replay: Replay = attempt.replay or Replay(attempt)

    def load_if_closed(self, function: Any) -> bool:
        """Returns whether an earlier attempt has closed the step.

        It sets ``codec`` in any case, and ``stored`` if the step is closed.
        """
        # Read the return hint first, so that a wrong one is noticed before the function
        # has effects.
        self.codec = codec_of(_return_hint(function))

        stored = self.replay.find_closed(self.name, self.kind)
        if stored is None:
            return False

        self.stored = stored
        return True

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Surrounds the step's function, and keeps its exception."""
        token = KEY.set(f"{self.replay.context.key}/{self.name}")
        self.started_at = time.monotonic()

        try:
            yield
        except Exception as error:
            self.error = error
        finally:
            KEY.reset(token)

    def store(self) -> None:
        """Stores the function's value or exception."""
        ran_ms = int(1000 * (time.monotonic() - self.started_at))
        request: StepRequest = {"name": self.name, "ran_ms": ran_ms}

        if self.error is None:
            request["value"] = self._encode_value()
        elif isinstance(unwrap_decision(self.error), Snooze):
            self.replay.end_attempt(self.error)
        else:
            cause = cause_of(self.error)
            request["error"] = describe_error(cause)
            request["error_type"] = type_of_error(cause)
            if not self.replay.attempt.may_retry(self.error):
                request["retry"] = False

        self.stored = self.replay.submit(request)
        if self.error is not None and self.stored["state"] == "retrying":
            self.replay.end_attempt(self.error)

        # The cluster counts the tries anew after each stored step.
        self.replay.context.try_number = 1

    def _encode_value(self) -> Any:
        value = self.codec.encode("value", self.value)
        size = len(to_json(value))
        if size > VALUE_BYTES_MAX:
            raise ValueError(f"value: has {size} bytes, at most 64 KiB")
        return value

    def read(self) -> Any:
        """Returns the value of the closed step, or raises its failure."""
        if self.stored["state"] == "failed":
            message = f"step {self.name!r}: {self.stored['error']}"
            error_type = self.stored.get("error_type", "")
            raise StepFailed(message, error_type=error_type) from self.error

        value = json.loads(self.stored["value_json"] or "null")
        return self.codec.decode("value", value)

    def sleep(self, duration: Duration) -> None:
        """Suspends the attempt, unless the sleep is over."""
        self._open({"name": self.name, "sleep": format_delay(duration)})

    def wait(self, hint: Any, timeout: Duration, default: Any, prompt: str) -> Any:
        """Returns the answer or the default, or suspends the attempt."""
        self.codec = codec_of(hint)
        request: StepRequest = {
            "name": self.name,
            "timeout": format_delay(timeout),
            "prompt": prompt,
            "boolean": hint is bool,
        }
        self._open(request)

        if self.stored["state"] != "timed_out":
            return self.read()
        if default is ...:
            raise StepTimeout(f"step {self.name!r} got no answer in time")
        return default

    def gather(self, calls: Sequence[Call[Any]]) -> list[Any]:
        """Returns the results of the subtasks, or suspends the attempt."""
        if not all(isinstance(call, Call) for call in calls):
            raise TypeError("expected calls from job.prepare()")

        closed = self.replay.find_closed(self.name, self.kind)
        self._keep_or_suspend(closed or self._start_subtasks(calls))
        return self._read_results(calls)

    def _start_subtasks(self, calls: Sequence[Call[Any]]) -> StoredStep:
        def submit(documents: Sequence[Mapping[str, Any]]) -> StoredStep:
            check_size("calls", documents)
            return self.replay.submit({"name": self.name, "calls": documents}, calls)

        if not calls:
            return submit([])
        return internals_of(calls[0].job.app).send(calls, submit)

    def _read_results(self, calls: Sequence[Call[Any]]) -> list[Any]:
        """Returns the results of a closed gather, or raises its first failure."""
        subtasks = self.stored["subtasks"]
        if len(subtasks) != len(calls):
            raise ValueError(f"it had {len(subtasks)} calls, and now has {len(calls)}")

        results: list[Any] = []
        errors: list[str | None] = []
        for call, subtask in zip(calls, subtasks, strict=True):
            if subtask["state"] == "finished":
                result = json.loads(subtask["result"] or "null")
                results.append(internals_of(call.job).decode_result(result))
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

    def _open(self, request: StepRequest) -> None:
        closed = self.replay.find_closed(self.name, self.kind)
        self._keep_or_suspend(closed or self.replay.submit(request))

    def _keep_or_suspend(self, step: StoredStep) -> None:
        if step["state"] == "open":
            self.replay.end_attempt(Suspension(0, f"awaits step {self.name!r}"))
        self.stored = step
