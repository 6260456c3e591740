"""Detects the threads, processes, open files and memory that jobs leave behind.

The worker can then replace the process before these leftovers harm another job.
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
from .threads import THREAD_PREFIX

#: A process counts as leaking memory if its memory use has doubled and has also grown
#: by this many bytes.
LEAK_BYTES_MIN = 128 * 1024 * 1024
#: Minimum interval between two measurements of memory use, in seconds. Very short jobs
#: share a measurement.
MEASURE_INTERVAL_MIN = 0.02


class Leftovers:
    """Finds what jobs have left behind in this process.

    It compares the current state with the state right after the application was
    imported.
    """

    def __init__(self) -> None:
        self._threads = set(_current_frames())
        self._task_owners = WeakKeyDictionary[asyncio.Task[Any], AttemptState | None]()
        self._seen_jobs: set[str] = set()
        self._files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[0]

        self._statm: int | None = None
        if sys.platform == "linux":
            self._statm = os.open("/proc/self/statm", os.O_RDONLY)

        self._measured_at = 0.0
        self._last_bytes = self._resident_bytes()
        self._normal_bytes = self._last_bytes

    def create_task(
        self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any
    ) -> asyncio.Task[Any]:
        """The event loop's task factory. It notes which attempt a task belongs to."""
        task = asyncio.Task[Any](coroutine, loop=loop, **options)
        self._task_owners[task] = CURRENT.get()
        return task

    def may_still_work(self, attempt: AttemptState) -> bool:
        """Whether work that an ``async`` job started may still be running.

        Asyncio tasks count only if this attempt created them. Processes always count,
        and so do threads outside of the worker's executors, because their creator is
        unknown.
        """
        has_task = any(
            owner is attempt and not task.done()
            for task, owner in self._task_owners.items()
        )
        owned = {
            thread.ident
            for thread in threading.enumerate()
            if thread.name.startswith(THREAD_PREFIX)
        }
        return has_task or bool(self._busy_threads() - owned) or self.has_processes()

    def has_processes(self) -> bool:
        """Whether this process has children, or its supervisor has adopted orphans."""
        # With these flags, `waitid` neither waits nor reaps. It raises if there is no
        # child, and some systems lack the function.
        with suppress(ChildProcessError, AttributeError):
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            return True

        # This process is one of the supervisor's children.
        return len(find_children(os.getppid())) > 1

    def has_threads(self) -> bool:
        """Whether any thread that a job started is still busy."""
        return threading.active_count() > 1 and bool(self._busy_threads())

    def _busy_threads(self) -> set[int | None]:
        # Skip threads that are in `_worker`, because idle threads of a
        # `ThreadPoolExecutor` wait in that function.
        return {
            thread
            for thread, frame in _current_frames().items()
            if thread not in self._threads and frame.f_code.co_name != "_worker"
        }

    def find_leak(self, job: str) -> str:
        """Describes the files or memory that have leaked, or returns an empty text."""
        try:
            return self._find_file_leak() or self._find_memory_leak(job)
        except OSError as error:
            return f"it cannot use its files: {error}"

    def _find_file_leak(self) -> str:
        """Reports a leak if more than half of the allowed files are open."""
        # A new descriptor gets the lowest free number, so that number estimates how
        # many files are open.
        files = os.dup(2)
        os.close(files)

        if 0 < self._files_max < 2 * files:
            return f"it has {files} of at most {self._files_max} files open"
        return ""

    def _find_memory_leak(self, job: str) -> str:
        """Reports a leak if the process has grown far beyond its normal size.

        The normal size is that after the import, plus the growth during the first call
        of each job.
        """
        is_first_call = job not in self._seen_jobs
        instant = time.monotonic()
        if not is_first_call and instant < self._measured_at + MEASURE_INTERVAL_MIN:
            return ""

        self._measured_at = instant
        previous_bytes = self._last_bytes
        self._last_bytes = self._resident_bytes()

        if is_first_call:
            # Memory growth during a job's first call does not count as a leak. That
            # call may load modules or a model. Replacing the process would not help,
            # because the new process would load them too.
            self._seen_jobs.add(job)
            self._normal_bytes += max(0, self._last_bytes - previous_bytes)

        growth = self._last_bytes - self._normal_bytes
        if growth > max(self._normal_bytes, LEAK_BYTES_MIN):
            normal_mib = self._normal_bytes >> 20
            last_mib = self._last_bytes >> 20
            return f"its memory has grown from {normal_mib} to {last_mib} MiB"
        return ""

    def find_excess(self, bytes_max: float) -> str:
        """Describes a memory use above ``bytes_max``, or returns an empty text."""
        if bytes_max == math.inf:
            return ""

        with suppress(OSError):
            used = self._resident_bytes()
            if used > bytes_max:
                return f"it has {used >> 20} MiB, which is above --max-memory"
        return ""

    def _resident_bytes(self) -> int:
        # Without `/proc`, the peak size stands in for the current size.
        if self._statm is None:
            return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss

        fields = os.pread(self._statm, 64, 0).split()
        resident_pages = int(fields[1])
        return resident_pages * resource.getpagesize()
