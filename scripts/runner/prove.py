"""The program behind `make prove`: runs the parts that have not passed yet."""

import argparse
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from . import REPOSITORY, RunnerError
from .parts import COMPILING_FACTOR, MINUTES_MAX, PARTS, Part
from .records import BUILD, PROGRAMS_FOLDER, Record, Records, Status

PARTS_AT_A_TIME = 2
#: Time between SIGTERM and SIGKILL. A lab needs this time to halt its machines.
GRACE_SECONDS = 60
POLL_SECONDS = 0.05
#: Lines at the end of a log that are printed after a failure.
TAIL_LINES = 40
#: Lines in which parts say how much they have covered.
_COVERAGE = re.compile(
    r"(?m)^(?:test: )?(\d+ passed, \d+ failed|\d+ seeds: [^,]*|\d+ minutes, [^;]*"
    r"|properties: [^;]*)"
)


class RunningPart:
    """A part that has started, in a process group of its own."""

    def __init__(
        self, part: Part, repository: Path, records: Records, seed: int
    ) -> None:
        self.part = part
        self._records = records
        self._seed = seed
        self._inputs = records.hash_inputs(part)
        self._programs = records.hash_programs(part)
        self._started = time.monotonic()

        # With CI=true, a check that cannot run on this machine fails.
        programs = str(repository / PROGRAMS_FOLDER)
        environment = os.environ | {
            "CI": "true",
            "PROVE": "1",
            "TARGET_DIR": programs,
            "SCHED_TEST_BINARIES": programs,
        }
        # The caller's seed must reach only random parts, because only they record it.
        environment.pop("SEED", None)
        for name, value in part.environment.items():
            environment[name] = value.replace("{seed}", str(seed))

        with records.log_path(part).open("w") as log:
            self._process = subprocess.Popen(
                [word.replace("{seed}", str(seed)) for word in part.command],
                cwd=repository,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def poll(self, seconds_max: float) -> Record | None:
        """Returns the record once the part has ended.

        Stops the part after `seconds_max`, or a multiple of that if it only compiles.
        """
        if self.part.only_compiles:
            seconds_max *= COMPILING_FACTOR

        seconds = time.monotonic() - self._started
        if self._process.poll() is None:
            if seconds < seconds_max:
                return None
            self.stop()
            return self._record(False, seconds, "stopped at its time limit")

        coverage = "; ".join(_COVERAGE.findall(self.read_log()))
        return self._record(self._process.returncode == 0, seconds, coverage)

    def _record(self, has_passed: bool, seconds: float, coverage: str) -> Record:
        programs = self._programs
        if self.part.name == BUILD:
            programs = self._records.hash_programs(self.part)

        seed = self._seed if self.part.is_random else None
        return Record(
            has_passed, self._inputs, programs, seed, round(seconds), coverage
        )

    def read_log(self) -> str:
        return self._records.log_path(self.part).read_text(errors="replace")

    def stop(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGTERM)
        try:
            self._process.wait(GRACE_SECONDS)
        except subprocess.TimeoutExpired:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()


class Prover:
    """Runs parts in their order, and records each one as it ends."""

    def __init__(
        self,
        repository: Path,
        records: Records,
        seed: int,
        seconds_max: float = 60 * MINUTES_MAX,
    ) -> None:
        self._repository = repository
        self._records = records
        self._seed = seed
        self._seconds_max = seconds_max
        self._running: list[RunningPart] = []
        #: Maps the name of each part that has ended to whether it has passed.
        self._verdicts: dict[str, bool] = {}

    def run(self, parts: list[Part]) -> None:
        """Runs the parts that have not passed. `parts` includes all prerequisites."""
        waiting = list(parts)
        try:
            while waiting or self._running:
                part = next(filter(self._may_start, waiting), None)
                if part is None:
                    time.sleep(POLL_SECONDS)
                    self._collect_ended()
                else:
                    waiting.remove(part)
                    self._start_unless_passed(part)
        finally:
            for running in self._running:
                running.stop()

    def _may_start(self, part: Part) -> bool:
        if any(name not in self._verdicts for name in part.prerequisites):
            return False

        others = [running.part for running in self._running]
        if len(others) >= PARTS_AT_A_TIME:
            return False
        return not any(
            part.is_alone or other.is_alone or other.lab == part.lab for other in others
        )

    def _start_unless_passed(self, part: Part) -> None:
        # Check the status only now, after `build`. If the new programs equal the old
        # programs, the part's record still holds.
        if self._records.status(part) == Status.PASSED:
            self._verdicts[part.name] = True
            return

        blockers = [name for name in part.prerequisites if not self._verdicts[name]]
        if blockers:
            print(f"prove: {part.name} needs {' and '.join(blockers)}", flush=True)
            self._verdicts[part.name] = False
            return

        if part.needs:
            setup = ["scripts/setup.sh", *part.needs]
            if subprocess.run(setup, cwd=self._repository).returncode != 0:
                raise RunnerError(f"the set-up for {part.name} has failed")

        print(f"prove: {part.name} starts", flush=True)
        running = RunningPart(part, self._repository, self._records, self._seed)
        self._running.append(running)

    def _collect_ended(self) -> None:
        for running in list(self._running):
            record = running.poll(self._seconds_max)
            if record is None:
                continue

            part = running.part
            self._running.remove(running)
            self._records.write(part, record)
            self._verdicts[part.name] = record.has_passed

            if record.has_passed:
                print(f"prove: {part.name} passed in {record.seconds} s", flush=True)
            else:
                print(*running.read_log().splitlines()[-TAIL_LINES:], sep="\n")
                log = self._records.log_path(part)
                print(f"prove: {part.name} FAILED; its log is {log}", flush=True)


def select_parts(parts: list[Part], names: list[str]) -> list[Part]:
    """Returns the named parts or labs and their prerequisites, or all without names.

    Raises:
        RunnerError: A name is unknown.
    """
    known = {part.name for part in parts} | {part.lab for part in parts}
    if unknown := set(names) - known:
        raise RunnerError(
            f"no part is called {' or '.join(sorted(unknown))}; "
            "`make prove STATUS=1` lists them"
        )

    # A part comes after its prerequisites, so one pass from the end finds them all.
    wanted = set(names)
    selected = []
    for part in reversed(parts):
        if not names or part.name in wanted or part.lab in names:
            selected.insert(0, part)
            wanted.update(part.prerequisites)
    return selected


def print_table(parts: list[Part], records: Records) -> bool:
    """Prints the status of each part, and returns whether all have passed."""
    print(f"{'part':24}{'status':9}{'minutes':>7}  {'seed':6}coverage")

    passed = 0
    for part in parts:
        status = records.status(part)
        if status == Status.PASSED:
            passed += 1

        row = f"{part.name:24}{status:9}"
        if record := records.read(part):
            seed = "" if record.seed is None else record.seed
            row += f"{record.seconds / 60:7.1f}  {seed!s:6}{record.coverage}"
        print(row.rstrip())

    print(f"prove: {passed} of {len(parts)} parts have passed")
    return passed == len(parts)


def main() -> int:
    parser = argparse.ArgumentParser(prog="runner.prove", description=__doc__)
    parser.add_argument("--status", action="store_true", help="only print the table")
    parser.add_argument("--seed", type=int, help="first seed of the random parts")
    parser.add_argument("only", nargs="*", help="names of parts")
    arguments = parser.parse_args()

    # Stop the running parts at these signals too, as at Ctrl-C.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)

    try:
        parts = select_parts(PARTS, arguments.only)
        records = Records(REPOSITORY, PARTS, arguments.seed)
        if not arguments.status:
            seed = 1 if arguments.seed is None else arguments.seed
            Prover(REPOSITORY, records, seed).run(parts)
        return 0 if print_table(parts, records) else 1
    except RunnerError as error:
        print(f"prove: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("prove: interrupted; the next call continues here", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(main())
