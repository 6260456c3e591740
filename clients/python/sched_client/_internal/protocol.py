"""The JSON that a worker exchanges with the cluster.

Each type has the fields that this library uses. docs/openapi.json describes them, and a
test compares the two.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NotRequired, Required, TypedDict

OutcomeKind = Literal[
    "finished",
    "failed",
    "snoozed",
    "stopped",
    "crashed",
    "refused",
    "unfit",
    "terminated",
]
StepKind = Literal["run", "sleep", "wait", "gather"]
StepState = Literal["open", "retrying", "answered", "finished", "failed", "timed_out"]


class Assignment(TypedDict):
    """An attempt that the cluster asks the worker to start."""

    attempt: str
    run: str
    key: NotRequired[str]
    step_key_suffix: NotRequired[str]
    has_newer_steps: NotRequired[bool]
    name: NotRequired[str]
    attempt_number: int
    try_number: int
    scheduled_at_ms: float

    payload: NotRequired[Any]
    payload_base64: NotRequired[str]
    headers: NotRequired[Mapping[str, str]]
    params: NotRequired[Mapping[str, str]]
    inputs: NotRequired[Mapping[str, Any]]
    last_result: NotRequired[Any]
    traceparent: NotRequired[str]

    time_limit_ms: NotRequired[int]
    progress_timeout_ms: NotRequired[int]
    stop_after_ms: NotRequired[int]
    kill_after_ms: NotRequired[int]


class Outcome(TypedDict, total=False):
    """How an attempt has ended."""

    outcome: Required[OutcomeKind]
    reason: str
    error_type: str
    error_place: str
    result: Any
    retry: bool
    delay: str


class OutputTail(TypedDict, total=False):
    """The end of an attempt's output, and the size of all of it."""

    output: str
    output_size: int


class Report(Outcome, OutputTail, total=False):
    """An attempt that has ended, as a poll lists it."""

    attempt: Required[str]
    started_at_ms: int
    ended_at_ms: int


class RunningAttempt(OutputTail, total=False):
    """An attempt that runs or is prefetched, as a poll lists it."""

    attempt: Required[str]
    progress: int
    message: str


class PollRequest(TypedDict):
    """Everything that the worker offers and holds."""

    worker: str
    instance: str
    queues: list[str]
    labels: dict[str, str]
    seq: int
    slots: int
    prefetch: int
    running: list[RunningAttempt]
    ended: list[Report]
    leave: bool


class PollResponse(TypedDict):
    """The changes that the cluster asks for. All lists but ``start`` hold ids."""

    start: list[Assignment]
    stop: list[str]
    recall: list[str]
    recorded: list[str]
    send_output: list[str]


class StepRequest(TypedDict, total=False):
    """A request that stores or opens a step."""

    name: Required[str]
    attempt: str

    # The function of a step has returned or raised.
    value: Any
    error: str
    error_type: str
    retry: bool
    ran_ms: int

    # A sleep, a wait or a gather begins.
    sleep: str
    timeout: str
    prompt: str
    boolean: bool
    answers: Mapping[str, Any]
    calls: Sequence[Mapping[str, Any]]

    # A wait has taken an answer that the job cannot read.
    unfit_answer: int
    unfit_reason: str

    # Nothing is stored. The node only checks that the attempt is the current one.
    check: bool


class Subtask(TypedDict):
    """One call of a gather. Its ``result`` is a JSON text."""

    state: StepState
    result: str | None
    error: str | None
    error_type: NotRequired[str]


class StoredStep(TypedDict):
    """A step as it is stored."""

    state: StepState
    value_json: str | None
    error: str | None
    error_type: NotRequired[str]
    subtasks: list[Subtask]
    answer_name: NotRequired[str]
    answer_number: NotRequired[int | None]


class WrittenStep(StoredStep):
    """The reply to a step. With ``needs_room``, the other fields may be missing."""

    needs_room: NotRequired[bool]


class ListedStep(StoredStep):
    """An entry in the list of a run's steps."""

    name: str
    kind: StepKind
    name_in_keys: NotRequired[str]
    started_at: NotRequired[str]
    ended_at: NotRequired[str | None]
