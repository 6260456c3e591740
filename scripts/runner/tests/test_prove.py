"""`make prove` runs only the parts that have not passed on their current inputs."""

import io
import re
import subprocess
import tempfile
import time
import unittest
from contextlib import redirect_stdout
from dataclasses import replace
from pathlib import Path
from unittest import mock

from runner import REPOSITORY, RunnerError, rust
from runner.libraries import PYTEST_SUITES
from runner.parts import PARTS, Part
from runner.prove import Prover, RunningPart, select_parts
from runner.records import Records
from runner.selection import Selection
from runner.tiers import Tier


def shell_part(name: str, script: str, inputs: list[str], **fields: bool) -> Part:
    """Returns a part that appends its name to the file `started` when it starts."""
    command = ["sh", "-c", f"echo {name} >>started; {script}"]
    return Part(name, command, inputs, is_alone=True, **fields)


#: The program is the first line of the source, and the other lines are comments.
BUILD = shell_part(
    "build",
    "mkdir -p target/release && head -n 1 source >target/release/schednode",
    ["source"],
    tests_programs=False,
)
LAB = shell_part("lab", "grep -q right page && echo '3 passed, 0 failed'", ["page"])
FUZZ = shell_part("fuzz", "echo {seed} >seed", ["corpus"])


class ProveTest(unittest.TestCase):
    def setUp(self) -> None:
        self.top = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(redirect_stdout(io.StringIO()))
        subprocess.run(["git", "init", "--quiet"], cwd=self.top, check=True)

        self.parts = [BUILD, LAB, FUZZ]
        self.write("source", "version 1\n")
        self.write("page", "right")

    def write(self, name: str, text: str) -> None:
        (self.top / name).write_text(text)

    def prove(self, seed: int | None = None, seconds_max: float = 60) -> list[str]:
        """Returns the names of the parts that have started."""
        self.write("started", "")
        records = Records(self.top, self.parts, seed)
        Prover(self.top, records, seed or 1, seconds_max).run(self.parts)
        return (self.top / "started").read_text().split()

    def statuses(self) -> str:
        records = Records(self.top, self.parts)
        return " ".join(records.status(part) for part in self.parts)

    def test_second_call_repeats_nothing(self) -> None:
        self.assertEqual(self.statuses(), "missing missing missing")
        self.assertEqual(self.prove(), ["build", "lab", "fuzz"])

        self.assertEqual(self.statuses(), "passed passed passed")
        self.assertEqual(self.prove(), [])

        record = Records(self.top, self.parts).read(LAB)
        self.assertEqual(record and record.coverage, "3 passed, 0 failed")

    def test_failed_part_and_its_mended_page_repeat_no_other_part(self) -> None:
        self.write("page", "wrong")
        self.prove()
        self.assertEqual(self.statuses(), "passed failed passed")
        self.assertEqual(self.prove(), ["lab"])

        self.write("page", "right")
        self.assertEqual(self.statuses(), "passed stale passed")
        self.assertEqual(self.prove(), ["lab"])

    def test_changed_source_repeats_other_parts_only_if_programs_differ(self) -> None:
        self.prove()

        self.write("source", "version 1\na comment\n")
        self.assertEqual(self.statuses(), "stale stale stale")
        self.assertEqual(self.prove(), ["build"])

        self.write("source", "version 2\n")
        self.assertEqual(self.prove(), ["build", "lab", "fuzz"])

    def test_replaced_program_makes_all_parts_stale(self) -> None:
        self.prove()
        self.write("target/release/schednode", "another build")
        self.assertEqual(self.statuses(), "stale stale stale")

    def test_failed_build_starts_no_test_of_the_programs(self) -> None:
        (self.top / "source").unlink()
        self.assertEqual(self.prove(), ["build"])
        self.assertEqual(self.statuses(), "failed missing missing")

    def test_another_seed_repeats_only_random_parts(self) -> None:
        self.prove()
        self.assertEqual(self.prove(seed=7), ["fuzz"])
        self.assertEqual((self.top / "seed").read_text(), "7\n")
        self.assertEqual(self.prove(), [])

    def test_changed_command_makes_its_part_stale(self) -> None:
        self.prove()
        self.parts[1] = replace(LAB, environment={"KILLS": "9"})
        self.assertEqual(self.statuses(), "passed stale passed")

    def test_part_that_changes_its_input_is_stale(self) -> None:
        self.parts[1] = shell_part("lab", "echo more >>page", ["page"])
        self.prove()
        self.assertEqual(self.statuses(), "passed stale passed")

    def test_part_over_its_time_limit_has_failed(self) -> None:
        self.parts = [
            shell_part("hang", "exec sleep 600", ["page"], tests_programs=False)
        ]
        self.prove(seconds_max=0)
        self.assertEqual(self.statuses(), "failed")

    def test_part_that_only_compiles_has_a_longer_time_limit(self) -> None:
        part = shell_part("build", "exec sleep 600", ["source"], only_compiles=True)
        running = RunningPart(part, self.top, Records(self.top, [part]), seed=1)
        self.addCleanup(running.stop)

        with mock.patch("time.monotonic", return_value=time.monotonic() + 200):
            self.assertIsNone(running.poll(seconds_max=100))
            self.assertIsNotNone(running.poll(seconds_max=10))

    def test_interrupted_call_keeps_the_parts_that_have_passed(self) -> None:
        script = "[ -e once ] || { touch once; kill -INT $PPID; exec sleep 600; }"
        self.parts[1] = shell_part("lab", script, ["page"])
        with self.assertRaises(KeyboardInterrupt):
            self.prove()

        self.assertEqual(self.statuses(), "passed missing missing")
        self.assertEqual(self.prove(), ["lab", "fuzz"])

    def test_name_selects_a_part_and_what_it_needs(self) -> None:
        self.assertEqual(select_parts(self.parts, ["fuzz"]), [BUILD, FUZZ])
        with self.assertRaisesRegex(RunnerError, "no part is called fuz;"):
            select_parts(self.parts, ["fuz"])


class PartsTest(unittest.TestCase):
    """The real parts."""

    def test_parts_come_after_their_prerequisites(self) -> None:
        earlier: list[str] = []
        for part in PARTS:
            self.assertNotIn(part.name, earlier)
            self.assertLessEqual(set(part.prerequisites), set(earlier), part.name)
            earlier.append(part.name)

    def test_each_input_names_a_file(self) -> None:
        for pattern in {pattern for part in PARTS for pattern in part.inputs}:
            command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
            files = subprocess.check_output([*command, pattern], cwd=REPOSITORY)
            self.assertTrue(files, pattern)

    def test_each_rust_test_of_the_tier_prove_has_a_part(self) -> None:
        selections = [
            Selection.from_words(Tier.PROVE, part.tests) for part in PARTS if part.tests
        ]
        for program in rust.find_programs():
            for source in program.sources():
                prefix = program.module_prefix(source)
                for name in rust.test_functions(source):
                    test = f"{prefix}{name}"
                    if program.placement(test).tier != Tier.PROVE:
                        continue
                    has_part = any(
                        program.selects(test, selection) for selection in selections
                    )
                    self.assertTrue(has_part, f"{source}: {name}")

    def test_each_python_test_that_ci_leaves_out_has_a_part(self) -> None:
        in_parts = {REPOSITORY / word for part in PARTS for word in part.tests}
        files = {
            file
            for suite in PYTEST_SUITES
            for file in (REPOSITORY / suite.folder).rglob("test_*.py")
            if re.search(r'tier\("prove"\)|in_turns', file.read_text())
        }
        self.assertTrue(files)
        self.assertEqual(files - in_parts, set())
