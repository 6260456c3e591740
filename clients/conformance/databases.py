"""Real servers of PostgreSQL and Valkey, which listen only on sockets in folders."""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from clusters import REPOSITORY, eventually

PROGRAMS = [
    *sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb")),
    REPOSITORY / ".tools/conda/postgresql/bin/initdb",
][0].parent
VALKEY = REPOSITORY / ".tools/conda/valkey/bin/valkey-server"


@pytest.fixture(scope="session")
def postgresql_server() -> Iterator[str]:
    # PostgreSQL refuses to run as root, and another user cannot enter the folders of
    # pytest.
    with tempfile.TemporaryDirectory(prefix="sched-postgresql-") as folder:
        user = "nobody" if os.geteuid() == 0 else None
        if user:
            shutil.chown(folder, user)
        options = {
            "user": user,
            "cwd": folder,
            "stdout": subprocess.DEVNULL,
            "start_new_session": True,
        }

        subprocess.run(
            [
                PROGRAMS / "initdb",
                "-U",
                "postgres",
                "-A",
                "trust",
                "-E",
                "UTF8",
                "--no-sync",
                "data",
            ],
            check=True,
            **options,
        )

        with subprocess.Popen(
            [PROGRAMS / "postgres", "-D", "data", "-k", folder, "-h", "", "-F"],
            **options,
        ) as server:
            yield folder
            server.send_signal(signal.SIGQUIT)


@pytest.fixture
def postgresql(
    postgresql_server: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[psycopg.Connection]:
    """A connection to an empty database. The environment names it for all programs."""
    name = f"test_{os.urandom(4).hex()}"
    for variable, value in {
        "PGHOST": postgresql_server,
        "PGUSER": "postgres",
        "PGDATABASE": name,
    }.items():
        monkeypatch.setenv(variable, value)

    with eventually(
        "PostgreSQL is ready",
        lambda: psycopg.connect(dbname="postgres", autocommit=True),
    ) as connection:
        connection.execute(f"CREATE DATABASE {name}")

    with psycopg.connect(autocommit=True) as connection:
        yield connection


@contextmanager
def running_valkey() -> Iterator[str]:
    """Runs an empty Valkey during a block, and yields its URL for Celery."""
    # The folders of pytest have names that are too long for a socket.
    with tempfile.TemporaryDirectory(prefix="sched-valkey-") as folder:
        socket = Path(folder, "socket")
        command = [VALKEY, "--port", "0", "--unixsocket", socket, "--save", ""]

        with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as server:
            try:
                eventually("Valkey is ready", socket.exists)
                yield f"redis+socket://{socket}"
            finally:
                server.kill()
