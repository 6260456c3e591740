"""Which parts of `make prove` have passed, and on which inputs.

Each part that has ended has a record and a log in `target/proofs`. A part that was
interrupted keeps its earlier record, if it has one.
"""

import hashlib
import json
import subprocess
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path

from .parts import Part

PROGRAMS_FOLDER = "target/release"
PROGRAMS = ["schednode", "schedworker", "sched-supervise-8", "sched-cron", "schedcli"]
#: The part that builds the programs.
BUILD = "build"


class Status(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    #: The part has run, but on other files or programs, or with another seed.
    STALE = "stale"
    MISSING = "missing"


@dataclass(frozen=True)
class Record:
    """The last run of a part."""

    has_passed: bool
    #: Hash of the part's definition and input files, as they were at its start.
    inputs: str
    #: Hash of the programs that it has tested or built. Empty if it needs none.
    programs: str
    seed: int | None
    seconds: int
    #: How much the part has covered, as its log reports it.
    coverage: str


class Records:
    """The records of a checkout.

    Args:
        wanted_seed: If given, a random part that has run with another seed is stale.
    """

    def __init__(
        self, repository: Path, parts: list[Part], wanted_seed: int | None = None
    ) -> None:
        self._repository = repository
        self._folder = repository / "target/proofs"
        self._parts = {part.name: part for part in parts}
        self._wanted_seed = wanted_seed

    def log_path(self, part: Part) -> Path:
        self._folder.mkdir(parents=True, exist_ok=True)
        return self._folder / f"{part.name}.log"

    def read(self, part: Part) -> Record | None:
        """Returns the record of a part, or None if it is missing or damaged."""
        try:
            text = (self._folder / f"{part.name}.json").read_text()
            return Record(**json.loads(text))
        except (FileNotFoundError, ValueError, TypeError):
            return None

    def write(self, part: Part, record: Record) -> None:
        draft = self.log_path(part).with_suffix(".new")
        draft.write_text(json.dumps(asdict(record), indent=2) + "\n")
        draft.replace(draft.with_suffix(".json"))

    def status(self, part: Part) -> Status:
        record = self.read(part)
        if record is None:
            return Status.MISSING
        if not self._is_current(part, record):
            return Status.STALE
        return Status.PASSED if record.has_passed else Status.FAILED

    def _is_current(self, part: Part, record: Record) -> bool:
        if record.inputs != self.hash_inputs(part):
            return False
        if record.programs != self.hash_programs(part):
            return False
        if part.is_random and self._wanted_seed not in (None, record.seed):
            return False

        # A result counts only if the programs were built from the current sources.
        if part.tests_programs:
            return self.status(self._parts[BUILD]) == Status.PASSED
        return True

    def hash_inputs(self, part: Part) -> str:
        """Returns a hash of the part's definition and files, committed or not."""
        command = ["git", "ls-files", "-z", "--cached", "--others"]
        command += ["--exclude-standard", "--", *part.inputs]
        listing = subprocess.check_output(command, cwd=self._repository, text=True)
        names = sorted(set(listing.split("\0")) - {""})

        definition = json.dumps([part.command, part.environment], sort_keys=True)
        return self._hash_files(definition, names)

    def hash_programs(self, part: Part) -> str:
        if not part.tests_programs and part.name != BUILD:
            return ""
        return self._hash_files("", [f"{PROGRAMS_FOLDER}/{name}" for name in PROGRAMS])

    def _hash_files(self, prefix: str, names: list[str]) -> str:
        digest = hashlib.sha256(prefix.encode())
        for name in names:
            path = self._repository / name
            if not path.is_file():
                continue
            with path.open("rb") as file:
                digest.update(name.encode() + b"\0")
                digest.update(hashlib.file_digest(file, "sha256").digest())
        return digest.hexdigest()
