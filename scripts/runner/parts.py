"""The parts of `make prove`. Each comes after the parts that it needs."""

import os
from dataclasses import dataclass, field, replace
from datetime import date

#: Time limit of a part. A part that needs longer fails, and should be split.
MINUTES_MAX = 20
#: How many times as long a part may take if it only compiles. The build with
#: profile-guided optimisation takes about an hour on two cores.
COMPILING_FACTOR = 9

#: The sources of the programs. A change here makes `build` stale. Other parts become
#: stale only if the programs then differ.
PROGRAM_SOURCES = [
    *["Cargo.lock", "Cargo.toml", ".cargo/config.toml", "docs/openapi.json"],
    *["scripts/build*.sh", "scripts/release.sh", "scripts/rocksdb.sh"],
    *["cli", "core", "document", "import", "node", "proto", "raft", "storage"],
    *["trust", "web", "worker", "clients/rust", "deploy/manual"],
]
RUST_SOURCES = [*PROGRAM_SOURCES, "*.rs", "tests/src", "*/Cargo.toml"]
#: Code that all tests with real clusters share.
CLUSTER_DRIVER = ["tests/Cargo.toml", "tests/src", "tests/tests/*/main.rs"]
LIBRARIES = ["clients/python", "clients/typescript", "clients/conformance"]
PACKAGE_FILES = ["deploy/debian", "deploy/systemd", "scripts/package.sh"]
SYSTEMD_LAB = ["tests/systemd/lab.sh", "scripts/base-image.sh"]


@dataclass(frozen=True)
class Part:
    """A proof that passes or fails as a whole."""

    name: str
    #: Runs in the top folder. `{seed}` here or in `environment` stands for the seed.
    command: list[str]
    #: Pathspecs of git for the files that decide its result, apart from the programs.
    inputs: list[str]
    #: Whether it tests the programs that the part `build` has built.
    tests_programs: bool = True
    #: Whether it needs the whole machine.
    is_alone: bool = False
    #: Whether it only compiles. Its time limit is then generous, because the machine's
    #: speed decides how long it takes, and it cannot be split.
    only_compiles: bool = False
    #: Parts that must pass before this part starts, apart from `build`.
    after: list[str] = field(default_factory=list)
    #: Parts of `scripts/setup.sh` that it needs.
    needs: list[str] = field(default_factory=list)
    environment: dict[str, str] = field(default_factory=dict)
    #: The tests that it runs, as words for `ONLY`.
    tests: list[str] = field(default_factory=list)

    @property
    def lab(self) -> str:
        """The name up to its first hyphen.

        Parts of one lab share files or addresses, and so never run together.
        """
        return self.name.partition("-")[0]

    @property
    def is_random(self) -> bool:
        words = [*self.command, *self.environment.values()]
        return any("{seed}" in word for word in words)

    @property
    def prerequisites(self) -> list[str]:
        return ["build", *self.after] if self.tests_programs else self.after


def _runner(tests: list[str], *flags: str) -> list[str]:
    return ["scripts/test.sh", "--tier=prove", *flags, "--", *tests]


def _in_process(name: str, tests: list[str], **environment: str) -> Part:
    """Returns a part whose tests contain the product's code, and start no program.

    The tests are compiled with optimisation and assertions.
    """
    return Part(
        name,
        _runner(tests, "--profile=prove"),
        inputs=[*PROGRAM_SOURCES, "tests/src", "tests/fuzz", "tests/sim/src", *tests],
        tests_programs=False,
        is_alone=True,
        after=["optimised-tests"],
        environment=environment,
        tests=tests,
    )


def _with_clusters(
    name: str,
    tests: list[str],
    inputs: list[str],
    *,
    is_alone: bool = False,
    needs: list[str] | None = None,
    **environment: str,
) -> Part:
    """Returns a part whose unoptimised tests drive the built programs."""
    paths = [word for word in tests if "/" in word]
    return Part(
        name,
        _runner(tests, "--alone") if is_alone else _runner(tests),
        inputs=[*CLUSTER_DRIVER, *paths, *inputs],
        is_alone=is_alone,
        after=["drivers"],
        needs=needs or [],
        environment=environment,
        tests=tests,
    )


def _measurement(name: str, *files: str) -> Part:
    """Returns a part that measures performance, with an optimised load generator."""
    tests = [f"tests/tests/measured/{file}.rs" for file in files]
    return Part(
        name,
        _runner(tests, "--profile=prove", "--alone"),
        inputs=[*CLUSTER_DRIVER, *tests],
        is_alone=True,
        after=["optimised-tests"],
        needs=["prove"],
        # A kill of the leader and the wait for the next one take 7 s.
        environment={"KILLS": "35"},
        tests=tests,
    )


def _flood(what: str) -> Part:
    """Returns the part of one flood. Each lasts ten minutes, so two would not fit."""
    tests = [f"flood::{what}_fill_no_disk"]
    return replace(
        _measurement(f"flood-{what}", "flood"),
        command=_runner(tests, "--profile=prove", "--alone"),
        tests=tests,
    )


