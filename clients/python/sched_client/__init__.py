"""Typed background jobs on the sched replicated task scheduler.

Begin with :class:`App`.
"""

from . import errors, steps
from .app import App, Failure
from .client import Client
from .context import Context, GiveUp, Retry, Snooze, StepFailed, StepTimeout, Stopped
from .errors import JobCancelled, JobFailed, ResultNotStored, SchedError, WrongArguments
from .job import Call, Handle, Job, Status, current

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
