"""Fixtures for pytest.

Put ``pytest_plugins = ["sched_client.pytest_plugin"]`` into ``conftest.py``.
"""

from collections.abc import Iterator

import pytest

from . import Client, testing

__all__ = ["sched_node"]


@pytest.fixture
def sched_node() -> Iterator[Client]:
    """Starts an empty node, which apps and workers use during the test.

    Yields:
        A client for the node.

    Raises:
        SchedError: ``schednode`` is not in the ``PATH``, or has not started.
    """
    with testing.node() as client:
        yield client
