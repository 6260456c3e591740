"""Tiers and `ONLY` select the right tests, and a failure is never lost."""

import io
import tempfile
import unittest
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path

from runner import RunnerError
from runner.processes import (
    BROWSERS_MAX,
    TestProcess,
    TestResult,
    run_processes,
    take_next,
)
from runner.report import Report
from runner.rust import Program
from runner.selection import Selection
from runner.tiers import Placement, Tier, read_tier_comments

# The comments are split, so that no search for them finds this file.
TIER = "Tier" + ":"
MAIN = f"//! Clusters.\n//! {TIER} ci.\nmod kills;\n#[test]\nfn starts() {{}}\n"
KILLS = f"""
// {TIER} quick. The death of a leader.
#[test]
fn leader_dies() {{}}

#[test]
fn follower_dies() {{}}

/// It takes an hour.
// {TIER} prove, with browser and python.
#[tokio::test]
async fn all_die() {{}}
"""
TESTS = ["starts", "kills::leader_dies", "kills::follower_dies", "kills::all_die"]


class SelectionTest(unittest.TestCase):
    def setUp(self) -> None:
        self.package = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.home = self.package / "tests/cluster"
        self.home.mkdir(parents=True)
        (self.home / "main.rs").write_text(MAIN)
        (self.home / "kills.rs").write_text(KILLS)

    def program(self) -> Program:
        return Program("shop", self.package, "test", "it", self.home / "main.rs", False)

    def test_comments_place_a_program_and_its_tests(self) -> None:
        with_tools = Placement(Tier.PROVE, frozenset({"browser", "python"}))
        self.assertEqual(
            [self.program().placement(test) for test in TESTS],
            [Placement(Tier.CI), Placement(Tier.QUICK), Placement(Tier.CI), with_tools],
        )

    def test_words_select_by_folder_file_or_name(self) -> None:
        folder = str(self.package)
        file = str(self.home / "kills.rs")
        for tier, words, expected in [
            (Tier.QUICK, [folder], "leader_dies"),
            (Tier.CI, [folder], "starts leader_dies follower_dies"),
            (Tier.PROVE, [folder], "starts leader_dies follower_dies all_die"),
            (Tier.CI, [folder, "-_dies"], "starts"),
            (Tier.QUICK, [file], "leader_dies follower_dies"),
            (Tier.QUICK, ["follower"], "follower_dies"),
            (Tier.QUICK, ["kills::follower_dies"], "follower_dies"),
            (Tier.QUICK, ["nothing_like_it"], ""),
            (Tier.CI, ["core"], ""),
        ]:
            selection = Selection.from_words(tier, words)
            program = self.program()

            selected = [test for test in TESTS if program.selects(test, selection)]

            names = " ".join(test.rpartition("::")[2] for test in selected)
            self.assertEqual(names, expected, words)
            self.assertEqual(program.may_have(selection), bool(expected), words)

    def test_program_without_a_quick_test_is_not_compiled_for_that_tier(self) -> None:
        (self.home / "kills.rs").write_text("")
        selection = Selection.from_words(Tier.QUICK, [str(self.package)])
        self.assertFalse(self.program().may_have(selection))

    def test_mistaken_comments_are_refused(self) -> None:
        file = self.home / "kills.rs"
        for text, message in [
            (f"// {TIER} slow.\nfn a() {{}}", "expected `//"),
            (f"/// {TIER} ci.\nfn a() {{}}", "expected `//"),
            (f"// {TIER} ci.\n\nfn a() {{}}", "expected a test below"),
        ]:
            file.write_text(text)
            with self.assertRaisesRegex(RunnerError, message):
                read_tier_comments(file)

    def test_comment_at_the_head_of_a_module_places_only_its_other_tests(self) -> None:
        (self.home / "kills.rs").write_text(f"//! {TIER} prove.\n{KILLS}")
        tiers = [self.program().placement(test).tier for test in TESTS]
        self.assertEqual(tiers, [Tier.CI, Tier.QUICK, Tier.PROVE, Tier.PROVE])


class ReportTest(unittest.TestCase):
    def run_and_report(self, *processes: TestProcess) -> tuple[bool, list[str]]:
        with redirect_stdout(io.StringIO()) as printed:
            report = Report(list(processes), shows_output=False)
            for outcome in run_processes(list(processes), alone=True):
                report.add(outcome)
            has_passed = report.finish()
        return has_passed, printed.getvalue().splitlines()

    def shell_process(self, suite: str, script: str) -> TestProcess:
        return TestProcess(suite, "it", ["sh", "-c", script], Path("/"))

    def test_only_failures_show_their_output(self) -> None:
        has_passed, lines = self.run_and_report(
            self.shell_process("good", "echo noise"),
            self.shell_process("good", "echo noise"),
            self.shell_process("bad", "echo the cause; exit 1"),
        )

        self.assertFalse(has_passed)
        self.assertRegex(lines[0], r"^ok +good +2 tests")
        self.assertEqual(lines[1:3], ["--- bad it", "the cause"])
        self.assertRegex(lines[3], r"^FAILED bad +1 tests")
        self.assertEqual(lines[4:], ["FAILED bad it", "test: 2 passed, 1 failed"])

    def test_crashed_framework_fails_although_its_tests_have_passed(self) -> None:
        process = self.shell_process("python", "kill -KILL $$")
        process.read_results = lambda _: [TestResult("first", has_passed=True)]
        has_passed, lines = self.run_and_report(process)
        self.assertEqual((has_passed, lines[-1]), (False, "test: 1 passed, 1 failed"))

    def test_process_over_its_time_limit_fails(self) -> None:
        process = self.shell_process("slow", "exec sleep 600")
        process.seconds_max = 0.01
        self.assertFalse(self.run_and_report(process)[0])

    def test_run_without_a_test_fails(self) -> None:
        self.assertFalse(self.run_and_report()[0])


class OrderTest(unittest.TestCase):
    def test_browser_waits_for_other_browsers_and_lets_plain_tests_pass(self) -> None:
        plain = TestProcess("core", "it", ["true"], Path("/"))
        browser = replace(plain, placement=Placement(needs=frozenset({"browser"})))
        running = [browser] * BROWSERS_MAX
        waiting = [browser, plain]

        self.assertEqual(take_next(waiting, running), plain)
        self.assertIsNone(take_next(waiting, running))
        self.assertEqual(take_next(waiting, [plain, *running[1:]]), browser)
        self.assertEqual(waiting, [])
