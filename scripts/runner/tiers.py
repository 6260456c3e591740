"""The three tiers of tests, and the comments that put a test into one.

A run of one tier includes the tiers below it. In Rust, a comment above a test sets the
tier of that test. A comment at the head of a file sets the default for the file. In the
root module of a test program, it sets the default for the whole program. A file of
Node.js tests has only a comment at its head::

    // Tier: ci.
    // Tier: ci, with browser and python.
    //! Tier: prove.

The words after `with` are parts of `scripts/setup.sh` that the test needs. A test
without a comment is quick. Python has the marker `tier` instead; see
`clients/conformance/tiers.py`.
"""

import re
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

from . import RunnerError

_ANY_COMMENT = re.compile(r"\s*//[!/]? Tier:")
_COMMENT = re.compile(
    r"\s*//!? Tier: (?P<tier>quick|ci|prove)"
    r"(?:, with (?P<needs>\w+(?: and \w+)*))?\.(?: .*)?"
)
#: A function, or the row of a table from which a macro makes a test.
_TEST_NAME = re.compile(r"\s*(?:(?:async )?fn (\w+)\(|(\w+): )")


class Tier(IntEnum):
    """When a test runs."""

    #: After every change: `make test`.
    QUICK = 1
    #: Before a push: `.ci/run`, or `make test ALL=1`.
    CI = 2
    #: Before a release: `make prove`.
    PROVE = 3

    def __str__(self) -> str:
        return self.name.lower()


#: The report names each test that uses more processor seconds than this. The quick tier
#: has a few real scenarios; any other test there should stay below 2 s.
BUDGET_SECONDS = {Tier.QUICK: 8, Tier.CI: 45, Tier.PROVE: 1200}


@dataclass(frozen=True)
class Placement:
    """The tier of a test, and the parts of `scripts/setup.sh` that it needs."""

    tier: Tier = Tier.QUICK
    needs: frozenset[str] = frozenset()


@dataclass(frozen=True)
class TierComments:
    """The placements that the tier comments of one file set."""

    #: The placement at the head of the file, if there is one.
    head: Placement | None
    #: Placements by the name of the test function.
    tests: dict[str, Placement]


def read_tier_comments(path: Path) -> TierComments:
    """Reads the tier comments of a source file.

    Raises:
        RunnerError: A comment is malformed, or stands above no test.
    """
    lines = path.read_text().splitlines()
    head = None
    tests = {}

    for index, line in enumerate(lines):
        if not _ANY_COMMENT.match(line):
            continue
        place = f"{path}:{index + 1}"
        placement = _parse_comment(line, place)
        if line.startswith("//!") or path.suffix != ".rs":
            head = placement
        else:
            tests[_name_of_next_test(lines[index + 1 :], place)] = placement

    return TierComments(head, tests)


def _parse_comment(line: str, place: str) -> Placement:
    match = _COMMENT.fullmatch(line)
    if not match:
        raise RunnerError(
            f"{place}: expected `// Tier: quick.`, `// Tier: prove.` or "
            f"`// Tier: ci, with browser.`, found `{line.strip()}`"
        )

    needs = match["needs"].split(" and ") if match["needs"] else []
    return Placement(Tier[match["tier"].upper()], frozenset(needs))


def _name_of_next_test(lines: list[str], place: str) -> str:
    for line in lines:
        if line.lstrip().startswith(("//", "#[")):
            continue
        if found := _TEST_NAME.match(line):
            return found[1] or found[2]
        break
    raise RunnerError(f"{place}: expected a test below this comment")