def _conformance(name: str, *files: str, is_alone: bool = False) -> Part:
    tests = [f"clients/conformance/test_{file}.py" for file in files]
    return Part(
        name,
        _runner(tests, "--alone") if is_alone else _runner(tests),
        inputs=[*LIBRARIES, "examples", "tests/src/chaos/tools"],
        is_alone=is_alone,
        tests=tests,
    )


def _chaos(name: str, mixes: str) -> Part:
    return Part(
        name,
        ["target/prove/chaos", "--mixes", mixes, "--seed", "{seed}"],
        inputs=[*CLUSTER_DRIVER, *LIBRARIES],
        is_alone=True,
        after=["optimised-tests"],
        needs=["client", "prove"],
    )


def _lab(name: str, command: str, *inputs: str) -> Part:
    return Part(name, command.split(), list(inputs), needs=["test", "prove"])


def _celery(part: str) -> Part:
    inputs = ["tests/products", "clients/python", "clients/conformance"]
    return _lab(f"celery-{part}", f"tests/products/run.sh {part}", *inputs)


_SYSTEMD = ["tests/systemd", "tests/separation.sh", *SYSTEMD_LAB, *PACKAGE_FILES]
_KUBERNETES = ["tests/kubernetes", "tests/separation.sh", "deploy"]
_KUBERNETES += ["scripts/base-image.sh", "docs/guides/kubernetes.md"]
_RULES = ["core/tests/policies", "core/tests/random", "core/tests/schedule"]
_PYTHON_PACKAGE = ["clients/python/tests/test_package.py"]
_MODELS = ["tests/tests/model", "tests/tests/checker"]
_OPTIMISED_TESTS = [*_RULES, *_MODELS, "core/tests/properties", "storage/tests"]
_OPTIMISED_TESTS += ["tests/fuzz/tests", "tests/sim/tests", "tests/tests/measured"]
_DRIVERS = [
    f"tests/tests/{name}"
    for name in ["browser.rs", "cluster", "deploy", "failover", "mixed.rs", "security"]
]

