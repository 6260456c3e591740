"""Client and remote worker of the sched replicated task scheduler.

>>> from sched_client import Client
>>> from sched_client.tasks import SampleOneShotTask
>>> client = Client()  # doctest: +SKIP
>>> client.enqueue(SampleOneShotTask())  # doctest: +SKIP
Accepted(id=1, …)
"""

from . import access, errors, tasks
from .client import Accepted, Client, Progress, Run, SpoolOp, Status, TaskInfo
from .errors import SchedError
from .worker import Cancelled, Job, Snooze, Worker

__all__ = [
    "Accepted",
    "Cancelled",
    "Client",
    "Job",
    "Progress",
    "Run",
    "SchedError",
    "Snooze",
    "SpoolOp",
    "Status",
    "TaskInfo",
    "Worker",
    "access",
    "errors",
    "tasks",
]
