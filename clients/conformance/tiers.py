"""A plugin of pytest for tiers and turns. CONTRIBUTING.md describes them.

`@pytest.mark.tier("ci")` puts a test, class or module into a tier. The closest marker
counts. Without one, a test is quick, and a test of the conformance suite is in `ci`.

`@pytest.mark.in_turns("language")` says that one value of this parameter is enough
for each run of CI. `--turn` picks the value, and the tier `prove` takes all of them.

Without `--tier`, pytest runs whatever it is asked for.
"""

import hashlib
import os
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path

import pytest

TIERS = ["quick", "ci", "prove"]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, help="run this tier and those below it")
    parser.addoption("--turn", default="", help="picks the combinations to run")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "tier(name): quick, ci or prove")
    config.addinivalue_line("markers", "in_turns(parameter): CI runs only one value")


def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> None:
    """Removes the tests of higher tiers and of other turns."""
    wanted = config.getoption("tier")
    if wanted is None:
        return

    selected = []
    for item in items:
        tier = _tier_of(item)
        item.user_properties.append(("tier", tier))
        if TIERS.index(tier) <= TIERS.index(wanted):
            selected.append(item)

    if wanted != "prove":
        selected = _take_turns(selected, config.getoption("turn"))

    deselected = [item for item in items if item not in selected]
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def _tier_of(item: pytest.Item) -> str:
    if marker := item.get_closest_marker("tier"):
        return str(marker.args[0])
    return "ci" if item.path.parent == Path(__file__).parent else "quick"


def _take_turns(items: list[pytest.Item], turn: str) -> list[pytest.Item]:
    """Keeps one of the tests that differ only in a parameter that is taken in turns."""
    groups = defaultdict(list)
    for item in items:
        groups[_group_name(item)].append(item)

    kept = set()
    for name, group in groups.items():
        digest = hashlib.sha256(f"{turn} {name}".encode()).digest()
        kept.add(group[digest[0] % len(group)])
    return [item for item in items if item in kept]


def _group_name(item: pytest.Item) -> str:
    marker = item.get_closest_marker("in_turns")
    if marker is None:
        return f"{item.nodeid} alone"

    parameters = dict(item.callspec.params)
    for name in marker.args:
        del parameters[name]
    return f"{item.path.name} {item.originalname} {sorted(parameters.items())}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Notes the processor time of a test and of the processes that it waits for."""
    before = sum(os.times()[:4])
    try:
        return (yield)
    finally:
        seconds = sum(os.times()[:4]) - before
        item.user_properties.append(("processor_seconds", seconds))
