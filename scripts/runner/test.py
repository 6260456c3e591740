"""The program behind `make test`: installs, compiles and runs the selected tests."""

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from . import REPOSITORY, RunnerError, libraries, rust
from .processes import TestProcess, run_processes
from .report import Report
from .selection import Selection
from .tiers import Tier

COSTS_FILE = REPOSITORY / "target/test-times.txt"
#: If this variable names a folder, the tests start the programs in it.
PROGRAMS_VARIABLE = "SCHED_TEST_BINARIES"


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="runner.test", description=__doc__)
    parser.add_argument("--tier", choices=list(map(str, Tier)), default="quick")
    parser.add_argument("--profile", default="dev", help="profile of the Rust tests")
    parser.add_argument("--turn", help="picks the combinations; default: the commit")
    parser.add_argument("--alone", action="store_true", help="one test at a time")
    parser.add_argument("--no-run", action="store_true", help="only compile")
    parser.add_argument("only", nargs="*", help="files, folders or names of tests")
    return parser.parse_args()


def current_commit() -> str:
    """Returns the short hash of HEAD, or 0 outside of a clone."""
    command = ["git", "rev-parse", "--short=8", "HEAD"]
    git = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True)
    return git.stdout.strip() if git.returncode == 0 else "0"


def start_setup(processes: list[TestProcess]) -> subprocess.Popen[bytes]:
    """Begins to install what the processes need."""
    needs = {need for process in processes for need in process.placement.needs}
    command = ["scripts/setup.sh", *sorted(needs)] if needs else ["true"]
    return subprocess.Popen(command, cwd=REPOSITORY)


def wait_for_success(process: subprocess.Popen[bytes], description: str) -> None:
    if process.wait() != 0:
        raise RunnerError(f"{description} has failed")


def prepare_processes(
    selection: Selection, arguments: argparse.Namespace, scratch: Path
) -> list[TestProcess]:
    """Installs and compiles what the selected tests need, and lists their processes."""
    turn = arguments.turn or current_commit()
    options = libraries.PytestOptions(turn, scratch, arguments.alone)
    library_processes = list(libraries.list_processes(selection, options))
    programs = [
        program for program in rust.find_programs() if program.may_have(selection)
    ]

    # Downloads mostly wait, so they run beside the compiler.
    with start_setup(library_processes) as setup:
        needs_programs = any(
            process.placement.needs for process in library_processes
        ) or any(program.starts_programs for program in programs)
        if needs_programs and PROGRAMS_VARIABLE not in os.environ:
            build = subprocess.Popen(["scripts/build.sh", "--quiet"], cwd=REPOSITORY)
            wait_for_success(build, "the build")
        executables = rust.compile_programs(programs, arguments.profile)
        wait_for_success(setup, "the set-up")

    rust_processes = []
    rust_tests = []
    for program in programs:
        for process in rust.list_processes(
            program, executables[program.root], selection
        ):
            rust_processes.append(process)
            rust_tests.append((program, process.name))
    rust_processes += rust.list_doc_test_processes(selection)

    check_words(arguments.only, selection.tier, rust_tests, options)
    wait_for_success(start_setup(rust_processes), "the set-up")

    return order_processes(rust_processes, library_processes)


def check_words(
    words: list[str],
    tier: Tier,
    rust_tests: list[tuple[rust.Program, str]],
    options: libraries.PytestOptions,
) -> None:
    """Fails if a word selects no test, so that a typing error cannot go unnoticed."""
    for word in words:
        selection = Selection.from_words(tier, [word])
        if selection.skipped_names:
            continue

        is_in_rust = any(
            program.selects(name, selection) for program, name in rust_tests
        )
        if not is_in_rust and not any(libraries.list_processes(selection, options)):
            raise RunnerError(
                f"no test of the tier {tier} has the path or name {word}; "
                "ALL=1 adds the tests of CI"
            )


def order_processes(
    rust_processes: list[TestProcess], library_processes: list[TestProcess]
) -> list[TestProcess]:
    """Puts long processes first, so that short ones fill the end of the run.

    A process with several slots comes last, because it slows down the others: they
    could take half a minute to start.
    """
    processes = library_processes + sorted(
        rust_processes,
        key=lambda process: (not process.suite.startswith("tests/"), process.suite),
    )
    return sorted(processes, key=lambda process: process.slots > 1)


def run(arguments: argparse.Namespace, scratch: Path) -> bool:
    """Returns whether all selected tests have passed."""
    selection = Selection.from_words(Tier[arguments.tier.upper()], arguments.only)
    is_proof = selection.tier == Tier.PROVE
    if is_proof:
        # With it, tests try more random input, and tests of delays check their limits.
        os.environ["PROVE"] = "1"

    print("test: compiling", flush=True)
    processes = prepare_processes(selection, arguments, scratch)
    if arguments.no_run:
        return True

    report = Report(processes, shows_output=is_proof)
    for outcome in run_processes(processes, alone=arguments.alone):
        report.add(outcome)
    if selection.is_whole_tier:
        report.write_costs(COSTS_FILE)
    return report.finish()


def main() -> int:
    arguments = parse_arguments()
    try:
        with tempfile.TemporaryDirectory(prefix="sched-test.") as scratch:
            return 0 if run(arguments, Path(scratch)) else 1
    except RunnerError as error:
        print(f"test: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
