"""Fixtures. Put ``pytest_plugins = ["sched_client.pytest_plugin"]`` into ``conftest.py``."""

from collections.abc import Iterator

import pytest

from . import Client, testing


@pytest.fixture
def sched_node() -> Iterator[Client]:
    """The client of an empty node, which apps and workers use during the test."""
    with testing.node() as client:
        yield client
