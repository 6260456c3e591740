"""Finds, compiles and lists the Rust tests.

Each test runs in a process of its own. `cargo test` runs one test program at a time,
and most of our tests wait for elections, leases or due times.
"""

import json
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from . import REPOSITORY, RunnerError
from .processes import TestProcess
from .selection import Selection
from .tiers import Placement, Tier, read_tier_comments

#: Cargo chooses the features of dependencies by the packages in its command line. If
#: the features of a crate change, it recompiles all crates that depend on it. These two
#: packages together have the features of the whole workspace; see `tests/features`.
FEATURE_PACKAGES = ["sched-features", "schedcli"]
#: The tests of a package with one of these dependencies start the built programs.
PROGRAM_USERS = {"sched-tests", "sched-supervisor"}
TEST_SECONDS_MAX = 600

#: The suite that counts the examples in the documentation. No other package has any.
DOC_TESTS_FOLDER = "clients/rust"

#: A test function, or the row of a table from which a macro makes the test of a page.
_TEST_NAME = re.compile(
    r'#\[(?:tokio::)?test\b.*\s+(?:#\[.*\s+)*(?:async )?fn (\w+)|(\w+): "[^"]*\.md",'
)


def test_functions(source: Path) -> list[str]:
    """Returns the names of the tests that a search of the file's text finds."""
    return [name or row for name, row in _TEST_NAME.findall(source.read_text())]


@dataclass
class Program:
    """A target of Cargo that has tests."""

    package: str
    #: The folder of the package.
    folder: Path
    #: `lib`, `bin` or `test`.
    kind: str
    name: str
    #: The source file of the root module.
    root: Path
    starts_programs: bool
    #: The placement of the tests that have no comment of their own.
    default: Placement = field(init=False)
    #: The placements that differ from the default, by the name of the test function.
    placements: dict[str, Placement] = field(init=False)

    def __post_init__(self) -> None:
        self.default = read_tier_comments(self.root).head or Placement()
        self.placements = {}
        for source in self.sources():
            comments = read_tier_comments(source)
            if comments.head and source.stem not in ("lib", "main"):
                self.placements |= dict.fromkeys(test_functions(source), comments.head)
            self.placements |= comments.tests

    @property
    def home(self) -> Path:
        """The folder with the program's sources, or its only source file."""
        has_modules = self.root.stem in ("lib", "main")
        return self.root.parent if has_modules else self.root

    @property
    def suite(self) -> str:
        """The name under which the report counts this program's tests."""
        folder = str(self.folder.relative_to(REPOSITORY))
        return f"{folder}/{self.name}" if folder == "tests" else folder

    def sources(self) -> list[Path]:
        return [self.home] if self.home.is_file() else sorted(self.home.rglob("*.rs"))

    def placement(self, test: str) -> Placement:
        return self.placements.get(test.rpartition("::")[2], self.default)

    def lowest_tier(self) -> Tier:
        placements = [self.default, *self.placements.values()]
        return min(placement.tier for placement in placements)

    def module_prefix(self, path: Path) -> str | None:
        """Returns the module path that begins the names of the tests in `path`.

        Returns None if `path` contains no source of this program.
        """
        if self.home.is_relative_to(path) or path == self.root:
            return ""
        if not path.is_relative_to(self.home):
            return None

        modules = path.relative_to(self.home).with_suffix("").parts
        return "".join(f"{name}::" for name in modules if name != "mod")

    def may_have(self, selection: Selection) -> bool:
        """Whether the sources may contain a selected test, and so must be compiled."""
        lowest_tier = self.lowest_tier()
        for path in selection.roots():
            is_inside = self.module_prefix(path) is not None
            if is_inside and lowest_tier <= selection.tier_for(path):
                return True

        if not selection.names or lowest_tier > selection.tier_for_names:
            return False
        functions = [name for file in self.sources() for name in test_functions(file)]
        wanted = [name.rpartition("::")[2] for name in selection.names]
        return any(part in function for part in wanted for function in functions)

    def selects(self, test: str, selection: Selection) -> bool:
        """Whether the selection includes the test with this full name."""
        if selection.skips(test):
            return False

        tier = self.placement(test).tier
        for path in selection.roots():
            prefix = self.module_prefix(path)
            is_inside = prefix is not None and test.startswith(prefix)
            if is_inside and tier <= selection.tier_for(path):
                return True

        is_named = any(name in test for name in selection.names)
        return is_named and tier <= selection.tier_for_names


