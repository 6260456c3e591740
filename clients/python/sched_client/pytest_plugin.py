"""Fixtures. Put
``pytest_plugins = ["sched_client.pytest_plugin"]`` into ``conftest.py``.
"""

from collections.abc import Iterator

import pytest

from . import Client, testing


@pytest.fixture
def sched_node() -> Iterator[Client]:
    """Starts an empty node, and yields a client for it. Apps and workers use this node
    during the test.
    """
    with testing.node() as client:
        yield client
