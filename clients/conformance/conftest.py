from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from clusters import Cluster, clock, cluster, own_settings, three
from databases import postgresql, postgresql_server
from drivers import LIBRARIES, Application
from fault_proxy import FaultProxy

__all__ = [
    "clock",
    "cluster",
    "own_settings",
    "postgresql",
    "postgresql_server",
    "three",
]

pytest_plugins = ["tiers"]


@pytest.fixture(params=LIBRARIES)
def language(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def app(
    language: str, request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[Application]:
    """An application on the shared node, or on `three` if the test has that."""
    nodes: Cluster = request.getfixturevalue(
        "three" if "three" in request.fixturenames else "cluster"
    )
    with closing(Application(language, nodes, tmp_path)) as application:
        yield application


@pytest.fixture
def proxy(app: Application) -> Iterator[FaultProxy]:
    with FaultProxy(app.cluster, app.folder) as started:
        yield started
