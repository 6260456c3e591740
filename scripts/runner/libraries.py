"""The tests in Python and Node.js: libraries, conformance, examples, this runner."""

import re
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

from . import REPOSITORY
from .processes import SLOTS_MIN, TestProcess, TestResult
from .selection import Selection
from .tiers import Placement, Tier, read_tier_comments

PYTHON = REPOSITORY / ".tools/python/bin/python"
#: More processes gain nothing, because the longest test then sets the pace.
PYTEST_PROCESSES_MAX = 8
#: Limit for all tests of one folder or file together.
SECONDS_MAX = 3600

#: Folders with files of `node --test`, and the pattern of these files.
NODE_SUITES = {
    "clients/typescript": "test/*.test.mjs",
    "examples/node": "src/*.test.ts",
}


@dataclass(frozen=True)
class PytestSuite:
    """A folder with tests for pytest."""

    folder: str
    #: Parts of `scripts/setup.sh` that its quick tests need.
    quick_needs: frozenset[str]
    #: Parts of `scripts/setup.sh` that its tests of any tier need.
    all_needs: frozenset[str]
    #: Whether its tests are independent and mostly wait, so that several run at a time.
    is_parallel: bool


PYTEST_SUITES = [
    PytestSuite(
        "clients/python",
        quick_needs=frozenset({"python"}),
        all_needs=frozenset({"python", "postgresql", "valkey", "interpreters"}),
        is_parallel=False,
    ),
    PytestSuite(
        "clients/conformance",
        quick_needs=frozenset({"client", "commands"}),
        all_needs=frozenset({"client", "commands", "postgresql"}),
        is_parallel=True,
    ),
]


@dataclass(frozen=True)
class PytestOptions:
    """How pytest runs."""

    #: Seed that picks the parameter values to run for tests marked `in_turns`.
    turn: str
    #: Folder for its reports.
    scratch: Path
    #: Whether only one test may run at a time.
    is_alone: bool


def list_processes(
    selection: Selection, options: PytestOptions
) -> Iterator[TestProcess]:
    """Yields the processes for the selected tests."""
    for suite in PYTEST_SUITES:
        yield from _pytest_processes(suite, selection, options)
    for folder, pattern in NODE_SUITES.items():
        for source in sorted((REPOSITORY / folder).glob(pattern)):
            yield from _node_processes(folder, source, selection)
    yield from _own_processes(selection)


def _pytest_processes(
    suite: PytestSuite, selection: Selection, options: PytestOptions
) -> Iterator[TestProcess]:
    """Yields a run of pytest for each path or name that selects tests of the suite."""
    folder = REPOSITORY / suite.folder

    # The arguments that select tests, and the highest tier of these tests.
    requests: list[tuple[list[str], Tier]] = []
    for path in selection.roots():
        if folder.is_relative_to(path):
            requests.append(([str(folder)], selection.tier))
        elif path.is_relative_to(folder) and _test_functions(path):
            requests.append(([str(path)], selection.tier_for(path)))

    functions = _test_functions(folder)
    for name in selection.names:
        if any(name in function for function in functions):
            requests.append(([str(folder), "-k", name], selection.tier_for_names))

    for number, (arguments, tier) in enumerate(requests):
        report = options.scratch / f"{folder.name}-{number}.xml"
        command = [str(PYTHON), "-m", "pytest", "-q", "-p", "no:cacheprovider"]
        command += [*arguments, f"--tier={tier}", f"--turn={options.turn}"]
        command += [f"--junit-xml={report}"]

        slots = 1
        if suite.is_parallel and tier > Tier.QUICK and not options.is_alone:
            slots = min(SLOTS_MIN, PYTEST_PROCESSES_MAX)
            command += [f"--numprocesses={slots}", "--dist=worksteal"]

        needs = suite.quick_needs if tier == Tier.QUICK else suite.all_needs
        yield TestProcess(
            suite=suite.folder,
            name=f"with TURN={options.turn}",
            command=command,
            folder=REPOSITORY,
            placement=Placement(tier, needs),
            seconds_max=SECONDS_MAX,
            slots=slots,
            read_results=partial(_read_pytest_report, report),
        )


def _test_functions(path: Path) -> list[str]:
    files = [path] if path.is_file() else path.rglob("test_*.py")
    text = "".join(file.read_text() for file in files)
    return re.findall(r"def (test_\w+)", text)


def _read_pytest_report(report: Path, _output: str) -> list[TestResult]:
    if not report.exists():
        return []

    results = []
    for case in ElementTree.parse(report).iter("testcase"):
        properties = {
            tag.get("name"): tag.get("value") for tag in case.iter("property")
        }
        # No test skips itself, so a skip counts as a failure.
        has_failed = any(child.tag in ("failure", "error", "skipped") for child in case)
        result = TestResult(
            name=case.get("name", ""),
            has_passed=not has_failed,
            processor_seconds=float(properties.get("processor_seconds") or 0),
            tier=Tier[(properties.get("tier") or "quick").upper()],
        )
        results.append(result)
    return results


def _node_processes(
    folder: str, source: Path, selection: Selection
) -> Iterator[TestProcess]:
    """Yields the process for one file of Node.js tests, if any of them is selected."""
    placement = read_tier_comments(source).head or Placement()
    is_inside = any(
        source.is_relative_to(path) and placement.tier <= selection.tier_for(path)
        for path in selection.roots()
    )

    titles = re.findall(r'(?m)^test\("(.*?)",', source.read_text())
    names = [name for name in selection.names if any(name in title for title in titles)]
    if not is_inside and not names:
        return

    # Tests in TypeScript run from the folder of the compiled files.
    program = source
    if source.suffix == ".ts":
        program = REPOSITORY / folder / "dist" / source.with_suffix(".js").name

    command = ["node", "--test", "--test-reporter=tap"]
    if not is_inside:
        command += [f"--test-name-pattern={re.escape(name)}" for name in names]
    yield TestProcess(
        suite=folder,
        name=source.name,
        command=[*command, str(program)],
        folder=REPOSITORY / folder,
        placement=Placement(placement.tier, placement.needs | {"typescript"}),
        seconds_max=SECONDS_MAX,
        read_results=_read_tap,
    )


def _read_tap(output: str) -> list[TestResult]:
    return [
        TestResult(title, has_passed=verdict == "ok")
        for verdict, title in re.findall(r"(?m)^ *(ok|not ok) \d+ - (.*)$", output)
        if "# SKIP test name does not match" not in title
    ]


def _own_processes(selection: Selection) -> Iterator[TestProcess]:
    """Yields the process for the runner's own tests, if they are selected."""
    folder = Path(__file__).parent
    if not any(folder.is_relative_to(path) for path in selection.roots()):
        return

    yield TestProcess(
        suite=str(folder.relative_to(REPOSITORY)),
        name="unittest",
        command=[sys.executable, "-B", "-m", "unittest", "discover", "--verbose"],
        folder=folder.parent,
        seconds_max=SECONDS_MAX,
        read_results=_read_unittest,
    )


def _read_unittest(output: str) -> list[TestResult]:
    return [
        TestResult(name, has_passed=verdict == "ok")
        for name, verdict in re.findall(r"(?m)^(test_\w+) .* \.\.\. (\w*)$", output)
    ]
