"""Interprets and describes the exceptions that jobs raise."""

import traceback

from ..context import GiveUp, Retry, Snooze, StepFailed

#: Maximum size of a reason or message, in bytes. The whole traceback is still available
#: in the attempt's output.
TEXT_BYTES_MAX = 1000


class Discard(Exception):
    """Ends a run as neither a success nor a failure. Its message says why."""


def unwrap_decision(error: BaseException) -> BaseException:
    """Unwraps an exception group that has only ``Snooze``, ``Retry`` and ``GiveUp``.

    These three are *decisions*: a job raises one to say how its run goes on. A task
    group wraps them in an exception group. If there are several, ``GiveUp`` takes
    precedence, and otherwise the first. Other exceptions are returned unchanged.
    """
    while isinstance(error, BaseExceptionGroup):
        _, other_errors = error.split((Snooze, Retry, GiveUp))
        if other_errors is not None:
            break

        decisions = error.subgroup(GiveUp) or error
        error = decisions.exceptions[0]
    return error


def cause_of(error: BaseException) -> BaseException:
    """Returns the error that explains a failed try."""
    error = unwrap_decision(error)
    if isinstance(error, Retry):
        return error.__cause__ or error
    return error


def type_of_error(error: BaseException) -> str:
    """Returns the name of the class by which the cluster groups this error."""
    # A failed step gives the class of its own error.
    if isinstance(error, StepFailed) and error.error_type:
        return error.error_type
    return shorten(type(error).__name__)


def describe_error(error: BaseException, place: str = "") -> str:
    """Returns a sentence such as ``KeyError in charge (shop.py:42): 'card'``.

    Unlike ``str(error)``, this works even if the exception's ``__str__`` raises.
    """
    origin = type_of_error(error)
    if place:
        origin += f" in {place}"

    message = traceback.TracebackException(type(error), error, None)
    return shorten(f"{origin}: {message}".removesuffix(": "))


def shorten(text: object) -> str:
    """Returns the start of a text, as valid Unicode of at most ``TEXT_BYTES_MAX``."""
    encoded = str(text).encode(errors="backslashreplace")
    return encoded[:TEXT_BYTES_MAX].decode(errors="ignore")
