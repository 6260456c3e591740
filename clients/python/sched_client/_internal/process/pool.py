"""Manages a worker's child processes and the attempts that run in them.

The parent process runs no application code. The pool has a fixed number of *places*,
numbered from 0. Each is filled by a child process, which is replaced when it exits. A
child is a fork of the template (see ``template.py``), and runs below a supervisor that
can kill it (see ``supervisor.py``). A *slot* is the right to run one attempt. With more
slots than processes, ``async`` jobs and jobs in threads *share* a process, and are each
other's *neighbours*.

An attempt stays in ``Pool.held`` through these stages:

1. It waits for a slot and a process. If it is stopped now, it is reported as refused.
2. It runs in its ``child``. If it is stopped now, it gets a *verdict*: the outcome that
   the pool reports in place of the job's own (``_choose_outcome`` has the exception).
3. It has a ``report``, which the worker sends until the cluster has recorded it.

Stopping a job interrupts it at an arbitrary point, which can leave threads, processes
and half-used connections behind. So the pool replaces the job's process, and reports
the job's end only after that process's supervisor has exited. A process that must go
takes no new job, and lets the neighbours end first.
"""

from __future__ import annotations

import asyncio
import bisect
import json
import logging
import math
import os
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal, cast

from ...errors import SchedError
from ..protocol import Assignment, Outcome, OutcomeKind, OutputTail, Report
from ..step_batches import StepBatches
from .child import OUTPUT_BYTES_MAX, STOP_SIGNAL
from .messages import (
    ALARM_SIGNAL,
    Announce,
    AppDescription,
    CeleryFlags,
    Drain,
    Ended,
    Exited,
    ImportJob,
    JobDescriptions,
    JobsFound,
    Killed,
    Lingering,
    Message,
    MessageReader,
    Mode,
    Output,
    ParentMessage,
    Progress,
    Ready,
    RelayOutbox,
    Start,
    StepStored,
    Stop,
    StoreStep,
    TimeLimits,
    encode_message,
)
from .supervisor import DEADLINE, now

log = logging.getLogger("sched_client._internal.worker")

#: Longest run of a job that counts for the prefetch. A longer one gains at most a tenth
#: from a reserve, while the call of a new group key would wait behind that reserve.
QUICK_SECONDS_MAX = 0.05

#: How long a stopped job or an idle process may take to clean up before it is killed.
KILL_DELAY = 3.0
#: The worker stops starting attempts if it sent its last successful poll more than this
#: many seconds ago.
CONTACT_AGE_MAX = 4.0
#: Maximum number of remembered suspects. A suspect is a run that may have crashed or
#: blocked a shared process. It runs alone next time.
SUSPECTS_MAX = 1000
#: Time within which a job in a shared process is expected to stop. If stopping takes
#: longer, another job may be blocking the process's event loop.
PROMPT_STOP_MAX = 0.5
#: If replacing a process takes longer than this, the worker stops offering that
#: process's slots, so that other workers get the jobs.
VACANCY_MAX = 5.0
#: Initial and maximum delay before a retry, after a process has failed to import the
#: application.
IMPORT_PAUSE_MIN = 0.5
IMPORT_PAUSE_MAX = 15.0
#: The place of the extra process that relays the application's outbox, and runs no
#: jobs.
RELAY_PLACE = -1

Limit = Literal[
    "time_limit_ms", "progress_timeout_ms", "stop_after_ms", "kill_after_ms"
]


class Settings:
    """A worker's flags. The parser of the command line fills them in."""

    verb: str
    target: str
    name: str
    processes: int
    slots: int
    threads: int
    prefetch: int | None
    queue: list[str]
    label: list[list[str]]
    grace: float
    max_jobs: float
    max_memory: float
    reload: bool
    celery: CeleryFlags | None = None


