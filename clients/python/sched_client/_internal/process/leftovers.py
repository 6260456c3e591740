"""Detects the threads, processes, open files and memory that jobs leave behind in their
process. The worker can then replace the process before these leftovers harm another
job.
"""

import asyncio
import math
import os
import resource
import sys
import threading
import time
from contextlib import suppress
from sys import _current_frames
from typing import Any
from weakref import WeakKeyDictionary

from ..attempt import CURRENT, AttemptState
from .supervisor import find_children

#: A process counts as leaking memory if its memory use has doubled and has also grown
#: by this many bytes.
LEAK_BYTES_MIN = 128 * 1024 * 1024
#: Minimum interval between two measurements of memory use, in seconds. Very short jobs
#: share a measurement.
MEASURE_INTERVAL_MIN = 0.02


class Leftovers:
    """Finds what jobs have left behind in this process. It compares the current state
    with the state right after the application was imported.
    """

    def __init__(self) -> None:
        self._threads = set(_current_frames())
        self._task_owners = WeakKeyDictionary[asyncio.Task[Any], AttemptState | None]()
        self._seen_jobs: set[str] = set()
        self._files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        self._statm = (
            os.open("/proc/self/statm", os.O_RDONLY)
            if sys.platform == "linux"
            else None
        )
        self._measured_at = 0.0
        self._normal_bytes = self._last_bytes = self._resident_bytes()

    def create_task(
        self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any
    ) -> asyncio.Task[Any]:
        """The task factory of the event loop. It notes which attempt a task belongs to."""
        task = asyncio.Task[Any](coroutine, loop=loop, **options)
        self._task_owners[task] = CURRENT.get()
        return task

    def may_still_work(self, attempt: AttemptState) -> bool:
        """Whether work that an ``async`` job started may still be running. Asyncio
        tasks count only if this attempt created them. Leftover threads and processes
        always count, because their creator is unknown.
        """
        has_task = any(
            owner is attempt and not task.done()
            for task, owner in self._task_owners.items()
        )
        return has_task or self.has_threads() or self.has_processes()

    def has_processes(self) -> bool:
        """Whether this process has child processes, or its supervisor has adopted
        orphaned processes.
        """
        with suppress(ChildProcessError, AttributeError):
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            return True
        return len(find_children(os.getppid())) > 1

    def has_threads(self) -> bool:
        """Whether any thread that a job started is still busy."""
        if threading.active_count() == 1:
            return False
        # Skip threads that are in `_worker`, because idle threads of a
        # `ThreadPoolExecutor` wait in that function.
        return any(
            thread not in self._threads and frame.f_code.co_name != "_worker"
            for thread, frame in _current_frames().items()
        )

    def find_leak(self, job: str) -> str:
        """Checks for leaked files or memory after a job has run. Returns a description
        of the leak, or an empty string if there is no leak.
        """
        try:
            # A new descriptor gets the lowest free number, so that number estimates how
            # many files are open.
            os.close(files := os.dup(2))
            if 0 < self._files_max < 2 * files:
                return f"it has {files} of at most {self._files_max} files open"
            if (
                job in self._seen_jobs
                and time.monotonic() < self._measured_at + MEASURE_INTERVAL_MIN
            ):
                return ""
            self._measured_at = time.monotonic()
            before, self._last_bytes = self._last_bytes, self._resident_bytes()
        except OSError as error:
            return f"it cannot use its files: {error}"
        if job not in self._seen_jobs:
            # Memory growth during a job's first call does not count as a leak. That
            # call may load modules or a model. Replacing the process would not help,
            # because the new process would load them too.
            self._seen_jobs.add(job)
            self._normal_bytes += max(0, self._last_bytes - before)
        if self._last_bytes > self._normal_bytes + max(
            self._normal_bytes, LEAK_BYTES_MIN
        ):
            return f"its memory has grown from {self._normal_bytes >> 20} to {self._last_bytes >> 20} MiB"
        return ""

    def find_excess(self, bytes_max: float) -> str:
        """Describes the process's memory if that exceeds ``bytes_max``. Otherwise
        returns an empty string.
        """
        with suppress(OSError):
            if bytes_max < math.inf and (used := self._resident_bytes()) > bytes_max:
                return f"it has {used >> 20} MiB, which is above --max-memory"
        return ""

    def _resident_bytes(self) -> int:
        if self._statm is None:
            return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return int(os.pread(self._statm, 64, 0).split()[1]) * resource.getpagesize()
