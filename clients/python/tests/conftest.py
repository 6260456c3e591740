import os
from collections.abc import Iterator

import pytest
from clusters import BINARIES, REPOSITORY, Cluster, cluster, own_settings  # noqa: F401
from databases import postgresql, postgresql_server  # noqa: F401

from sched_client import Client

pytest_plugins = ["tiers"]


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[Client]:  # noqa: F811
    """Names the shared node, our programs and this package in the environment."""
    with (
        pytest.MonkeyPatch.context() as environment,
        Client(cluster.endpoints) as client,
    ):
        environment.setenv("SCHED_ENDPOINT", cluster.endpoints)
        environment.setenv("PATH", str(BINARIES), prepend=os.pathsep)
        environment.setenv(
            "PYTHONPATH",
            f"{REPOSITORY}/clients/python:{REPOSITORY}/clients/python/tests",
        )
        yield client
