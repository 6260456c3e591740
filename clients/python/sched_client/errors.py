"""Exceptions, with one class for each kind of error."""

from collections.abc import Sequence
from typing import Any

__all__ = [
    "CredentialsError",
    "Denied",
    "Invalid",
    "JobCancelled",
    "JobFailed",
    "NameTaken",
    "NotFound",
    "Overloaded",
    "PartlyEnqueued",
    "Refused",
    "ResultNotStored",
    "SchedError",
    "Unauthenticated",
    "Unreachable",
    "Untrusted",
    "WrongArguments",
    "WrongState",
]


class SchedError(Exception):
    """Base class of this package's errors."""


class WrongArguments(SchedError, TypeError):
    """The arguments do not fit the job's signature, or have more than 1 MiB.

    Nothing was enqueued.
    """


class PartlyEnqueued(SchedError):
    """``enqueue_many`` has failed after the cluster accepted the first calls.

    ``runs`` has their ids, and ``__cause__`` is the error.
    """

    def __init__(self, message: str, runs: Sequence[str] = ()) -> None:
        """Creates the exception.

        Args:
            message: What has happened.
            runs: Ids of the calls that are enqueued.
        """
        super().__init__(message)
        self.runs = runs
        """Ids of the calls that are known to be enqueued, in their order."""


class JobFailed(SchedError):
    """The job has ended without a result, or is LOST.

    The message gives the reason, and a note holds the end of the job's output.
    """


class JobCancelled(JobFailed):
    """The job was cancelled."""


class ResultNotStored(SchedError):
    """The job has finished, but its result is not stored.

    The result had more than 1 MiB, could not be encoded as JSON, or did not fit its
    type hint.
    """


class Unreachable(SchedError):
    """No node has responded within the client's deadline.

    Further requests raise this at once, until the cluster is back.
    """

    def __init__(self, message: str, outcome_unknown: bool = False) -> None:
        """Creates the exception.

        Args:
            message: What has happened.
            outcome_unknown: Whether a change may have been made.
        """
        super().__init__(message)
        self.outcome_unknown = outcome_unknown
        """Whether a change may have been made.

        A call with a ``request_id`` is safe to repeat in either case.
        """


class CredentialsError(SchedError):
    """There is no usable token to authenticate with. Nothing was sent."""


class Untrusted(SchedError):
    """The server does not belong to the token's cluster.

    The client has not sent the token to this server.
    """


class Refused(SchedError):
    """The cluster has rejected the request. The message says what it would accept."""

    def __init__(self, http_error: dict[str, Any]) -> None:
        """Creates the exception.

        Args:
            http_error: JSON of an error response, with ``status``, ``code`` and
                ``detail``.
        """
        super().__init__(http_error)

        self.http_error = http_error
        """The JSON of the node's response, as in RFC 9457."""
        self.status: int = http_error["status"]
        """HTTP status of the response."""
        self.code: str = http_error["code"]
        """Code for programs, such as ``"not_found"`` or ``"overloaded"``."""
        self.field: str = http_error.get("field", "")
        """The field of the request that is wrong. Empty if the node names none."""
        self.field_error: str = http_error.get("field_error", "")
        """What is wrong with ``field``, without the field's name."""

        self.retry_after: float = http_error.get("retry_after_ms", 0) / 1000
        """Seconds to wait before trying again, or 0 if the node names no time."""
        self.is_temporary = self.status in (429, 502, 503, 504)
        """Whether the same request may succeed later."""

    def __str__(self) -> str:
        """Returns the node's explanation."""
        return str(self.http_error["detail"])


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
    """The token's role or namespaces, or the namespace's rules, forbid the request."""


class Overloaded(Refused):
    """A limit is reached. Try again after ``retry_after`` seconds."""
