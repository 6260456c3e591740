"""Exceptions, with one class for each kind of error."""

from collections.abc import Sequence
from typing import Any


class SchedError(Exception):
    """Base class of this package's errors."""


class WrongArguments(SchedError, TypeError):
    """The arguments do not fit the job's signature, or are too large. Nothing was
    enqueued.
    """


class PartlyEnqueued(SchedError):
    """``enqueue_many`` has failed after the cluster accepted the first calls.
    ``runs`` has their ids, and ``__cause__`` is the error.
    """

    def __init__(self, message: str, runs: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.runs = runs


class JobFailed(SchedError):
    """The job has ended without a result, or is LOST. The message gives the reason, and
    a note holds the end of the job's output.
    """


class JobCancelled(JobFailed):
    """The job was cancelled."""


class ResultNotStored(SchedError):
    """The job has finished, but its result was too large, could not be encoded as JSON,
    or did not fit its type hint.
    """


class Unreachable(SchedError):
    """No node has responded in time."""

    def __init__(self, message: str, outcome_unknown: bool = False) -> None:
        super().__init__(message)
        self.outcome_unknown = outcome_unknown
        """Whether a change may have been made. With a ``request_id``, it is safe to repeat."""


class CredentialsError(SchedError):
    """There is no token to authenticate with, or it cannot be used. Nothing was sent."""


class Untrusted(SchedError):
    """The server does not belong to the token's cluster. The client has not sent the
    token to this server.
    """


class Refused(SchedError):
    """The cluster has rejected the request. The message says what would be accepted."""

    def __init__(self, problem: dict[str, Any]) -> None:
        super().__init__(problem)
        self.problem = problem
        """The node's problem document."""
        self.status: int = problem["status"]
        self.code: str = problem["code"]
        self.field: str = problem.get("field", "")
        self.retry_after: float = problem.get("retry_after_ms", 0) / 1000
        self.is_temporary = self.status in (429, 502, 503, 504)

    def __str__(self) -> str:
        return str(self.problem["detail"])


class NotFound(Refused):
    """There is no such task or run."""


class NameTaken(Refused):
    """The name belongs to another task."""


class WrongState(Refused):
    """The state of the task or run does not allow the request."""


class Invalid(Refused, ValueError):
    """A value is not acceptable; ``field`` names it."""


class Unauthenticated(Refused):
    """The token is unknown, revoked or expired."""


class Denied(Refused):
    """The token's role or namespaces do not permit the request, or the namespace's
    rules forbid it.
    """


class Overloaded(Refused):
    """A limit is reached. Try again after ``retry_after`` seconds."""