@dataclass(eq=False, slots=True)
class Attempt:
    """An attempt that the cluster has assigned to this worker."""

    id: str
    assignment: Assignment
    job: str
    """The job's name in the application. It is empty for the run of a schedule."""
    mode: Mode
    turn: int
    """Waiting attempts start in the order of this number."""

    child: Child | None = None
    started_at: float = 0
    has_neighbours: bool = False
    """Other jobs have run in its process at the same time."""

    alarm_at: float = math.inf
    progressed_at: float = 0
    progress: Progress | None = None
    output: bytearray = field(default_factory=bytearray)
    output_size: int = 0

    verdict: Outcome | None = None
    """The outcome to report.

    It is set when the attempt is asked to stop, or when its report has to wait until
    its process has exited.
    """
    stopped_at: float = math.inf
    """When the attempt was asked to stop. It is infinite until then."""
    has_returned: bool = False
    """Whether the job's function has returned or raised."""
    is_lingering: bool = False
    """Whether it was stopped, and goes on in a thread that holds up no neighbour."""
    report: Report | None = None
    """The report for the cluster, set when the attempt has ended."""

    @property
    def run(self) -> str:
        """The id of the attempt's run."""
        return self.assignment["run"]

    @property
    def has_started(self) -> bool:
        """Whether the attempt was given to a process. It may have ended since."""
        return self.child is not None

    def limit(self, name: Limit) -> float:
        """Returns a limit of the attempt in seconds, or infinity if it is not set."""
        return self.assignment.get(name, math.inf) / 1000

    def set_time_limits(self, limits: TimeLimits) -> None:
        if limits.alarm:
            self.alarm_at = now() + limits.alarm
        if limits.time_limit:
            self.assignment["time_limit_ms"] = int(1000 * limits.time_limit)

    def add_output(self, output: Output) -> None:
        """Appends to the output, and keeps only as much as the nodes do."""
        self.output += output.text.encode()
        self.output_size += output.size
        del self.output[:-OUTPUT_BYTES_MAX]

    def output_tail(self) -> OutputTail:
        """Returns the fields with which a poll sends the output."""
        if not self.output_size:
            return {}

        text = self.output.decode(errors="ignore")
        return {"output": text, "output_size": self.output_size}


class Child(asyncio.BufferedProtocol):
    """The parent's handle for a child process that runs jobs.

    It holds the channel to the child, and the pipe to the child's supervisor.
    """

    channel: asyncio.Transport

    def __init__(
        self,
        deadlines: int,
        place: int,
        vacated: asyncio.Future[None],
        on_message: Callable[[Child, Message], None],
    ) -> None:
        self.pid = 0
        """The process id, or 0 until the process has imported the application."""
        self.place = place
        """Its number in the pool, which its replacement inherits."""
        self.vacated = vacated
        """Done if the replacement must start although this process still runs."""

        self.attempts: dict[str, Attempt] = {}
        self.started_count = 0
        self.thread_count = 0
        """Number of its attempts that run in threads."""
        self.is_ready = False
        """Whether it takes further jobs."""
        self.is_shared = False
        """Whether further jobs may join those that it runs."""
        self.is_damaged = False
        """Whether it has asked to be replaced."""
        self.has_threads = False
        """Whether threads that earlier jobs have started are still running."""

        self.exit_by = math.inf
        """When the supervisor kills the process, once it has been asked to exit."""
        self.is_killed = False
        self.exit_code: int | None = None
        self.closed = asyncio.Event()

        self._deadline = math.inf
        self._deadlines = deadlines
        self._on_message = on_message
        self._reader = MessageReader()
        self._buffer = bytearray(65536)

    def connection_made(self, transport: Any) -> None:
        self.channel = transport

    def get_buffer(self, sizehint: int) -> bytearray:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = bytes(self._buffer[:nbytes])
        for message in self._reader.feed(data):
            self._on_message(self, message)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()

    def send(self, message: ParentMessage) -> None:
        """Sends a message to the process."""
        self.channel.write(encode_message(message))

    def update_deadline(self, contact_at: float) -> None:
        """Tells the supervisor when to kill the process, and so revokes older times.

        That is the earliest of ``exit_by``, the end of a stopped job's time to clean
        up, and the time at which the lease of a job is about to end. A lingering job
        gets time for as long as a neighbour works.
        """
        deadline = self.exit_by
        is_in_use = self.has_unstopped_attempts
        for attempt in self.attempts.values():
            deadline = min(deadline, contact_at + attempt.limit("kill_after_ms"))

            is_spared = attempt.has_returned or (attempt.is_lingering and is_in_use)
            if not is_spared:
                deadline = min(deadline, attempt.stopped_at + KILL_DELAY)

        self._set_deadline(deadline)

    def shorten_deadline(self, deadline: float) -> None:
        """Has the supervisor kill the process at this time at the latest."""
        self._set_deadline(min(deadline, self._deadline))

    @property
    def has_unstopped_attempts(self) -> bool:
        return any(attempt.verdict is None for attempt in self.attempts.values())

    def _set_deadline(self, deadline: float) -> None:
        if deadline != self._deadline:
            with suppress(OSError):
                os.write(self._deadlines, DEADLINE.pack(deadline))
                self._deadline = deadline

    def retire(self) -> None:
        """Gives the process no more jobs, and asks it to exit if it runs none."""
        self.is_ready = False

        if not self.pid:
            # The process is still importing the application, so have it killed at once.
            self.exit_by = 0
        elif all(attempt.has_returned for attempt in self.attempts.values()):
            self.exit_by = min(self.exit_by, now() + KILL_DELAY)
            with suppress(OSError):
                self.channel.write_eof()


