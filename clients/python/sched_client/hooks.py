"""Calls the hooks of an application. A hook that surrounds something is a generator with one ``yield``, like a pytest fixture."""

import inspect
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any

log = logging.getLogger("sched_client")

#: The job that the cluster calls after the last failure of any other job in the same application.
FAILURE_JOB = "on_failure"
#: Maximum size of the names and values of a call's headers.
HEADER_BYTES_MAX = 4096

Hook = Callable[..., AbstractContextManager[object]]


@dataclass(frozen=True)
class Failure:
    """A run that has failed for good."""

    job: str
    run: str
    args: Any
    """The arguments as JSON values, by name. ``None`` for a run of the job's own schedule."""
    reason: str
    """For example ``KeyError in charge (shop.py:42): 'card'``, or ``exceeded its time limit of 2 s``."""


@dataclass
class Hooks:
    """The hooks of an application. Of those that surround something, the first one is the outermost."""

    enqueue: list[Hook] = field(default_factory=list)
    attempt: list[Hook] = field(default_factory=list)
    process: list[Hook] = field(default_factory=list)
    failure: list[Callable[[Failure], object]] = field(default_factory=list)


def to_hook(function: Callable[..., Iterator[object]]) -> Hook:
    if not inspect.isgeneratorfunction(function):
        raise TypeError(f"{function!r}: expected a function that yields once, and is not async")
    return contextmanager(function)


@contextmanager
def around(hooks: Sequence[Hook], *arguments: object) -> Iterator[None]:
    """Runs a block inside hooks. A hook can replace the block's exception with another, but cannot make the block succeed."""
    if not hooks:
        yield
        return
    with hooks[0](*arguments):
        try:
            with around(hooks[1:], *arguments):
                yield
            return
        except BaseException as error:
            failure = error
            raise
    raise failure


@contextmanager
def logging_errors(hook: Hook, *arguments: object) -> Iterator[None]:
    """Runs a block inside a hook whose errors are only logged."""

    def step(method: Callable[..., object], *values: object) -> None:
        try:
            method(*values)
        except Exception:
            log.exception("a hook around an enqueue has failed")

    stack = ExitStack()
    step(lambda: stack.enter_context(hook(*arguments)))
    try:
        yield
    except BaseException as error:
        step(stack.__exit__, type(error), error, error.__traceback__)
        raise
    step(stack.close)


def fit_headers(headers: dict[str, str]) -> dict[str, str]:
    """Returns the headers as texts. Leaves out the largest ones if the cluster would refuse the call because of them."""
    fitting, space = {}, HEADER_BYTES_MAX
    for name, value in sorted(((str(name), str(value)) for name, value in headers.items()), key=lambda header: len(header[1])):
        if (space := space - len((name + value).encode())) >= 0:
            fitting[name] = value
        else:
            log.error("the header %r is left out: the headers of a call have at most %d bytes", name, HEADER_BYTES_MAX)
    return fitting
