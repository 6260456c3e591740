"""Runs test processes side by side, and counts what they cost."""

import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from .tiers import Placement, Tier

CORES = len(os.sched_getaffinity(0))
#: Bounds for the slots in use. The maximum holds even if all tests wait, because a
#: Raft leader that is starved of processor time loses its leadership.
SLOTS_MIN = 2 * CORES
SLOTS_MAX = 4 * CORES
#: A browser keeps many threads busy. Several of them take nearly all processor time
#: from a test with one thread, whose programs then do not start in time.
BROWSERS_MAX = max(CORES // 2, 1)
#: One more process starts if a third of a processor was idle during a sample this long.
LOAD_SAMPLE_SECONDS = 0.5
#: Time between SIGTERM and SIGKILL for a process that has exceeded its limit.
GRACE_SECONDS = 10
POLL_SECONDS = 0.01


@dataclass(frozen=True)
class TestResult:
    """How one test has ended."""

    name: str
    has_passed: bool
    #: None if the framework runs many tests in one process and reports no such time.
    processor_seconds: float | None = None
    tier: Tier = Tier.QUICK


@dataclass
class TestProcess:
    """A process that runs one test, or the tests of one framework."""

    suite: str
    name: str
    command: list[str]
    folder: Path
    placement: Placement = Placement()
    seconds_max: float | None = None
    #: How many tests it runs at a time.
    slots: int = 1
    #: Parses the output into test results. None if the process runs a single test.
    read_results: Callable[[str], list[TestResult]] | None = None

    @property
    def uses_browser(self) -> bool:
        return "browser" in self.placement.needs


@dataclass(frozen=True)
class Outcome:
    """A process that has ended."""

    process: TestProcess
    exit_code: int
    output: str
    processor_seconds: float

    def results(self) -> list[TestResult]:
        """Returns the test results. They include a failure if the process failed."""
        has_passed = self.exit_code == 0
        if self.process.read_results is None:
            tier = self.process.placement.tier
            return [
                TestResult(self.process.name, has_passed, self.processor_seconds, tier)
            ]

        results = self.process.read_results(self.output)
        if not has_passed and all(result.has_passed for result in results):
            results.append(TestResult(self.process.name, has_passed=False))
        return results


class _RunningProcess:
    def __init__(self, process: TestProcess) -> None:
        command = process.command
        if process.seconds_max is not None:
            limit = [f"--kill-after={GRACE_SECONDS}", str(process.seconds_max)]
            command = ["timeout", "--verbose", "--foreground", *limit, *command]

        self.process = process
        self.output = tempfile.TemporaryFile()
        self.popen = subprocess.Popen(
            command,
            cwd=process.folder,
            stdin=subprocess.DEVNULL,
            stdout=self.output,
            stderr=self.output,
        )

    def poll(self) -> Outcome | None:
        """Returns the outcome if the process has ended."""
        pid, status, usage = os.wait4(self.popen.pid, os.WNOHANG)
        if not pid:
            return None
        self.popen.returncode = os.waitstatus_to_exitcode(status)

        with self.output:
            self.output.seek(0)
            output = self.output.read().decode(errors="replace")
        return Outcome(
            process=self.process,
            exit_code=self.popen.returncode,
            output=output,
            processor_seconds=usage.ru_utime + usage.ru_stime,
        )


class _LoadMeter:
    def __init__(self) -> None:
        self._sampled_at = time.monotonic()
        self._idle_seconds = self._read_idle_seconds()

    @staticmethod
    def _read_idle_seconds() -> float:
        return float(Path("/proc/uptime").read_text().split()[1])

    def was_idle(self) -> bool:
        """Whether a sample has just ended and shows idle processor time."""
        if time.monotonic() < self._sampled_at + LOAD_SAMPLE_SECONDS:
            return False

        before = self._idle_seconds
        self._sampled_at = time.monotonic()
        self._idle_seconds = self._read_idle_seconds()
        return self._idle_seconds - before > LOAD_SAMPLE_SECONDS / 3


def take_next(
    waiting: list[TestProcess], running: Iterable[TestProcess]
) -> TestProcess | None:
    """Removes and returns the first waiting process that may start now, if any."""
    browsers = sum(process.uses_browser for process in running)

    for index, process in enumerate(waiting):
        if not process.uses_browser or browsers < BROWSERS_MAX:
            return waiting.pop(index)
    return None


def run_processes(
    processes: list[TestProcess], *, alone: bool = False
) -> Iterator[Outcome]:
    """Starts the processes in their order, and yields their outcomes as they end.

    More processes start whenever a processor is idle. With `alone`, one runs at a time.
    """
    waiting = list(processes)
    running: list[_RunningProcess] = []
    load = _LoadMeter()

    try:
        while waiting or running:
            slots_used = sum(started.process.slots for started in running)
            slots = 1 if alone else SLOTS_MIN
            if load.was_idle() and not alone:
                slots = min(max(slots_used + 1, SLOTS_MIN), SLOTS_MAX)

            while slots_used < slots:
                process = take_next(waiting, (started.process for started in running))
                if process is None:
                    break
                running.append(_RunningProcess(process))
                slots_used += process.slots

            time.sleep(POLL_SECONDS)
            for started in list(running):
                if outcome := started.poll():
                    running.remove(started)
                    yield outcome
    finally:
        for started in running:
            started.popen.terminate()
        for started in running:
            started.popen.wait()