class Template:
    """The parent's handle for the template process, which it starts when needed."""

    def __init__(self, settings: Settings) -> None:
        self.has_imported = False
        """Whether a child of the current process has become ready."""

        self._command = [
            sys.executable,
            "-m",
            "sched_client._internal.process.template",
            settings.target,
            settings.name,
            str(2**20 * settings.max_memory),
            str(settings.threads),
            json.dumps(settings.celery),
        ]
        self._process: subprocess.Popen[bytes] | None = None
        self._requests = socket.socket(socket.AF_UNIX)
        # Nothing is written to this pipe. The kernel kills the template when it closes.
        self._lifeline: int | None = None

    async def fork(self, deadlines: int, channel: int) -> subprocess.Popen[bytes]:
        """Asks for a child, hands both descriptors over, and returns the template.

        The channel closes if the template ends before it has forked.
        """
        if self._process is None or self._process.poll() is not None:
            self._process = self._start()
        process = self._process

        try:
            while True:
                with suppress(BlockingIOError):
                    socket.send_fds(self._requests, [b"."], [deadlines, channel])
                    break
                await asyncio.sleep(IMPORT_PAUSE_MIN)
        except OSError:
            # The template has just ended.
            pass
        finally:
            os.close(deadlines)
            os.close(channel)
        return process

    def _start(self) -> subprocess.Popen[bytes]:
        self.kill()
        self.has_imported = False

        self._requests, requests = socket.socketpair()
        self._requests.setblocking(False)
        lifeline, self._lifeline = os.pipe()

        descriptors = (requests.detach(), lifeline)
        try:
            return subprocess.Popen(
                [*self._command, *map(str, descriptors)],
                stdin=subprocess.DEVNULL,
                pass_fds=descriptors,
                start_new_session=True,
            )
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def kill(self) -> None:
        """Kills the template, but none of its children."""
        self._requests.close()
        if self._process:
            self._process.kill()
        if self._lifeline is not None:
            os.close(self._lifeline)
            self._lifeline = None

    async def close(self) -> None:
        """Lets the template run the application's handlers for its exit."""
        self._requests.close()
        if self._process:
            await _wait_for_exit(self._process, KILL_DELAY)
        self.kill()


async def _wait_for_exit(
    process: subprocess.Popen[bytes], seconds: float
) -> int | None:
    """Returns the exit code of a process, or ``None`` if it does not end in time."""
    with suppress(subprocess.TimeoutExpired):
        return await asyncio.to_thread(process.wait, seconds)
    return None


