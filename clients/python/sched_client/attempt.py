"""Runs one attempt: calls a function, enforces its limits, and returns its result."""

from __future__ import annotations

import contextvars
import ctypes
import logging
import queue
import threading
import time
import traceback
from contextlib import suppress
from typing import Any, Callable, List, Optional, Tuple

from ._proto import worker_pb2 as pb
from .documents import json_bytes
from .engine import CANCELLED, CONTACT_LOST, LEAVING
from .errors import Invalid
from .job import Cancelled, Job, Snooze

log = logging.getLogger("sched_client.worker")

#: Seconds that a function has to end after it was interrupted.
GONE_WITHIN = 1.0
RESULT_BYTES_MAX = OUTPUT_TAIL_BYTES_MAX = 16 * 1024
TEXT_BYTES_MAX = 4 * 1024
#: Part of the output that a traceback may take, and the characters kept of each of its lines.
TRACEBACK_BYTES_MAX, TRACEBACK_LINE_MAX = 8 * 1024, 500
#: Verdicts on attempts that did not end by themselves. All others reached a limit, and have failed.
VERDICTS = {CANCELLED: pb.VERDICT_CANCELLED, CONTACT_LOST: pb.VERDICT_ABANDONED, LEAVING: pb.VERDICT_STOPPED}

#: Verdict, reason, delay and result.
Answer = Tuple[int, str, int, bytes]


