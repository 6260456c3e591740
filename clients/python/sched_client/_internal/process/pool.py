"""Manages a worker's child processes and the attempts that run in them. The parent
process runs no application code.

Stopping a job interrupts it at an arbitrary point, which can leave threads, processes
and half-used connections behind. So the pool replaces the job's process, and reports
the job's end only after that process's supervisor has exited.
"""

from __future__ import annotations

import asyncio
import bisect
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
from typing import Any

from ...errors import SchedError
from . import supervisor
from .child import OUTPUT_BYTES_MAX, STOP_SIGNAL, MessageReader, encode_message
from .supervisor import DEADLINE, now

log = logging.getLogger("sched_client._internal.worker")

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
IMPORT_PAUSE_MIN, IMPORT_PAUSE_MAX = 0.5, 15.0
#: The place of the extra process that relays the application's outbox, and runs no
#: jobs.
RELAY_PLACE = -1


class Settings:
    """A worker's flags. The parser of the command line fills them in."""

    verb: str
    target: str
    name: str
    processes: int
    slots: int
    prefetch: int | None
    queue: list[str]
    label: list[list[str]]
    grace: float
    max_jobs: float
    max_memory: float
    reload: bool


@dataclass(eq=False, slots=True)
class Attempt:
    """An attempt that the cluster has assigned to this worker."""

    id: str
    start: dict[str, Any]
    turn: int
    """Waiting attempts start in the order of this number."""
    child: Child | None = None
    started_at: float = 0
    progressed_at: float = 0
    progress: dict[str, Any] = field(default_factory=dict)
    output: bytearray = field(default_factory=bytearray)
    output_size: int = 0
    verdict: dict[str, Any] | None = None
    """The outcome to report, set when the attempt is asked to stop."""
    stopped_at: float = math.inf
    has_neighbours: bool = False
    """Other jobs have run in its process at the same time."""
    has_returned: bool = False
    report: dict[str, Any] | None = None
    """The report for the cluster, set when the attempt has ended."""

    def limit(self, name: str) -> float:
        """Returns the attempt's limit with this name, in seconds. Returns infinity if
        that limit is not set.
        """
        return float(self.start.get(f"{name}_ms", math.inf)) / 1000

    def output_fields(self) -> dict[str, Any]:
        return (
            {
                "output": self.output.decode(errors="ignore"),
                "output_size": self.output_size,
            }
            if self.output_size
            else {}
        )


class Child(asyncio.BufferedProtocol):
    """The parent's handle for a child process that runs jobs. It holds the channel to
    the child, and the pipe to the child's supervisor.
    """

    channel: asyncio.Transport

    def __init__(
        self,
        deadlines: int,
        place: int,
        vacated: asyncio.Future[None],
        on_message: Callable[[Child, str, str, Any], None],
    ) -> None:
        self.pid = 0
        """The process id, or 0 until the process has imported the application."""
        self.place = place
        """Its number in the pool, which its replacement inherits."""
        self.vacated = vacated
        """Done if the process must be replaced before it has exited."""
        self.has_threads = False
        """Whether threads that earlier jobs have started are still running."""
        self.started_count = 0
        self.attempts: dict[str, Attempt] = {}
        self.is_ready = self.is_shared = self.is_killed = False
        self.exit_code: int | None = None
        self.exit_by = self._deadline = math.inf
        self._deadlines = deadlines
        self.closed = asyncio.Event()
        self._on_message = on_message
        self._reader = MessageReader()
        self._buffer = bytearray(65536)

    def connection_made(self, transport: Any) -> None:
        self.channel = transport

    def get_buffer(self, sizehint: int) -> bytearray:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        for message in self._reader.feed(bytes(self._buffer[:nbytes])):
            self._on_message(self, *message)

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()

    def update_deadline(self, contact_at: float) -> None:
        """Tells the supervisor when to kill the process. Each deadline replaces the
        previous one.
        """
        limits = (
            min(one.stopped_at + KILL_DELAY, contact_at + one.limit("kill_after"))
            for one in self.attempts.values()
        )
        if (deadline := min([self.exit_by, *limits])) != self._deadline:
            with suppress(OSError):
                os.write(self._deadlines, DEADLINE.pack(deadline))
                self._deadline = deadline

    def retire(self) -> None:
        """Stops giving jobs to the process, and asks it to exit if it is not running a
        job.
        """
        self.is_ready = False
        if not self.pid:
            self.exit_by = 0
        elif all(attempt.has_returned for attempt in self.attempts.values()):
            self.exit_by = min(self.exit_by, now() + KILL_DELAY)
            with suppress(OSError):
                self.channel.write_eof()