def find_programs() -> list[Program]:
    """Returns the workspace's test programs, including those for `make prove`."""
    command = ["cargo", "metadata", "--locked", "--no-deps", "--format-version=1"]
    metadata = json.loads(subprocess.check_output(command, cwd=REPOSITORY))

    programs = []
    for package in metadata["packages"]:
        dependencies = [dependency["name"] for dependency in package["dependencies"]]
        names = {package["name"], *dependencies}
        for target in package["targets"]:
            (kind,) = target["kind"]
            if kind != "test" and not target["test"]:
                continue

            program = Program(
                package=package["name"],
                folder=Path(package["manifest_path"]).parent,
                kind=kind,
                name=target["name"],
                root=Path(target["src_path"]),
                starts_programs=bool(names & PROGRAM_USERS),
            )
            programs.append(program)
    return programs


def compile_programs(programs: list[Program], profile: str) -> dict[Path, Path]:
    """Compiles test programs, and returns their executables by their root module.

    Raises:
        RunnerError: The compiler has failed, and has printed why.
    """
    if not programs:
        return {}

    flags = {f"--package={name}" for name in FEATURE_PACKAGES}
    for program in programs:
        flags.add(f"--package={program.package}")
        is_library = program.kind == "lib"
        flags.add("--lib" if is_library else f"--{program.kind}={program.name}")

    command = ["cargo", "test", "--quiet", "--locked", "--no-run", *sorted(flags)]
    command += [f"--profile={profile}", "--message-format=json-render-diagnostics"]
    cargo = subprocess.run(command, cwd=REPOSITORY, stdout=subprocess.PIPE, text=True)
    if cargo.returncode != 0:
        raise RunnerError("the tests do not compile")

    executables = {}
    for message in map(json.loads, cargo.stdout.splitlines()):
        if message.get("executable") and message["profile"]["test"]:
            root = Path(message["target"]["src_path"])
            executables[root] = Path(message["executable"])
    return executables


def list_processes(
    program: Program, executable: Path, selection: Selection
) -> Iterator[TestProcess]:
    """Yields a process for each selected test of a compiled program.

    Raises:
        RunnerError: A comment names the tier of something that is not a test.
    """
    listing = subprocess.check_output([executable, "--list", "--format=terse"])
    tests = [line.removesuffix(": test") for line in listing.decode().splitlines()]

    functions = {test.rpartition("::")[2] for test in tests}
    if strays := program.placements.keys() - functions:
        raise RunnerError(
            f"{program.home}: these have a tier but are no tests: {strays}"
        )

    for test in tests:
        if not program.selects(test, selection):
            continue
        yield TestProcess(
            suite=program.suite,
            name=test,
            command=[str(executable), "--nocapture", "--exact", test],
            folder=program.folder,
            placement=program.placement(test),
            seconds_max=None if selection.tier == Tier.PROVE else TEST_SECONDS_MAX,
        )


def list_doc_test_processes(selection: Selection) -> Iterator[TestProcess]:
    """Yields the process that compiles the documentation's examples, if selected."""
    folder = REPOSITORY / DOC_TESTS_FOLDER
    is_inside = any(folder.is_relative_to(path) for path in selection.roots())
    if is_inside and selection.tier >= Tier.CI:
        yield TestProcess(
            suite=DOC_TESTS_FOLDER,
            name="examples in the documentation",
            command=["cargo", "test", "--quiet", "--locked", "--workspace", "--doc"],
            folder=REPOSITORY,
            placement=Placement(Tier.CI),
            seconds_max=TEST_SECONDS_MAX,
        )