class Pool:
    """Starts attempts, and enforces their limits.

    Calls ``on_change`` whenever an attempt's report is ready, or ``jobs`` has changed.
    """

    def __init__(
        self, settings: Settings, steps: StepBatches, on_change: Callable[[], None]
    ) -> None:
        self.app: asyncio.Future[AppDescription] = asyncio.Future()
        """The application's description, once all processes have imported it."""
        self.jobs: JobDescriptions = {}
        """Descriptions of the jobs by name. A further job replaces the dictionary."""
        self.held: dict[str, Attempt] = {}
        """The attempts by id, from their assignment until their report is recorded."""
        self.contact_at = now()
        """When the last successful poll was sent."""
        self.quick_count = 0
        """Number of attempts that have ended within ``QUICK_SECONDS_MAX``."""

        self.template = Template(settings)

        self._steps = steps
        self._settings = settings
        self._processes = settings.processes
        self._slots = settings.slots
        self._on_change = on_change

        self._children: list[Child] = []
        self._waiting = deque[Attempt]()
        self._running = 0
        self._running_runs: set[str] = set()
        self._suspects = deque[str](maxlen=SUSPECTS_MAX)
        # For each place without a ready process, when the wait for one began.
        self._vacant_since: dict[int, float] = {}
        self._has_announced_ready = False
        self._is_closing = False

    @property
    def slots(self) -> int:
        """Number of usable slots.

        If some child processes fail to import the application, their share of the slots
        is not counted.
        """
        processes = self._processes
        for place, since in self._vacant_since.items():
            if place != RELAY_PLACE and now() - since > VACANCY_MAX:
                processes -= 1

        return math.ceil(self._slots * processes / self._processes)

    @property
    def waiting_count(self) -> int:
        """Number of attempts that wait for a slot."""
        return len(self._waiting)

    @property
    def is_idle(self) -> bool:
        return not (self._running or self._waiting)

    def announce_ready(self) -> None:
        """Tells the application, once, that the cluster has accepted this worker."""
        if self._has_announced_ready:
            return

        ready = [child for child in self._children if child.is_ready]
        if ready:
            self._has_announced_ready = True
            ready[0].send(Announce("ready"))

    def add(self, assignment: Assignment) -> None:
        """Adds an attempt to those that wait, unless the pool already holds it."""
        id = assignment["attempt"]
        if id in self.held:
            return

        # The first assignment can come before the jobs are published.
        self.announce_ready()

        app = self.app.result()
        app_name, _, job = assignment.get("name", "").partition(".")
        if app_name != app["name"]:
            job = ""

        mode: Mode = "thread" if self._settings.threads > 1 else "plain"
        if job in app["async_jobs"]:
            mode = "async"

        attempt = Attempt(id, assignment, job, mode, self._next_turn(job))
        self.held[id] = attempt
        bisect.insort(self._waiting, attempt, key=lambda waiting: waiting.turn)

    def _next_turn(self, job: str) -> int:
        """Returns the turn for a new attempt of a job.

        Jobs take turns, so that many prefetched calls of one job do not hold up another
        job.
        """
        for attempt in reversed(self._waiting):
            if attempt.job == job:
                return attempt.turn + 1

        current_turn = self._waiting[0].turn if self._waiting else 0
        return current_turn + 1

    def find_or_add(self, id: str) -> Attempt:
        """Returns an attempt that the cluster wants back.

        The pool may never have seen it. It then gets an assignment with only its id,
        which is enough for ``stop`` to report it as refused.
        """
        self.add(cast(Assignment, {"attempt": id}))
        return self.held[id]

    def request_import(self, name: str) -> None:
        """Asks the processes to import a job that was unknown at their start.

        If one of them succeeds, the job appears in ``jobs`` later.
        """
        for child in self._children:
            if child.is_ready and self.app.result()["imports_jobs"]:
                child.send(ImportJob(name))

    def start_waiting(self) -> None:
        """Starts waiting attempts while slots are free.

        Jobs share a process only if no process is idle.
        """
        while self._waiting and self._running < self._slots:
            # Without recent contact, the cluster may have moved the waiting attempts.
            if now() - self.contact_at > CONTACT_AGE_MAX:
                return

            attempt = self._waiting[0]
            may_share = (
                attempt.mode != "plain"
                and self._slots > self._processes
                and attempt.run not in self._suspects
            )
            child = self._choose_child(may_share, attempt.mode)
            if child is None:
                return

            # An earlier attempt of the same run must end first.
            if attempt.run in self._running_runs:
                return

            self._waiting.popleft()
            child.is_shared = may_share
            self._start(attempt, child)

    def _choose_child(self, may_share: bool, mode: Mode) -> Child | None:
        """Returns the process with the fewest jobs among those that can take one."""
        threads_max = self._settings.threads if mode == "thread" else math.inf
        usable = (
            child
            for child in self._children
            if child.is_ready
            and child.thread_count < threads_max
            and (not child.attempts or (may_share and child.is_shared))
        )
        return min(usable, key=lambda child: len(child.attempts), default=None)

    def _start(self, attempt: Attempt, child: Child) -> None:
        if child.attempts:
            # Only the oldest attempt of the process can have been alone so far.
            oldest = next(iter(child.attempts.values()))
            oldest.has_neighbours = True
            attempt.has_neighbours = True

        child.attempts[attempt.id] = attempt
        child.started_count += 1
        child.is_ready = child.started_count < self._settings.max_jobs

        attempt.child = child
        attempt.started_at = now()
        attempt.progressed_at = attempt.started_at
        self._running += 1
        self._running_runs.add(attempt.run)
        if attempt.mode == "thread":
            child.thread_count += 1

        child.shorten_deadline(self.contact_at + attempt.limit("kill_after_ms"))
        child.send(Start(attempt.assignment, attempt.job, attempt.mode))

    def stop(
        self, attempt: Attempt, reason: str, outcome: OutcomeKind = "stopped"
    ) -> None:
        """Asks the attempt to stop, or refuses it if it has not started."""
        if attempt.report or attempt.verdict:
            return

        if attempt.child is None:
            self._waiting.remove(attempt)
            self._end(attempt, {"outcome": "refused", "reason": reason})
            return

        attempt.verdict = {"outcome": outcome, "reason": reason}
        attempt.stopped_at = now()

        # Give the attempt's process no further jobs, because the process may have to be
        # killed.
        attempt.child.is_shared = False
        if attempt.mode == "thread":
            # The interrupt may leave a shared connection or lock in any state.
            attempt.child.is_ready = False
        attempt.child.send(Stop(attempt.id, reason))

    def drain(self) -> None:
        """Asks the running jobs to stop before their next step."""
        for child in self._children:
            if not all(attempt.has_returned for attempt in child.attempts.values()):
                child.send(Drain())

    def refuse_beyond(self, prefetch: int) -> None:
        """Hands the last waiting attempts back, so that slow jobs do not delay them.

        Keeps enough attempts to fill the free slots, plus ``prefetch`` more.
        """
        free_slots = max(0, self.slots - self._running)
        surplus = list(self._waiting)[free_slots + prefetch :]
        for attempt in surplus:
            self.stop(attempt, "it was prefetched, and the worker is busy")

    def enforce_limits(self) -> None:
        """Stops the attempts that exceed a limit, and renews the kill deadlines."""
        instant = now()
        if not self.slots:
            self.refuse_beyond(0)

        silence = instant - self.contact_at
        for attempt in self.held.values():
            if silence >= attempt.limit("stop_after_ms"):
                self.stop(attempt, "the worker has lost contact with the cluster")

        for child in self._children:
            for attempt in child.attempts.values():
                self._check_attempt(child, attempt, instant)

            # A shared process that takes no more jobs must not idle its other slots
            # while its last job runs.
            is_winding_down = not child.is_ready and any(
                attempt.mode != "plain" and not attempt.verdict
                for attempt in child.attempts.values()
            )
            if is_winding_down and not child.vacated.done():
                child.vacated.set_result(None)

            child.update_deadline(self.contact_at)

    def _check_attempt(self, child: Child, attempt: Attempt, instant: float) -> None:
        """Stops an attempt that exceeds a limit, and follows up on an earlier stop."""
        time_limit = attempt.limit("time_limit_ms")
        if instant - attempt.started_at >= time_limit and not attempt.verdict:
            self.stop(attempt, f"exceeded its time limit of {time_limit:g} s", "failed")
            self._amend_verdict(attempt, "on_time_limit")

        if instant >= attempt.alarm_at:
            attempt.alarm_at = math.inf
            with suppress(ProcessLookupError, PermissionError):
                os.kill(child.pid, ALARM_SIGNAL)

        progress_timeout = attempt.limit("progress_timeout_ms")
        if instant - attempt.progressed_at >= progress_timeout:
            self.stop(attempt, f"no progress for {progress_timeout:g} s", "failed")

        verdict = attempt.verdict
        if not verdict or attempt.has_returned or attempt.is_lingering:
            return

        # A plain job does not read the `Stop` message, so it needs a signal. Each check
        # repeats it, because the child ignores one that arrives before the job begins.
        if attempt.mode == "plain":
            with suppress(ProcessLookupError, PermissionError):
                os.kill(child.pid, STOP_SIGNAL)
            return

        # An `async` job that is slow to stop may be innocent: a neighbour may be
        # blocking the event loop. So report it as stopped, which uses no try, and run
        # it alone next time.
        is_slow_to_stop = instant > attempt.stopped_at + PROMPT_STOP_MAX
        if (
            attempt.has_neighbours
            and is_slow_to_stop
            and verdict["outcome"] == "failed"
        ):
            reason = f"{verdict['reason']}, but another job may have blocked it"
            attempt.verdict = {"outcome": "stopped", "reason": reason}
            self._suspects.append(attempt.run)

    def _amend_verdict(self, attempt: Attempt, case: str) -> None:
        """Changes an attempt's verdict as the description of its job asks."""
        amendment = self.jobs.get(attempt.job, {}).get(case)
        if attempt.verdict and amendment:
            attempt.verdict.update(amendment)

    def close(self) -> None:
        """Asks the processes to exit."""
        self._is_closing = True
        ready = [child for child in self._children if child.is_ready]
        if ready and self.app.done():
            ready[0].send(Announce("shutdown"))

        for child in self._children:
            child.retire()
        if not self.template.has_imported:
            self.template.kill()

    async def keep_place_filled(self, place: int) -> None:
        """Keeps a process running in this place, until the pool is closed.

        Raises ``SchedError`` if the first import of the application fails.
        """
        target = self._settings.target
        pause = 0.0
        processes: list[asyncio.Task[str]] = []

        while not self._is_closing:
            self._vacant_since.setdefault(place, now())
            vacated = asyncio.Future[None]()
            newest = asyncio.create_task(self._run_child(place, vacated))
            processes = [process for process in processes if not process.done()]
            processes.append(newest)

            endings: list[asyncio.Future[Any]] = [newest, vacated]
            await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)

            import_failure = newest.result() if newest.done() else ""
            if not import_failure or self._is_closing:
                pause = 0
                continue
            if not self.app.done():
                raise SchedError(f"cannot load {target}: its process {import_failure}")

            pause = min(max(2 * pause, IMPORT_PAUSE_MIN), IMPORT_PAUSE_MAX)
            log.error(
                "cannot load %s: its process %s; trying again in %g s",
                target,
                import_failure,
                pause,
            )
            await asyncio.sleep(pause)

        await asyncio.gather(*processes)

    async def _run_child(self, place: int, vacated: asyncio.Future[None]) -> str:
        """Runs a child process until it and its supervisor have exited.

        Returns how it ended if it never imported the application, and otherwise an
        empty string.
        """
        channel, child_channel = socket.socketpair()
        deadline_reader, deadline_writer = os.pipe()
        os.set_blocking(deadline_writer, False)

        child = Child(deadline_writer, place, vacated, self._handle_message)
        self._children.append(child)
        try:
            template = await self.template.fork(deadline_reader, child_channel.detach())
            loop = asyncio.get_running_loop()
            await loop.create_connection(lambda: child, sock=channel)
            await child.closed.wait()
        finally:
            self._children.remove(child)
            os.close(deadline_writer)

        code = child.exit_code
        is_unborn = code is None and not (child.pid or child.is_killed)
        if is_unborn:
            code = await _wait_for_exit(template, KILL_DELAY)

        cause = "has lost its supervisor" if code is None else _describe_exit(code)
        self._end_orphans(child, cause)
        return "" if child.pid else cause

    def _handle_message(self, child: Child, message: Message) -> None:
        """Handles a message from a process. Ignores those about ended attempts."""
        match message:
            case Ended() if message.attempt in child.attempts:
                self._handle_return(child, message)
            case StoreStep():
                self._store_step(child, message)
            case Lingering() if message.attempt in child.attempts:
                child.attempts[message.attempt].is_lingering = True
                child.retire()
            case Output() if message.attempt in child.attempts:
                child.attempts[message.attempt].add_output(message)
            case Progress() if message.attempt in child.attempts:
                attempt = child.attempts[message.attempt]
                attempt.progress = message
                attempt.progressed_at = now()
            case TimeLimits() if message.attempt in child.attempts:
                child.attempts[message.attempt].set_time_limits(message)
            case Ready():
                self._handle_ready(child, message)
            case JobsFound() if message.jobs.keys() - self.jobs.keys():
                self.jobs = self.jobs | message.jobs
                self._on_change()
            case Exited():
                child.is_ready = False
                child.exit_code = message.code
            case Killed():
                child.is_ready = False
                child.is_killed = True

    def _store_step(self, child: Child, request: StoreStep) -> None:
        def reply(is_stored: bool) -> None:
            if child.exit_by == math.inf and not child.closed.is_set():
                child.send(StepStored(request.number, is_stored))

        self._steps.add(request.attempt, request.step, reply)

    def _handle_ready(self, child: Child, ready: Ready) -> None:
        """Gives work to a process that has imported the application."""
        child.pid = ready.pid
        self.template.has_imported = True
        if child.place == RELAY_PLACE:
            child.send(RelayOutbox())
            return

        child.is_ready = True
        self._vacant_since.pop(child.place, None)

        if not self.app.done():
            ready_count = sum(1 for other in self._children if other.is_ready)
            if ready_count == self._processes:
                self.app.set_result(ready.app)
                self.jobs = ready.app["jobs"]

        self.start_waiting()

    def _handle_return(self, child: Child, ended: Ended) -> None:
        """Handles the end of a job's function, whether it returned or raised.

        The attempt is normally reported at once. In these cases it may have left work
        behind, so ``_end_orphans`` reports it only after its process has exited:

        - It was stopped, and is alone in its process or has damaged it.
        - It has failed, is alone in its process, and has damaged it.

        A process is *damaged* if it asks to be replaced, for example after a leak.
        """
        attempt = child.attempts[ended.attempt]
        attempt.has_returned = True
        self._steps.forget(attempt.id)
        child.has_threads = ended.has_threads
        outcome = _choose_outcome(attempt.verdict, ended.outcome)

        is_damaged = bool(ended.replace_reason)
        if is_damaged and not child.is_damaged:
            child.is_damaged = True
            log.warning(
                "replacing a process after %s: %s", attempt.job, ended.replace_reason
            )

        is_alone = len(child.attempts) == 1
        if attempt.verdict:
            must_exit_first = is_damaged or is_alone
        else:
            must_exit_first = is_damaged and is_alone and outcome["outcome"] == "failed"

        if must_exit_first:
            # Delay the report until the process has exited, so that leftovers from this
            # attempt cannot run at the same time as the next attempt.
            attempt.verdict = outcome
            child.is_ready = False
        else:
            self._end(attempt, outcome)
            if attempt.verdict:
                # `stop` has closed the process to further jobs. Open it again, unless
                # a neighbour is being stopped too.
                others = child.attempts.values()
                child.is_shared = not any(other.verdict for other in others)

        if is_damaged or not child.is_ready:
            child.retire()
        self.start_waiting()

    def _end_orphans(self, child: Child, cause: str) -> None:
        """Reports the attempts that were running in a process that has died.

        If several jobs could have caused the crash, none of them uses up a try, and
        each of them runs in its own process next time.
        """
        orphans = list(child.attempts.values())
        has_suspect = any(attempt.run in self._suspects for attempt in orphans)

        outcome: Outcome
        if child.is_killed:
            reason = (
                "its process was killed: a lease was about to end, "
                "or another job did not stop"
            )
            outcome = {"outcome": "stopped", "reason": reason}
        elif len(orphans) > 1 or (child.has_threads and not has_suspect):
            reason = f"its process, which also ran other jobs or their threads, {cause}"
            outcome = {"outcome": "crashed", "reason": reason}
            self._suspects.extend(attempt.run for attempt in orphans)
        else:
            outcome = {"outcome": "failed", "reason": f"its process {cause}"}

        for attempt in orphans:
            if attempt.verdict is None and outcome["outcome"] == "failed":
                attempt.verdict = outcome
                self._amend_verdict(attempt, "on_crash")
            self._end(attempt, attempt.verdict or outcome)
        self.start_waiting()

    def _end(self, attempt: Attempt, outcome: Outcome) -> None:
        """Builds the attempt's report, and frees its slot if it has started."""
        report = cast(
            Report, {"attempt": attempt.id, **outcome, **attempt.output_tail()}
        )
        attempt.report = report

        if attempt.child:
            del attempt.child.attempts[attempt.id]
            self._running -= 1
            self._running_runs.discard(attempt.run)
            if attempt.mode == "thread":
                attempt.child.thread_count -= 1

            duration = now() - attempt.started_at
            if duration <= QUICK_SECONDS_MAX:
                self.quick_count += 1

            ended_at = time.time()
            report["started_at_ms"] = int(1000 * (ended_at - duration))
            report["ended_at_ms"] = int(1000 * ended_at)

            if outcome["outcome"] != "finished":
                _log_outcome(attempt, outcome)

        self._on_change()


