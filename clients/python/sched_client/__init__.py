"""Typed background jobs on the sched replicated task scheduler. Begin with
:class:`App`.
"""

from . import errors, steps
from ._internal.hooks import Failure
from .app import App
from .client import Client
from .context import (
    Context,
    GiveUp,
    Retry,
    Snooze,
    StepFailed,
    StepTimeout,
    Stopped,
    current,
)
from .errors import JobCancelled, JobFailed, ResultNotStored, SchedError, WrongArguments
from .job import Call, Handle, Job, Status

__all__ = [
    "App",
    "Call",
    "Client",
    "Context",
    "Failure",
    "GiveUp",
    "Handle",
    "Job",
    "JobCancelled",
    "JobFailed",
    "ResultNotStored",
    "Retry",
    "SchedError",
    "Snooze",
    "Status",
    "StepFailed",
    "StepTimeout",
    "Stopped",
    "WrongArguments",
    "current",
    "errors",
    "steps",
]
