"""What `make test` prints: failures, one line for each suite, and the totals."""

from collections import Counter, defaultdict
from pathlib import Path

from .processes import Outcome, TestProcess, TestResult
from .tiers import BUDGET_SECONDS

#: A test prints this text if one of its checks cannot run on this machine.
NOT_RUN = "NOT RUN"


class Report:
    """Prints outcomes as they arrive.

    Args:
        processes: All processes of the run.
        shows_output: Whether to print the output of tests that have passed, too.
    """

    def __init__(self, processes: list[TestProcess], *, shows_output: bool) -> None:
        self._shows_output = shows_output
        self._processes_left = Counter(process.suite for process in processes)
        self._results: dict[str, list[TestResult]] = defaultdict(list)
        self._processor_seconds: dict[str, float] = defaultdict(float)

    def add(self, outcome: Outcome) -> None:
        suite = outcome.process.suite
        results = outcome.results()
        self._results[suite] += results
        self._processor_seconds[suite] += outcome.processor_seconds
        self._processes_left[suite] -= 1

        lines = outcome.output.splitlines()
        has_passed = all(result.has_passed for result in results)
        if has_passed and not self._shows_output:
            lines = [line for line in lines if NOT_RUN in line]
        if lines:
            print(f"--- {suite} {outcome.process.name}", *lines, sep="\n", flush=True)

        if self._processes_left[suite] == 0 and self._results[suite]:
            print(self._describe_suite(suite), flush=True)

    def _describe_suite(self, suite: str) -> str:
        results = self._results[suite]
        verdict = "ok" if all(result.has_passed for result in results) else "FAILED"
        seconds = self._processor_seconds[suite]
        line = f"{verdict:6} {suite:22} {len(results):4} tests {seconds:6.1f} s busy"

        over_budget = [
            f"{result.name} ({result.processor_seconds:.0f} s)"
            for result in results
            if (result.processor_seconds or 0) > BUDGET_SECONDS[result.tier]
        ]
        if over_budget:
            line += f"; over budget: {', '.join(over_budget)}"
        return line

    def write_costs(self, path: Path) -> None:
        """Writes each test's processor time, tier and name, the costliest first."""
        rows = [
            (result.processor_seconds or 0, result, suite)
            for suite, results in self._results.items()
            for result in results
        ]
        rows.sort(key=lambda row: row[0], reverse=True)

        path.parent.mkdir(exist_ok=True)
        with path.open("w") as file:
            for seconds, result, suite in rows:
                print(
                    f"{seconds:6.1f} s {result.tier!s:5}", suite, result.name, file=file
                )

    def finish(self) -> bool:
        """Prints the totals, and returns whether tests ran and all have passed."""
        passed = 0
        failed = 0
        for suite, results in self._results.items():
            for result in results:
                if result.has_passed:
                    passed += 1
                else:
                    failed += 1
                    print(f"FAILED {suite} {result.name}")

        print(f"test: {passed} passed, {failed} failed", flush=True)
        return passed > 0 and failed == 0
