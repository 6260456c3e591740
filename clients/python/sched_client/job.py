"""The input of a worker's function, and the exceptions that snooze or stop it."""

from __future__ import annotations

import json
import threading
import time
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Callable, Dict, Optional, Tuple

from ._proto import worker_pb2 as pb
from .documents import Duration, duration_ms

#: Output kept while it runs, and of a line.
OUTPUT_BYTES_MAX = 64 * 1024
LINE_BYTES_MAX = 4 * 1024


class Snooze(Exception):  # noqa: N818
    """Raised by a function to snooze its run: it starts again after ``delay``, without using up a try."""

    def __init__(self, delay: Duration, reason: str = "") -> None:
        super().__init__(reason)
        self.delay_ms = duration_ms("delay", delay)
        self.reason = reason


class Cancelled(BaseException):  # noqa: N818
    """The attempt must stop: :meth:`Job.raise_if_cancelled` raises it, and so does the worker, in the function's thread, when the grace
    is over. It is not an ``Exception``, so that a function's own ``except Exception`` does not take it for an error of its work."""


@dataclass(frozen=True, order=True)
class Token:
    """The attempt's place in the cluster's log. Tokens of later attempts, of whatever run, are greater: a system that keeps the greatest
    token it has seen can refuse requests of attempts that were given up."""

    index: int
    position: int


class Output:
    """The newest output of an attempt, and its offset. The caller holds the job's lock."""

    def __init__(self) -> None:
        self.dropped = 0
        self.kept = bytearray()
        self.ended = False

    def line(self, text: str) -> None:
        """Adds a line."""
        self.kept += text.rstrip().encode(errors="replace")[:LINE_BYTES_MAX] + b"\n"
        if len(self.kept) > OUTPUT_BYTES_MAX:
            over = len(self.kept) - OUTPUT_BYTES_MAX // 2
            del self.kept[:over]
            self.dropped += over

    @property
    def written(self) -> int:
        """All bytes, including dropped ones."""
        return self.dropped + len(self.kept)

    def read(self, offset: int, limit: int) -> Tuple[int, bytes, int, bool]:
        """Returns offset, bytes, the next offset, and whether nothing follows."""
        offset = min(max(offset, self.dropped), self.written)
        start = offset - self.dropped
        data = bytes(self.kept[start : start + limit])
        return offset, data, offset + len(data), self.ended and start + len(data) == len(self.kept)


class Job:
    """One attempt of a run. ``run`` is the same for all attempts, so that it serves as a key against doing the same work twice."""

    def __init__(
        self,
        *,
        queue: str,
        payload: bytes,
        run: str,
        attempt: int,
        token: Token,
        scheduled_at: datetime,
        time_limit: Optional[float],
        progress_timeout: Optional[float],
        params: Dict[str, str],
        inputs: Dict[str, bytes],
        follows: Optional[str],
        namespace: str,
        task_name: Optional[str],
        traceparent: Optional[str],
        heard: Callable[[], None],
    ) -> None:
        self.queue = queue
        self.payload = payload
        self.run = run
        """The run, ``TASK:NUMBER``."""
        self.attempt = attempt
        """Which attempt of the run this is, from 1."""
        self.token = token
        self.scheduled_at = scheduled_at
        """When the run was to start: the instant it stands for, however late it is."""
        self.deadline = None if time_limit is None else time.monotonic() + time_limit
        """When the task's time limit is over, by ``time.monotonic()``; then it is told to stop."""
        self.progress_timeout = progress_timeout
        """Seconds that it may go without :meth:`progress`, if its task says so; then it is told to stop. What is logged does not count."""
        self.params = params
        """Parameters of a manual trigger, or of the run that it follows."""
        self.inputs = inputs
        """Results of the runs that it follows or needs, by task name."""
        self.follows = follows
        """The run that it follows, ``TASK:NUMBER``, if its task runs after each run of others."""
        self.namespace = namespace
        self.task_name = task_name
        self.traceparent = traceparent
        """The trace to which the attempt belongs, as the value of the header ``traceparent``, for the function's own spans and calls."""
        self._heard = heard
        self._wire = pb.Attempt()
        #: Notified when the function ends, is asked to stop, reports progress or writes output.
        self._changed = threading.Condition()
        self._stop = threading.Event()
        self._is_killed = False
        self._cause = ""
        self._progress: Optional[Tuple[Optional[int], str]] = None
        self._progressed_at = time.monotonic()
        self._output = Output()

    @property
    def data(self) -> Any:
        """The payload, read as JSON; ``None`` when there is none. A payload that is not JSON fails the attempt."""
        return json.loads(self.payload) if self.payload else None

    def progress(self, percent: Optional[int] = None, message: str = "") -> None:
        """Reports progress: ``schedcli get`` and ``schedcli runs`` show the newest, ``schedcli logs`` all. Cheap."""
        if percent is not None:
            percent = max(0, min(100, int(percent)))
        with self._changed:
            self._progress = (percent, message[:LINE_BYTES_MAX])
            self._progressed_at = time.monotonic()
            self._output.line(message if percent is None else f"{percent} % {message}")
            self._changed.notify_all()
        self._heard()

    def log(self, line: str) -> None:
        """Writes a line of output, for ``schedcli logs``. The last 64 KiB are kept while it runs, the last 16 KiB with the run."""
        with self._changed:
            self._output.line(line)
            self._changed.notify_all()

    @property
    def cancelled(self) -> bool:
        """Whether it must stop: it was cancelled, its time is over, it reported no progress in time, the worker lost contact with the
        cluster, or it is leaving."""
        return self._stop.is_set()

    @property
    def cancel_reason(self) -> str:
        """Why it must stop; empty while it may continue."""
        return self._cause

    def wait_cancelled(self, timeout: Optional[float] = None) -> bool:
        """Waits until it must stop, for at most the given seconds. Use it in place of ``time.sleep``. Returns whether it must stop."""
        return self._stop.wait(timeout)

    def raise_if_cancelled(self) -> None:
        """Raises :class:`Cancelled` when it must stop."""
        if self._stop.is_set():
            raise Cancelled(self._cause)

    # ---- for the worker ----

    def _limit(self) -> Tuple[Optional[float], str]:
        """Returns when the next limit is reached, and the reason to stop then."""
        limits = []
        if self.deadline is not None:
            limits.append((self.deadline, "it ran longer than its time limit"))
        if self.progress_timeout is not None:
            reason = f"it reported no progress for {self.progress_timeout:g} s, its progress timeout"
            limits.append((self._progressed_at + self.progress_timeout, reason))
        return min(limits, default=(None, ""))

    def _tell_to_stop(self, cause: str, is_kill: bool = False) -> None:
        """The first cause stays: later ones did not end the attempt."""
        with self._changed:
            self._cause = self._cause or cause
            self._is_killed = self._is_killed or is_kill
            self._stop.set()
            self._changed.notify_all()

    def _newest(self) -> pb.Progress:
        """Returns the newest progress."""
        with self._changed:
            percent, message = self._progress or (None, "")
        return pb.Progress(attempt=self._wire, percent=percent, message=message)

    def _read(self, offset: int, limit: int, wait: float) -> Tuple[int, bytes, int, bool]:
        """Reads output, and waits for more at its current end."""
        with self._changed:
            self._changed.wait_for(lambda: self._output.ended or offset < self._output.written, wait)
            return self._output.read(offset, limit)

    def _end(self) -> bytes:
        """Ends the output, and returns the part that is kept."""
        with self._changed:
            self._output.ended = True
            self._changed.notify_all()
            return bytes(self._output.kept)
