"""What the tests of real products share. run.sh installs the products."""

import os
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from clusters import (  # noqa: F401
    REPOSITORY,
    SOON,
    Cluster,
    cluster,
    own_settings,
    three,
)
from databases import postgresql, postgresql_server, running_valkey  # noqa: F401

from sched_client import Client

HERE = Path(__file__).parent


class Product:
    """Runs programs with the packages of a product, until the test ends."""

    def __init__(self, name: str, folder: Path, stack: ExitStack) -> None:
        self.home = REPOSITORY / ".tools/products" / name
        self.interpreter = self.home / "bin/python"
        self.folder = folder
        self.environment = {
            "PYTHONPATH": f"{REPOSITORY}/clients/python:{HERE / 'programs'}:{folder}",
            "C_FORCE_ROOT": "1",
        }
        self._stack = stack

    def _options(self) -> dict[str, Any]:
        return {"cwd": self.folder, "env": os.environ | self.environment, "text": True}

    def run(self, *arguments: str) -> str:
        """Runs the interpreter, and returns what it has printed."""
        command = [self.interpreter, *arguments]
        done = subprocess.run(command, capture_output=True, **self._options())
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, log: str, *arguments: str, **options: Any) -> subprocess.Popen[str]:
        """Starts the interpreter, with its errors in the file `log`."""
        output = self._stack.enter_context(open(self.folder / log, "a"))
        options = {"stdout": output, "stderr": output, **self._options(), **options}
        process = subprocess.Popen([self.interpreter, *arguments], **options)

        self._stack.callback(process.kill)
        self._stack.callback(process.wait, SOON)
        self._stack.callback(process.terminate)
        return process

    def connect(self, nodes: Cluster) -> Client:
        """Gives the product the token of an app, and returns an admin's client."""
        self.environment["SCHED_ENDPOINT"] = nodes.endpoints
        self.environment["SCHED_TOKEN"] = nodes.create_token(self.home.name, "app")
        return Client(nodes.endpoints, deadline=SOON)


@pytest.fixture
def open_product(tmp_path: Path) -> Iterator[Callable[[str], Product]]:
    with ExitStack() as stack:
        yield lambda name: Product(name, tmp_path, stack)
