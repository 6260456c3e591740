"""Selects the tests of a run by its tier and by the words of `ONLY`."""

from dataclasses import dataclass, field
from pathlib import Path

from . import REPOSITORY
from .tiers import Tier


@dataclass(frozen=True)
class Selection:
    """The tests to run. Without paths and names, these are all tests of the tier."""

    tier: Tier
    #: Files and folders whose tests run.
    paths: list[Path] = field(default_factory=list)
    #: A test runs if its name contains one of these texts.
    names: list[str] = field(default_factory=list)
    #: A Rust test is skipped if its name contains one of these texts.
    skipped_names: list[str] = field(default_factory=list)

    @classmethod
    def from_words(cls, tier: Tier, words: list[str]) -> "Selection":
        """Reads words such as `core`, `tests/tests/tidy.rs`, `retry` and `-slow`.

        A word is a path if the repository has that file or folder, and otherwise a
        part of a name. A leading `-` leaves out the Rust tests with that name.
        """
        selection = cls(tier)
        for word in words:
            path = (REPOSITORY / word).resolve()
            if word.startswith("-"):
                selection.skipped_names.append(word[1:])
            elif path.exists():
                selection.paths.append(path)
            else:
                selection.names.append(word)
        return selection

    @property
    def is_whole_tier(self) -> bool:
        return not self.paths and not self.names

    @property
    def tier_for_names(self) -> Tier:
        """The highest tier that runs for a test that is selected by name or by file."""
        return max(self.tier, Tier.CI)

    def tier_for(self, path: Path) -> Tier:
        """Returns the highest tier that runs in this selected file or folder."""
        return self.tier_for_names if path.is_file() else self.tier

    def roots(self) -> list[Path]:
        """Returns the files and folders whose tests run."""
        return [REPOSITORY] if self.is_whole_tier else self.paths

    def skips(self, name: str) -> bool:
        return any(part in name for part in self.skipped_names)