def _describe_exit(code: int) -> str:
    if code >= 0:
        return f"exited with code {code}"
    return f"was ended by signal {-code} ({signal.strsignal(-code)})"


def _choose_outcome(verdict: Outcome | None, job_outcome: Outcome) -> Outcome:
    """Returns the outcome to report. The worker has a verdict if it stopped the job."""
    if not verdict:
        return job_outcome

    # A job that has finished although it was stopped must not run again.
    if verdict["outcome"] == "stopped" and job_outcome["outcome"] == "finished":
        return job_outcome

    # The data for the next try is kept, whatever ended the failed try.
    if job_outcome["outcome"] == "failed" and "result" in job_outcome:
        return {**verdict, "result": job_outcome["result"]}
    return verdict


def _log_outcome(attempt: Attempt, outcome: Outcome) -> None:
    kind = outcome["outcome"]

    # A job that has chosen the time and the data of its next try is on its usual way.
    is_planned_retry = "delay" in outcome and "result" in outcome
    is_trouble = kind in ("failed", "unfit") and not is_planned_retry

    level = logging.WARNING if is_trouble else logging.INFO
    name = attempt.job or attempt.assignment.get("name")
    log.log(level, "%s (run %s) %s: %s", name, attempt.run, kind, outcome["reason"])
