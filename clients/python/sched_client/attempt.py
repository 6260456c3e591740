"""Runs one attempt: calls a function, enforces its limits, and returns its result."""

from __future__ import annotations

import ctypes
import logging
import threading
import time
import traceback
from contextlib import suppress
from typing import Any, Callable, List, Tuple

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


def run(function: Callable[[Job], Any], job: Job, grace: float) -> pb.Result:
    """Runs a function to its end. One that is asked to stop has the grace period to do so. Then it is interrupted, and left behind if it is
    inside a call that cannot be interrupted."""
    started = time.time()
    answers: List[Answer] = []
    thread = threading.Thread(target=_call, args=(function, job, answers), name=f"sched-run-{job.run}", daemon=True)
    thread.start()
    with job._changed:
        while not answers and not job.cancelled:
            limit, reason = job._limit()
            left = None if limit is None else limit - time.monotonic()
            if left is None or left > 0:
                job._changed.wait(left)
            else:
                job._tell_to_stop(reason)
        job._changed.wait_for(lambda: answers or job._is_killed, grace)
    if not answers and thread.ident is not None:
        log.warning("run %s is interrupted: %s", job.run, job.cancel_reason)
        # Raised at the function's next instruction, so not while it is inside a call of the system or of C.
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(Cancelled))
        with job._changed:
            job._changed.wait_for(lambda: answers, GONE_WITHIN)
    if answers:
        verdict, reason, delay_ms, result = answers[0]
    else:
        log.warning("run %s is inside a call that cannot be interrupted: its attempt is over, the call is not", job.run)
        verdict, delay_ms, result = VERDICTS.get(job.cancel_reason, pb.VERDICT_FAILURE), 0, b""
        reason = f"{job.cancel_reason}; it was inside a call that cannot be interrupted, and was left behind"
    return pb.Result(
        verdict=verdict,  # type: ignore[arg-type]
        reason=reason.encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore"),
        delay_ms=min(delay_ms, 2**63),
        started_at_ms=int(started * 1000),
        ended_at_ms=int(time.time() * 1000),
        output_tail=job._end()[-OUTPUT_TAIL_BYTES_MAX:],
        result=result,
    )


def _call(function: Callable[[Job], Any], job: Job, answers: List[Answer]) -> None:
    answer: Answer = (pb.VERDICT_FAILURE, "", 0, b"")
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
    finally:
        with job._changed:
            answers.append(answer)
            job._changed.notify_all()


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