class Pool:
    """Starts attempts, and enforces their limits. Calls
    ``on_news`` whenever an attempt's report is ready, or ``jobs`` has changed.
    """

    def __init__(self, settings: Settings, on_news: Callable[[], None]) -> None:
        self.app: asyncio.Future[dict[str, Any]] = asyncio.Future()
        """The application's description, once all processes have imported it."""
        self.jobs: dict[str, Any] = {}
        """Descriptions of the jobs by name. The dictionary is replaced when a further job is found."""
        self.held: dict[str, Attempt] = {}
        self.contact_at = now()
        """When the last successful poll was sent."""
        self.done_count = 0
        """Attempts that have started and ended."""
        self._command = [
            sys.executable,
            "-m",
            "sched_client._internal.process.child",
            settings.target,
            settings.name,
            str(2**20 * settings.max_memory),
        ]
        self._settings = settings
        self._processes, self._slots = settings.processes, settings.slots
        self._on_news = on_news
        self._children: list[Child] = []
        self._waiting = deque[Attempt]()
        self._running = 0
        self._suspects = deque[str](maxlen=SUSPECTS_MAX)
        self._vacant_since: dict[int, float] = {}
        self._is_closing = False

    @property
    def slots(self) -> int:
        """Number of usable slots. If some child processes fail to import the
        application, their share of the slots is not counted.
        """
        missing = sum(
            now() - since > VACANCY_MAX
            for place, since in self._vacant_since.items()
            if place != RELAY_PLACE
        )
        return math.ceil(self._slots * (self._processes - missing) / self._processes)

    @property
    def is_idle(self) -> bool:
        return not (self._running or self._waiting)

    def add(self, start: dict[str, Any]) -> None:
        """Adds an attempt to those that wait. Jobs take turns, so that many prefetched
        calls of one job do not hold up another job.
        """
        if start["attempt"] not in self.held:
            app, _, job = start.get("name", "").partition(".")
            job = start["job"] = job if app == self.app.result()["name"] else ""
            start["is_async"] = job in self.app.result()["async_jobs"]
            current = self._waiting[0].turn if self._waiting else 0
            turn = 1 + next(
                (
                    one.turn
                    for one in reversed(self._waiting)
                    if one.start["job"] == job
                ),
                current,
            )
            attempt = self.held[start["attempt"]] = Attempt(
                start["attempt"], start, turn
            )
            bisect.insort(self._waiting, attempt, key=lambda one: one.turn)

    def find_job(self, name: str) -> None:
        """Asks the processes to import a job that the application did not have at its
        start.
        """
        for child in self._children:
            if child.is_ready and self.app.result()["imports_jobs"]:
                child.channel.write(encode_message("find", "", name))

    def start_waiting(self) -> None:
        """Starts waiting attempts while slots are free. Only ``async`` jobs can share a
        process, and they do so only if no process is idle.
        """
        while (
            self._waiting
            and self._running < self._slots
            and now() - self.contact_at <= CONTACT_AGE_MAX
        ):
            attempt = self._waiting[0]
            may_share = (
                attempt.start["is_async"]
                and self._slots > self._processes
                and attempt.start["run"] not in self._suspects
            )
            usable = (
                one
                for one in self._children
                if one.is_ready and (not one.attempts or (may_share and one.is_shared))
            )
            child = min(usable, key=lambda one: len(one.attempts), default=None)
            if child is None or (
                attempt.start["attempt_number"] > 1
                and self._is_running(attempt.start["run"])
            ):
                return
            if child.attempts:
                attempt.has_neighbours = next(
                    iter(child.attempts.values())
                ).has_neighbours = True
            child.attempts[attempt.id] = self._waiting.popleft()
            child.is_shared = may_share
            child.started_count += 1
            child.is_ready = child.started_count < self._settings.max_jobs
            attempt.child = child
            attempt.started_at = attempt.progressed_at = now()
            self._running += 1
            if "kill_after_ms" in attempt.start:
                child.update_deadline(self.contact_at)
            child.channel.write(encode_message("start", attempt.id, attempt.start))

    def _is_running(self, run: str) -> bool:
        return any(
            attempt.start["run"] == run
            for child in self._children
            for attempt in child.attempts.values()
        )

    def stop(self, attempt: Attempt, reason: str, outcome: str = "stopped") -> None:
        """Asks the attempt to stop if it is running, or refuses it if it has not
        started.
        """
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
        attempt.child.channel.write(encode_message("stop", attempt.id, reason))

    def drain(self) -> None:
        """Asks the running jobs to stop before their next step."""
        for child in self._children:
            if not all(attempt.has_returned for attempt in child.attempts.values()):
                child.channel.write(encode_message("drain", "", None))

    def refuse_beyond(self, prefetch: int) -> None:
        """Hands the last waiting attempts back to the cluster, so that they do not wait
        behind slow jobs. Keeps enough attempts to fill the free slots, plus
        ``prefetch`` more.
        """
        for attempt in list(self._waiting)[
            max(0, self.slots - self._running) + prefetch :
        ]:
            self.stop(attempt, "it was prefetched, and the worker is busy")

    def enforce_limits(self) -> None:
        instant = now()
        silence = instant - self.contact_at
        if not self.slots:
            self.refuse_beyond(0)
        for attempt in self.held.values():
            if silence >= attempt.limit("stop_after"):
                self.stop(attempt, "the worker has lost contact with the cluster")
        for child in self._children:
            for attempt in child.attempts.values():
                self._check_attempt(child, attempt, instant)
            # A shared process that takes no more jobs must not idle its other slots
            # while its last job runs.
            if (
                child.is_shared
                and child.attempts
                and not child.is_ready
                and not child.vacated.done()
            ):
                child.vacated.set_result(None)
            child.update_deadline(self.contact_at)

    def _check_attempt(self, child: Child, attempt: Attempt, instant: float) -> None:
        if instant - attempt.started_at >= (limit := attempt.limit("time_limit")):
            self.stop(attempt, f"exceeded its time limit of {limit:g} s", "failed")
        if instant - attempt.progressed_at >= (
            limit := attempt.limit("progress_timeout")
        ):
            self.stop(attempt, f"no progress for {limit:g} s", "failed")
        if not attempt.verdict or attempt.has_returned:
            return
        if not attempt.start["is_async"]:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(child.pid, STOP_SIGNAL)
        elif (
            attempt.has_neighbours
            and attempt.verdict["outcome"] == "failed"
            and instant > attempt.stopped_at + PROMPT_STOP_MAX
        ):
            attempt.verdict = {
                "outcome": "stopped",
                "reason": f"{attempt.verdict['reason']}, but another job may have blocked it",
            }
            self._suspects.append(attempt.start["run"])

    def close(self) -> None:
        """Asks the processes to exit."""
        self._is_closing = True
        for child in self._children:
            child.retire()

    async def keep_child(self, place: int) -> None:
        """Keeps one child process running, by starting a new one after each exit.
        Raises if the first import of the application fails.
        """
        pause, processes = 0.0, list[asyncio.Task[str]]()
        while not self._is_closing:
            self._vacant_since.setdefault(place, now())
            vacated = asyncio.Future[None]()
            newest = asyncio.create_task(self._run_child(place, vacated))
            processes = [*(one for one in processes if not one.done()), newest]
            await asyncio.wait(
                list[asyncio.Future[Any]]([newest, vacated]),
                return_when=asyncio.FIRST_COMPLETED,
            )
            if (
                not (cause := newest.result() if newest.done() else "")
                or self._is_closing
            ):
                pause = 0
                continue
            if not self.app.done():
                raise SchedError(
                    f"cannot load {self._settings.target}: its process {cause}"
                )
            pause = min(max(2 * pause, IMPORT_PAUSE_MIN), IMPORT_PAUSE_MAX)
            log.error(
                "cannot load %s: its process %s; trying again in %g s",
                self._settings.target,
                cause,
                pause,
            )
            await asyncio.sleep(pause)
        await asyncio.gather(*processes)

    async def _run_child(self, place: int, vacated: asyncio.Future[None]) -> str:
        """Runs a child process until it and its supervisor have exited. If it never
        imported the application, returns how it ended.
        """
        (ours, theirs), (their_deadlines, deadlines) = socket.socketpair(), os.pipe()
        os.set_blocking(deadlines, False)
        passed = (their_deadlines, theirs.detach())
        command = [
            sys.executable,
            "-I",
            "-S",
            supervisor.__file__,
            *map(str, passed),
            *self._command,
        ]
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, pass_fds=passed, start_new_session=True
        )
        for descriptor in passed:
            os.close(descriptor)
        child = Child(deadlines, place, vacated, self._handle_message)
        self._children.append(child)
        try:
            await asyncio.get_running_loop().create_connection(lambda: child, sock=ours)
            await child.closed.wait()
        finally:
            self._children.remove(child)
            os.close(deadlines)
        code = await asyncio.to_thread(process.wait)
        code = code if child.exit_code is None else child.exit_code
        cause = (
            f"exited with code {code}"
            if code >= 0
            else f"was ended by signal {-code} ({signal.strsignal(-code)})"
        )
        self._end_orphans(child, cause)
        return "" if child.pid else cause

    def _handle_message(self, child: Child, kind: str, id: str, value: Any) -> None:
        attempt = child.attempts.get(id)
        if kind == "ready" and child.place == RELAY_PLACE:
            child.pid = value[0]
            child.channel.write(encode_message("relay", "", None))
        elif kind == "ready":
            child.pid, child.is_ready = value[0], True
            self._vacant_since.pop(child.place, None)
            if (
                not self.app.done()
                and sum(one.is_ready for one in self._children) == self._processes
            ):
                self.app.set_result(value[1])
                self.jobs = value[1]["jobs"]
            self.start_waiting()
        elif kind == "found" and value.keys() - self.jobs.keys():
            self.jobs = self.jobs | value
            self._on_news()
        elif kind in ("exited", "killed"):
            child.is_ready, child.is_killed, child.exit_code = (
                False,
                kind == "killed",
                value,
            )
        elif attempt and kind == "output":
            attempt.output += value[0].encode()
            attempt.output_size += value[1]
            del attempt.output[:-OUTPUT_BYTES_MAX]
        elif attempt and kind == "progress":
            attempt.progress = {"progress": value[0], "message": value[1]}
            attempt.progressed_at = now()
        elif attempt and kind == "ended":
            self._handle_return(child, attempt, *value)

    def _handle_return(
        self,
        child: Child,
        attempt: Attempt,
        report: dict[str, Any],
        damage: str,
        has_threads: bool,
    ) -> None:
        """Handles the end of a job's function, whether it returned or raised an
        exception. If ``damage`` is not empty, it says why the job's process must be
        replaced.
        """
        attempt.has_returned, child.has_threads = True, has_threads
        # If the worker has stopped the job, report the worker's verdict instead of the
        # job's own outcome. But if the verdict is "stopped" and the job finished
        # anyway, report "finished", so that the job does not run again.
        if attempt.verdict and (attempt.verdict["outcome"], report["outcome"]) != (
            "stopped",
            "finished",
        ):
            report = attempt.verdict
        if damage:
            log.warning(
                "replacing a process after %s: %s", attempt.start["job"], damage
            )
        is_alone = len(child.attempts) == 1
        if (attempt.verdict and (damage or is_alone)) or (
            damage and is_alone and report["outcome"] == "failed"
        ):
            # Delay the report until the process has exited, so that leftovers from this
            # attempt cannot run at the same time as the next attempt.
            attempt.verdict, child.is_ready = report, False
        else:
            self._end(attempt, report)
            if attempt.verdict:
                child.is_shared = not any(
                    other.verdict for other in child.attempts.values()
                )
        if damage or not child.is_ready:
            child.retire()
        self.start_waiting()

    def _end_orphans(self, child: Child, cause: str) -> None:
        """Reports the attempts that were running in a process that has died. If several
        jobs could have caused the crash, none of them uses up a try, and each of them
        runs in its own process next time.
        """
        orphans = list(child.attempts.values())
        if child.is_killed:
            report = {
                "outcome": "stopped",
                "reason": "its process was killed: a lease was about to end, or another job did not stop",
            }
        elif len(orphans) > 1 or (
            child.has_threads
            and all(one.start["run"] not in self._suspects for one in orphans)
        ):
            report = {
                "outcome": "crashed",
                "reason": f"its process, which also ran other jobs or their threads, {cause}",
            }
            self._suspects.extend(attempt.start["run"] for attempt in orphans)
        else:
            report = {"outcome": "failed", "reason": f"its process {cause}"}
        for attempt in orphans:
            self._end(attempt, attempt.verdict or report)
        self.start_waiting()

    def _end(self, attempt: Attempt, report: dict[str, Any]) -> None:
        attempt.report = {"attempt": attempt.id, **report, **attempt.output_fields()}
        if attempt.child:
            del attempt.child.attempts[attempt.id]
            self._running -= 1
            self.done_count += 1
            ended_at = time.time()
            attempt.report.update(
                started_at_ms=int(1000 * (ended_at - now() + attempt.started_at)),
                ended_at_ms=int(1000 * ended_at),
            )
            if report["outcome"] != "finished":
                level = (
                    logging.WARNING
                    if report["outcome"] in ("failed", "unfit")
                    else logging.INFO
                )
                log.log(
                    level,
                    "%s (run %s) %s: %s",
                    attempt.start["job"] or attempt.start.get("name"),
                    attempt.start["run"],
                    report["outcome"],
                    report["reason"],
                )
        self._on_news()