PARTS = [
    # What the other parts need.
    Part(
        "build",
        ["scripts/release.sh"],
        PROGRAM_SOURCES,
        tests_programs=False,
        is_alone=True,
        only_compiles=True,
        # A rehearsal with PGO=0 must not count as a proof of the release.
        environment={"PGO": os.environ.get("PGO", "1")},
    ),
    Part(
        "optimised-tests",
        _runner(_OPTIMISED_TESTS, "--profile=prove", "--no-run"),
        RUST_SOURCES,
        tests_programs=False,
        is_alone=True,
        only_compiles=True,
    ),
    Part(
        "drivers",
        _runner(_DRIVERS, "--no-run"),
        RUST_SOURCES,
        tests_programs=False,
        is_alone=True,
        only_compiles=True,
    ),
    Part(
        "package",
        ["sh", "-c", "rm -rf target/packages && scripts/package.sh"],
        [*PACKAGE_FILES, *LIBRARIES, "deploy", "docs", "examples", "*.md"],
        needs=["package", "client"],
    ),
    # Parts that need the whole machine.
    _measurement("measured-loads", "backup", "catch_up", "figures", "many", "metrics"),
    _measurement("measured-failover", "balancer", "kills"),
    _measurement("measured-busy", "busy"),
    *[_flood(what) for what in ["calls", "tasks", "steps", "results", "answers"]],
    _with_clusters(
        "delays", ["_promptly"], ["tests/browser", "tests/tests"], is_alone=True
    ),
    _conformance("herd", "herd", is_alone=True),
    _chaos("chaos-processes", "kill,restart,stop,clock,members"),
    _chaos("chaos-devices", "partition,network,disk,power,damage"),
    _chaos("chaos-sick", "hang,copy,step"),
    Part(
        "soak",
        ["target/prove/soak", "--minutes", "18"],
        [*CLUSTER_DRIVER, *LIBRARIES],
        is_alone=True,
        after=["optimised-tests"],
        needs=["client"],
    ),
    # These keep all processors busy by themselves.
    _in_process("rules", [*_RULES, "storage/tests"]),
    _in_process("model", _MODELS),
    _in_process(
        "properties", ["core/tests/properties"], PROPERTY_SECONDS="200", SEED="{seed}"
    ),
    _in_process("fuzz", ["tests/fuzz/tests"], FUZZ_SECONDS="90", SEED="{seed}"),
    _in_process(
        "simulation", ["tests/sim/tests"], SIM_SECONDS="340", SIM_SEED="{seed}"
    ),
    # Parts that mostly wait. Two run at a time.
    _lab(
        "systemd-node",
        "tests/systemd/run.sh archive symbols schednode",
        *_SYSTEMD,
        "README.md",
    ),
    _lab("systemd-worker", "tests/systemd/run.sh schedworker", *_SYSTEMD),
    _lab("systemd-stand-in", "tests/systemd/run.sh stand-in", *_SYSTEMD),
    _lab("systemd-watched", "tests/systemd/run.sh watched", *_SYSTEMD),
    _lab(
        "systemd-tutorial",
        "tests/systemd/run.sh moving_in",
        *_SYSTEMD,
        "docs/tutorials/cron.md",
    ),
    *[
        _lab(
            f"systemd-{chapter}",
            f"tests/systemd/run.sh month/{chapter}",
            *_SYSTEMD,
            "tests/src/chaos/tools",
        )
        for chapter in ["deployments", "partition", "outages", "copies"]
    ],
    _lab("systemd-import", "tests/import/run.sh", "tests/import", *SYSTEMD_LAB),
    _lab("systemd-owners", "tests/import/owners.sh", "tests/import", *SYSTEMD_LAB),
    _lab("kubernetes-chart", "tests/kubernetes/run.sh chart", *_KUBERNETES),
    _lab("kubernetes-jobs", "tests/kubernetes/run.sh jobs", *_KUBERNETES),
    _lab(
        "neighbours",
        "tests/neighbours/run.sh",
        *["tests/neighbours", "scripts/nodes.sh", "clients/python", "deploy", "docs"],
        "examples/tasks.yaml",
    ),
    # Some of Celery's tests expect a hundred tasks of one process within two seconds.
    *[replace(_celery(part), is_alone=True) for part in ["own-5.7", "own-5.6"]],
    *[_celery(part) for part in ["pretix", "allianceauth"]],
    _lab("bullmq-medusa", "tests/products/run.sh medusa", "tests/products", *LIBRARIES),
    Part(
        "api",
        ["tests/api.sh", "--max-time", "120"],
        ["tests/api.*", "scripts/nodes.sh", "docs/openapi.json"],
        needs=["prove"],
        environment={"SEED": "{seed}"},
    ),
    _with_clusters(
        "deploy",
        ["tests/tests/deploy"],
        ["deploy", "docs/guides/runbook.md", "scripts/base-image.sh", "tests/*.sh"],
        is_alone=True,
        needs=["prove"],
    ),
    # Outages of two minutes, and leases of five.
    _with_clusters(
        "failover", ["tests/tests/failover", "-_promptly"], [], DEFAULT_LEASES="1"
    ),
    # Each revoked token costs a leader, in about 8 s.
    _with_clusters(
        "security", ["tests/tests/security"], ["tests/browser"], REVOCATIONS="16"
    ),
    _with_clusters("hung-disk", ["while_the_disk_hangs"], ["worker/supervisor"]),
    _with_clusters("needs", ["tests/tests/cluster/needs.rs"], []),
    _with_clusters(
        "browser",
        ["bulk_actions_on_thousands_of_runs", "sign_on_with_django_oauth_toolkit"],
        ["tests/browser", "tests/tests/browser.rs"],
        is_alone=True,
    ),
    _conformance("libraries-jobs", "jobs", "backlogs", "hooks", "outbox", "workers"),
    _conformance("libraries-faults", "faults", "outages", "steps"),
    _conformance("libraries-neighbours", "neighbours"),
    _conformance("libraries-applications", "bad_day", "examples", "shop"),
    Part(
        "libraries-package",
        _runner(_PYTHON_PACKAGE),
        [*LIBRARIES, "scripts/package.sh", "docs", "examples", "README.md"],
        tests=_PYTHON_PACKAGE,
    ),
    Part(
        "upgrade",
        ["scripts/mixed.sh"],
        [*CLUSTER_DRIVER, *LIBRARIES, "*/mixed.*", "tests/RELEASES"],
        after=["drivers"],
        needs=["client"],
        tests=["tests/tests/mixed.rs"],
    ),
    Part(
        "fresh-commands",
        ["tests/fresh.sh", "bookworm/root"],
        ["."],
        tests_programs=False,
        is_alone=True,
        needs=["prove"],
    ),
    Part(
        "fresh-package",
        ["tests/fresh.sh", "bookworm/ann", "trixie/root", "trixie/ann"],
        ["tests/fresh.sh", "scripts/setup.sh", *PACKAGE_FILES],
        after=["package"],
        needs=["prove"],
        environment={"PACKAGES": "target/packages"},
    ),
    Part(
        "rustdoc",
        ["scripts/lint.sh", "rustdoc"],
        RUST_SOURCES,
        tests_programs=False,
    ),
    Part(
        "dependencies",
        ["scripts/lint.sh", "dependencies"],
        ["Cargo.lock", "*Cargo.toml", ".cargo"],
        tests_programs=False,
        needs=["lint"],
        # New advisories appear all the time, so a pass holds only for its day.
        environment={"ADVISORIES_OF": date.today().isoformat()},
    ),
]
