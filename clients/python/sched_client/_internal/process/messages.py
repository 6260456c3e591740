"""The messages between a worker and its child processes.

A message is a line of JSON: an array with the name of its class, and then its fields.
Each job needs at least two messages, so they are named tuples, and are not validated.
"""

import signal
from typing import Any, Literal, NamedTuple, TypedDict, get_args

import pydantic_core

from ..app_state import WorkerEvent
from ..protocol import Assignment, Outcome

#: The results of ``JobDefinition.describe``, by the name of the job.
JobDescriptions = dict[str, Any]
#: Where a job runs: alone in the main thread, in the event loop, or in a thread.
Mode = Literal["plain", "async", "thread"]

#: The signal that a child gets when the alarm of its `TimeLimits` is due.
ALARM_SIGNAL = signal.SIGUSR1


class CeleryFlags(TypedDict):
    """The flags of the verb ``celery`` that the application's process needs."""

    hostname: str | None
    queues: list[str]
    exclude_queues: list[str]
    include: list[str]
    loglevel: str
    time_limit: float | None
    soft_time_limit: float | None
    no_beat: bool


class ClientSettings(TypedDict):
    """The arguments for a client like the application's."""

    endpoints: str
    token: str | None
    namespace: str


class AppDescription(TypedDict):
    """What the parent knows of the application, which only its children import."""

    name: str
    queues: list[str]
    has_fixed_queues: bool
    labels: dict[str, str]
    async_jobs: list[str]
    jobs: JobDescriptions
    imports_jobs: bool
    has_outbox: bool
    client: ClientSettings


class Start(NamedTuple):
    """Asks the child to run an attempt."""

    assignment: Assignment
    job: str
    """The job's name in the application. It is empty for the run of a schedule."""
    mode: Mode


class Stop(NamedTuple):
    """Asks the child to stop an attempt."""

    attempt: str
    reason: str


class Drain(NamedTuple):
    """Asks the child's jobs to stop before their next step."""


class ImportJob(NamedTuple):
    """Asks the child to import a job that the application did not have at its start."""

    name: str


class RelayOutbox(NamedTuple):
    """Asks the child to relay the application's outbox."""


class Announce(NamedTuple):
    """Asks the child to tell the application of an event of the whole worker."""

    event: WorkerEvent


class StepStored(NamedTuple):
    """Answers a ``StoreStep``. The child must send a step alone that is not stored."""

    number: int
    is_stored: bool


class StoreStep(NamedTuple):
    """A request to the parent to store a step in its next batch."""

    attempt: str
    number: int
    step: str
    """An item of ``POST /v1/steps``, in JSON."""


class Lingering(NamedTuple):
    """A stopped attempt is still at work in a thread, but holds up no other job."""

    attempt: str


class Ready(NamedTuple):
    """The child has imported the application."""

    pid: int
    app: AppDescription


class JobsFound(NamedTuple):
    """The child has imported the job of an ``ImportJob``."""

    jobs: JobDescriptions


class Output(NamedTuple):
    """An attempt has written ``size`` bytes, which end with ``text``."""

    attempt: str
    text: str
    size: int


class Progress(NamedTuple):
    """An attempt has reported its progress."""

    attempt: str
    percent: int
    message: str


class TimeLimits(NamedTuple):
    """An attempt has found limits in its arguments. Both are in seconds."""

    attempt: str
    alarm: float | None
    """Time from now after which the child wants ``ALARM_SIGNAL``."""
    time_limit: float | None
    """Replaces the limit of the attempt's assignment."""


class Ended(NamedTuple):
    """The function of an attempt has returned or raised."""

    attempt: str
    outcome: Outcome
    replace_reason: str
    """Why the process must be replaced. It is empty if the process can stay."""
    has_threads: bool
    """Whether threads that jobs have started are still running."""


class Exited(NamedTuple):
    """The child has exited. A negative code names the signal that has ended it."""

    code: int


class Killed(NamedTuple):
    """The supervisor has killed the child."""


ParentMessage = Start | Stop | Drain | ImportJob | RelayOutbox | Announce | StepStored
ChildMessage = (
    Ready | JobsFound | Output | Progress | TimeLimits | StoreStep | Lingering | Ended
)
#: The supervisor cannot import this module, so it has its own copy of these names.
SupervisorMessage = Exited | Killed
Message = ParentMessage | ChildMessage | SupervisorMessage

_CLASSES = {kind.__name__: kind for kind in get_args(Message)}


def encode_message(message: Message) -> bytes:
    """Returns the line for a message."""
    # Start with a line break, because `Stopped` may have interrupted the previous
    # message in the middle of its line.
    return b"\n%b\n" % pydantic_core.to_json([type(message).__name__, *message])


class MessageReader:
    """Splits a stream into messages."""

    def __init__(self) -> None:
        self._rest = b""

    def feed(self, data: bytes) -> list[Message]:
        """Returns the messages that ``data`` completes. Skips interrupted ones."""
        *lines, self._rest = (self._rest + data).split(b"\n")

        messages = []
        for line in lines:
            if not line:
                continue
            try:
                name, *fields = pydantic_core.from_json(line)
            except ValueError:
                continue
            messages.append(_CLASSES[name](*fields))
        return messages