class Threads:
    """Threads that are kept for the next attempt, because to start one costs more than a short job."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._idle: Optional[List[queue.SimpleQueue]] = []

    def run(self, name: str, work: Callable[[], None]) -> None:
        """Runs ``work`` on an idle thread or a new one. If it raises :class:`Cancelled`, the thread ends."""
        with self._lock:
            inbox = self._idle.pop() if self._idle else None
        if inbox is None:
            inbox = queue.SimpleQueue()
            threading.Thread(target=self._serve, args=(inbox,), daemon=True).start()
        inbox.put((name, work))

    def close(self) -> None:
        """Ends the idle threads, and the others after their work."""
        with self._lock:
            idle, self._idle = self._idle or [], None
        for inbox in idle:
            inbox.put(None)

    def _serve(self, inbox: queue.SimpleQueue) -> None:
        with suppress(Cancelled):
            while True:
                order = inbox.get()
                if order is None:
                    return
                threading.current_thread().name = order[0]
                # No attempt sees the context variables of another.
                contextvars.Context().run(order[1])
                del order
                with self._lock:
                    if self._idle is None:
                        return
                    self._idle.append(inbox)


class Attempt:
    """Runs a function to its end, and passes the result to ``ended``.

    One that is asked to stop has the grace period to do so. Then it is interrupted, and left behind if it is inside a call that cannot be
    interrupted. A second thread sees to that, but only for an attempt that has a limit or is asked to stop.
    """

    def __init__(
        self, function: Callable[[Job], Any], job: Job, grace: float, threads: Threads, ended: Callable[[pb.Result], None]
    ) -> None:
        self.job = job
        self._function, self._grace, self._threads, self._ended = function, grace, threads, ended
        self._started = time.time()
        self._thread: Optional[int] = None
        self._is_watched = False
        #: Taken for good by the thread that reports the end: that of the function, or the one that interrupts it.
        self._end = threading.Lock()
        self._interrupted: "queue.SimpleQueue[Answer]" = queue.SimpleQueue()
        threads.run(f"sched-run-{job.run}", self._work)
        if job._limit()[0] is not None:
            self._begin_watch()

    def stop(self, cause: str, is_kill: bool) -> None:
        """Asks the function to stop; with ``is_kill``, without a grace period."""
        self.job._tell_to_stop(cause, is_kill)
        self._begin_watch()

    def _begin_watch(self) -> None:
        if not self._is_watched:
            self._is_watched = True
            self._threads.run(f"sched-attempt-{self.job.run}", self._watch)

    def _work(self) -> None:
        try:
            self._thread = threading.get_ident()
            answer = self._stopped() if self._end.locked() else _call(self._function, self.job)
            if self._end.acquire(blocking=False):
                return self._report(answer)
        except Cancelled:
            answer = self._stopped()
        self._interrupted.put(answer)
        # The interruption may still be on its way. It must reach neither another attempt, nor a new thread that gets this one's id.
        time.sleep(GONE_WITHIN)
        raise Cancelled

    def _watch(self) -> None:
        job = self.job
        with job._changed:
            while not self._end.locked() and not job.cancelled:
                limit, reason = job._limit()
                left = None if limit is None else limit - time.monotonic()
                if left is None or left > 0:
                    job._changed.wait(left)
                else:
                    job._tell_to_stop(reason)
            job._changed.wait_for(lambda: self._end.locked() or job._is_killed, self._grace)
        if not self._end.acquire(blocking=False):
            return
        log.warning("run %s is interrupted: %s", job.run, job.cancel_reason)
        if self._thread is not None and self._interrupted.empty():
            # Raised at the function's next instruction, so not while it is inside a call of the system or of C.
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self._thread), ctypes.py_object(Cancelled))
        try:
            answer = self._interrupted.get(timeout=GONE_WITHIN)
        except queue.Empty:
            log.warning("run %s is inside a call that cannot be interrupted: its attempt is over, the call is not", job.run)
            answer = self._stopped("; it was inside a call that cannot be interrupted, and was left behind")
        self._report(answer)

    def _stopped(self, remark: str = "") -> Answer:
        return (VERDICTS.get(self.job.cancel_reason, pb.VERDICT_FAILURE), self.job.cancel_reason + remark, 0, b"")

    def _report(self, answer: Answer) -> None:
        verdict, reason, delay_ms, result = answer
        self._ended(
            pb.Result(
                verdict=verdict,  # type: ignore[arg-type]
                reason=reason.encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore"),
                delay_ms=min(delay_ms, 2**63),
                started_at_ms=int(self._started * 1000),
                ended_at_ms=int(time.time() * 1000),
                # This also wakes the thread that watches.
                output_tail=self.job._end()[-OUTPUT_TAIL_BYTES_MAX:],
                result=result,
            )
        )


def _call(function: Callable[[Job], Any], job: Job) -> Answer:
    try:
        value = function(job)
        result = b"" if value is None else json_bytes("result", value)
        if len(result) > RESULT_BYTES_MAX:
            reason = f"its result has more than {RESULT_BYTES_MAX} bytes; keep it elsewhere, and return where it is"
            answer = (pb.VERDICT_FAILURE, reason, 0, b"")
        else:
            answer = (pb.VERDICT_SUCCESS, "", 0, result)
    except Snooze as later:
        answer = (pb.VERDICT_SNOOZE, later.reason, later.delay_ms, b"")
    except Cancelled:
        answer = (VERDICTS.get(job.cancel_reason, pb.VERDICT_FAILURE), job.cancel_reason, 0, b"")
    except BaseException as problem:  # noqa: BLE001 - whatever a function raises is the end of its attempt, not of the worker
        name = type(problem).__name__
        answer = (pb.VERDICT_FAILURE, name, 0, b"")
        if problem.__traceback__ is not None and problem.__traceback__.tb_next is not None:
            # Begins in the function, not here.
            problem.__traceback__ = problem.__traceback__.tb_next
        log.error("run %s, attempt %d: the function failed", job.run, job.attempt, exc_info=problem)
        for line in traceback_lines(problem):
            job.log(line)
        # An exception has no text if its own __str__ raises.
        with suppress(Exception):
            answer = (pb.VERDICT_FAILURE, str(problem) if isinstance(problem, Invalid) else f"{name}: {problem}", 0, b"")
    return answer


def traceback_lines(problem: BaseException) -> List[str]:
    """Returns the lines of a traceback. A long one loses its beginning: the end names the error and the place."""
    text = "".join(traceback.format_exception(type(problem), problem, problem.__traceback__))
    lines, size = [], 0
    for line in reversed(text.splitlines()):
        line = line[:TRACEBACK_LINE_MAX]
        size += len(line.encode(errors="replace")) + 1
        if size > TRACEBACK_BYTES_MAX:
            lines.append("…")
            break
        lines.append(line)
    return lines[::-1]
