"""Calls the hooks of an application.

A hook that surrounds something is a generator with one ``yield``, like a pytest
fixture. The code before the ``yield`` runs first, and the code after it runs when the
surrounded block has ended. An exception of the block is raised at the ``yield``.
"""

import inspect
import logging
from collections.abc import Callable, Generator, Iterator, Sequence
from types import TracebackType

log = logging.getLogger("sched_client")

#: The job that the cluster calls after the last failure of any other job in the same
#: application.
FAILURE_JOB = "on_failure"
#: Maximum size of the names and values of a call's headers.
HEADER_BYTES_MAX = 4096
#: Headers that describe the request which made a call. A schedule does not keep them.
TRACE_HEADERS = ("traceparent", "tracestate", "baggage", "sentry-trace")

Hook = Callable[..., Generator[object, None, None]]


class Hooks:
    """The hooks that surround something. In each list, the first is the outermost."""

    def __init__(self) -> None:
        self.enqueue: list[Hook] = []
        self.attempt: list[Hook] = []
        self.process: list[Hook] = []


def to_hook(function: Callable[..., Iterator[object]]) -> Hook:
    """Returns the function, or raises ``TypeError`` if it is not a generator."""
    if not inspect.isgeneratorfunction(function):
        raise TypeError(
            f"{function!r}: expected a function that yields once, and is not async"
        )
    return function


class around:
    """Runs a ``with`` block inside hooks.

    A hook can replace the block's exception with another, but cannot make the block
    succeed. ``contextlib`` would allow that, and it assigns to the exception, which
    fails for a frozen dataclass.
    """

    def __init__(self, hooks: Sequence[Hook], *arguments: object) -> None:
        self._hooks = hooks
        self._arguments = arguments
        self._started: list[Generator[object, None, None]] = []

    def __enter__(self) -> None:
        try:
            for hook in self._hooks:
                generator = hook(*self._arguments)
                next(generator, None)
                self._started.append(generator)
        except BaseException as error:
            self.__exit__(None, error, error.__traceback__)
            raise

    def __exit__(
        self, _: object, block_error: BaseException | None, frames: TracebackType | None
    ) -> None:
        # Resume the hooks from the innermost outwards. Each gets the latest exception,
        # which stays in force even if the hook catches it and returns.
        error = block_error
        while self._started:
            generator = self._started.pop()
            try:
                if error is None:
                    next(generator)
                else:
                    generator.throw(error)
            except StopIteration:
                pass
            except BaseException as raised:
                # Keep the hooks' frames out of the traceback of the block's error.
                if raised is block_error:
                    raised.with_traceback(frames)
                error = raised

        if error is not None and error is not block_error:
            raise error


def logging_errors(hook: Hook, *arguments: object) -> Generator[object, None, None]:
    """Wraps a hook, so that its own errors are only logged."""
    block_error = None
    try:
        with around([hook], *arguments):
            try:
                yield None
            except Exception as error:
                block_error = error
                raise
    except Exception as error:
        if error is not block_error:
            log.exception("a hook around an enqueue has failed")


def fit_headers(headers: dict[str, str]) -> dict[str, str]:
    """Returns the headers as texts.

    Leaves out the largest ones if the cluster would refuse the call because of them.
    """
    texts = [
        (str(name), str(value).encode(errors="replace").decode())
        for name, value in headers.items()
        if value is not None
    ]
    texts.sort(key=lambda header: len(header[1]))

    fitting = {}
    space = HEADER_BYTES_MAX
    for name, value in texts:
        space -= len((name + value).encode())
        if space >= 0:
            fitting[name] = value
        else:
            log.error(
                "the header %r is left out: "
                "the headers of a call have at most %d bytes",
                name,
                HEADER_BYTES_MAX,
            )
    return fitting
