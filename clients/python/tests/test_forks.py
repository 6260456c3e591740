"""What the children of a worker inherit from its template, and share as threads."""

import gzip
import json
import os
import signal
import socket
import textwrap
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from clusters import SOON, eventually
from drivers import is_alive

from sched_client import Client, testing
from sched_client._internal.process.pool import KILL_DELAY

pytestmark = pytest.mark.tier("ci")

HEAD = """
import os, pathlib, time
from sched_client import App, current, steps

FOLDER = pathlib.Path(__file__).parent
with open(FOLDER / "imports", "a") as imports:
    imports.write("import\\n")
app = App(__name__)

def wait_for(name):
    (FOLDER / f"{name}.started").touch()
    while not (FOLDER / name).exists():
        time.sleep(0.01)
"""


class Site:
    """An application in a folder, whose jobs the test calls by name."""

    def __init__(self, client: Client, folder: Path) -> None:
        self.client = client
        self.folder = folder
        self.name = f"site{os.urandom(4).hex()}"

    @contextmanager
    def worker(self, code: str, *flags: str) -> Iterator[None]:
        (self.folder / f"{self.name}.py").write_text(HEAD + textwrap.dedent(code))
        with testing.worker(f"{self.name}:app", *flags):
            yield

    def start(self, job: str, **args: Any) -> str:
        return self.client.enqueue_calls([{"job": f"{self.name}.{job}", "args": args}])[
            0
        ]

    def start_waiting(self, job: str, name: str) -> str:
        run = self.start(job, name=name)
        eventually("it starts", (self.folder / f"{name}.started").exists)
        return run

    def result(self, run: str) -> Any:
        record = self.client.wait(run, SOON)
        assert record.state == "FINISHED", record
        return record.result

    def call_in_two_processes(self, job: str) -> list[Any]:
        """Needs a worker that replaces its process after each job."""
        return [self.result(self.start(job)) for _ in range(2)]

    def count_imports(self) -> int:
        return len((self.folder / "imports").read_text().split())


@pytest.fixture
def site(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.syspath_prepend(tmp_path)
    return Site(client, tmp_path)


@pytest.mark.tier("quick")
def test_a_replaced_process_imports_nothing_and_has_its_own_random_numbers(
    site: Site,
) -> None:
    code = """
        import random, tempfile
        own = random.Random()
        scratch = tempfile.TemporaryDirectory()
        log = open(FOLDER / "log", "a")
        log.write("imported ")

        @app.job()
        def draw() -> list[float]:
            assert os.path.isdir(scratch.name)
            log.write("drawn ")
            return [os.getpid(), random.random(), own.random()]
    """
    with site.worker(code, "--max-jobs=1"):
        first, second = site.call_in_two_processes("draw")

    assert all(a != b for a, b in zip(first, second, strict=True))
    assert site.count_imports() == 1
    assert (site.folder / "log").read_text() == "imported drawn drawn "


DJANGO = """
    import django, django.conf
    database = {"ENGINE": "django.db.backends.postgresql"}
    database["NAME"] = os.environ["PGDATABASE"]
    django.conf.settings.configure(DATABASES={"default": database})
    django.setup()

    @app.job()
    def backend() -> int:
        from django.db import connection
        with connection.cursor() as cursor:
            return cursor.execute("SELECT pg_backend_pid()").fetchone()[0]
    backend()
"""
SQLALCHEMY = """
    import sqlalchemy
    engine = sqlalchemy.create_engine("postgresql+psycopg://")

    @app.job()
    def backend() -> int:
        with engine.connect() as connection:
            return connection.exec_driver_sql("SELECT pg_backend_pid()").scalar()
    backend()
"""
BARE_CONNECTION = """
    import psycopg
    connection = psycopg.connect()

    @app.job()
    def backend() -> int:
        return connection.execute("SELECT pg_backend_pid()").fetchone()[0]
"""


@pytest.mark.usefixtures("postgresql")
@pytest.mark.parametrize(
    ("code", "is_imported_once"),
    [(DJANGO, True), (SQLALCHEMY, True), (BARE_CONNECTION, False)],
    ids=["django", "sqlalchemy", "bare"],
)
def test_no_process_gets_a_connection_that_the_import_has_opened(
    site: Site, code: str, is_imported_once: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    with site.worker(code, "--max-jobs=1"):
        first, second = site.call_in_two_processes("backend")

    assert first != second
    assert (site.count_imports() == 1) == is_imported_once
    assert ("leaves a connection to" in capfd.readouterr().err) != is_imported_once


REDIS = """
    import redis
    # With these options, a connection sends nothing until its first command.
    pool = redis.ConnectionPool(host=HOST, port=PORT, protocol=2, driver_info=None)

    @app.job()
    def local_port() -> int:
        connection = pool.get_connection()
        pool.release(connection)
        return connection._sock.getsockname()[1]
    local_port()
"""
URLLIB3 = """
    import urllib3
    manager = urllib3.PoolManager()

    @app.job()
    def local_port() -> int:
        pool = manager.connection_from_host(HOST, PORT)
        connection = pool._get_conn()
        if connection.is_closed:
            connection.connect()
        pool._put_conn(connection)
        return connection.sock.getsockname()[1]
    local_port()
"""


@pytest.mark.parametrize("code", [REDIS, URLLIB3], ids=["redis", "urllib3"])
def test_an_idle_connection_in_a_pool_is_closed_before_the_forks(
    site: Site, code: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"\n    HOST, PORT = {server.getsockname()!r}"
        with site.worker(address + code, "--max-jobs=1"):
            first, second = site.call_in_two_processes("local_port")

    assert first != second
    assert site.count_imports() == 1


def test_each_process_has_its_own_random_numbers_of_numpy(site: Site) -> None:
    code = """
        import numpy
        generator = numpy.random.default_rng()
        legacy = numpy.random.RandomState()
        numpy.ones((500, 500)) @ numpy.ones((500, 500))

        @app.job()
        def draw() -> list[float]:
            return [numpy.random.random(), generator.random(), legacy.random()]
    """
    with site.worker(code, "--max-jobs=1"):
        first, second = site.call_in_two_processes("draw")

    assert all(a != b for a, b in zip(first, second, strict=True))
    assert site.count_imports() == 1


def test_each_process_has_the_thread_that_its_import_starts(
    site: Site, capfd: pytest.CaptureFixture[str]
) -> None:
    code = """
        import threading
        thread = threading.Timer(600, print)
        thread.name, thread.daemon = "flags", True
        thread.start()
        app.job(name="has_thread")(lambda: thread.is_alive())
    """
    with site.worker(code, "--max-jobs=1"):
        assert site.call_in_two_processes("has_thread") == [True, True]
    assert "starts the thread 'flags'" in capfd.readouterr().err


def test_sentry_and_opentelemetry_report_each_event_once_from_forks(site: Site) -> None:
    code = """
        import sentry_sdk
        from opentelemetry.sdk.trace import TracerProvider, export

        provider = TracerProvider()
        spans = open(FOLDER / "spans", "a")
        describe = lambda span: f"{span.name} {span.context.trace_id}\\n"
        exporter = export.ConsoleSpanExporter(out=spans, formatter=describe)
        provider.add_span_processor(export.BatchSpanProcessor(exporter))
        sentry_sdk.init(dsn=os.environ["DSN"], http_proxy="")

        @app.job()
        def report(name: str = "job") -> None:
            provider.get_tracer("").start_span(name).end()
            sentry_sdk.capture_message(name)
        report("import")
    """
    with _sentry() as messages, site.worker(code, "--max-jobs=1"):
        site.call_in_two_processes("report")
        eventually("all messages", lambda: len(messages) >= 3)

    words = (site.folder / "spans").read_text().split()
    assert sorted(words[::2]) == sorted(messages) == ["import", "job", "job"]
    assert len(set(words[1::2])) == 3
    assert site.count_imports() == 1


def test_sentry_sends_the_first_event_of_a_fork_while_that_lives(site: Site) -> None:
    code = """
        import sentry_sdk

        sentry_sdk.init(dsn=os.environ["DSN"], http_proxy="")

        @app.job()
        def report() -> None:
            sentry_sdk.capture_message("first")
    """
    with _sentry() as messages, site.worker(code):
        site.start("report")
        eventually("the message", lambda: messages == ["first"])


@contextmanager
def _sentry() -> Iterator[list[str]]:
    """Receives events on the address in ``DSN``, and yields their messages."""
    messages: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
            items = map(json.loads, body.splitlines())
            messages.extend(item["message"] for item in items if "message" in item)

            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with (
        ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server,
        pytest.MonkeyPatch.context() as environment,
    ):
        environment.setenv("DSN", f"http://key@127.0.0.1:{server.server_port}/1")
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            yield messages
        finally:
            server.shutdown()


@pytest.mark.parametrize("job", ["plain", "in_loop"])
def test_an_ended_job_leaves_nothing_for_the_garbage_collector(
    site: Site, job: str
) -> None:
    code = """
        import gc

        @app.job()
        def plain() -> int:
            steps.run("step", int)
            return gc.collect()

        @app.job()
        async def in_loop() -> int:
            await steps.arun("step", int)
            return gc.collect()
    """
    with site.worker(code, "--processes=1"):
        counts = [site.result(site.start(job)) for _ in range(3)]

    # The first calls find what the start of the process has left.
    assert counts[-1] == 0


def test_a_killed_template_harms_no_job_and_is_started_again(site: Site) -> None:
    code = """
        (FOLDER / "template").write_text(str(os.getpid()))
        app.job(name="hold")(lambda name: wait_for(name) or current().attempt_number)
    """
    with site.worker(code, "--max-jobs=1"):
        held = site.start_waiting("hold", "go")
        os.kill(int((site.folder / "template").read_text()), signal.SIGKILL)

        (site.folder / "go").touch()
        assert site.result(held) == site.result(site.start("hold", name="go")) == 1
        template = int((site.folder / "template").read_text())

    assert site.count_imports() == 2 and not is_alive(template)


NEIGHBOURS = """
    import asyncio

    @app.job()
    async def in_thread(name: str) -> list[int]:
        await asyncio.to_thread(wait_for, name)
        return [os.getpid(), current().attempt_number]

    @app.job()
    async def sleep(name: str) -> None:
        (FOLDER / f"{name}.started").touch()
        await asyncio.sleep(600)

    @app.job()
    def plain(name: str) -> list[int]:
        steps.run("wait", wait_for, name)
        print(name)
        return [os.getpid(), current().attempt_number]

    @app.job()
    def blocked(name: str) -> None:
        (FOLDER / f"{name}.started").touch()
        time.sleep(600)
"""


def cancel(site: Site, run: str) -> None:
    site.client.request("POST", f"/v1/runs/{run}/cancel")


def test_a_cancel_is_not_blamed_for_the_thread_of_a_neighbour(site: Site) -> None:
    with site.worker(NEIGHBOURS, "--slots=3"):
        neighbour = site.start_waiting("in_thread", "go")
        cancelled = site.start_waiting("sleep", "sleep")
        cancel(site, cancelled)
        assert site.client.wait(cancelled, SOON).state == "TERMINATED"

        (site.folder / "go").touch()
        pid, attempt_number = site.result(neighbour)
        assert attempt_number == 1
        assert site.result(site.start("in_thread", name="go")) == [pid, 1]


@pytest.mark.parametrize(
    ("healthy", "stuck", "flag"),
    [("in_thread", "in_thread", "--slots=3"), ("plain", "blocked", "--threads=3")],
)
def test_a_process_with_a_stuck_thread_lets_its_other_jobs_end_first(
    site: Site, healthy: str, stuck: str, flag: str
) -> None:
    with site.worker(NEIGHBOURS, flag):
        neighbour = site.start_waiting(healthy, "go")
        cancelled = site.start_waiting(stuck, "never")
        cancel(site, cancelled)

        # The process must outlast the time after which a stopped job is killed.
        time.sleep(KILL_DELAY + 1)
        assert site.client.get_run(cancelled).state == "RUNNING"

        (site.folder / "free").touch()
        new_pid, _ = site.result(site.start(healthy, name="free"))

        (site.folder / "go").touch()
        pid, attempt_number = site.result(neighbour)
        assert attempt_number == 1 and pid != new_pid
        assert site.client.wait(cancelled, SOON).state == "TERMINATED"
        assert not is_alive(pid)


@pytest.mark.tier("quick")
def test_plain_jobs_share_a_process_as_threads_and_can_be_stopped(site: Site) -> None:
    with site.worker(NEIGHBOURS, "--threads=3"):
        first, second, cancelled = (site.start_waiting("plain", name) for name in "abc")
        cancel(site, cancelled)
        assert site.client.wait(cancelled, SOON).state == "TERMINATED"

        for name in "ab":
            (site.folder / name).touch()
        assert site.result(first) == site.result(second)
        assert site.client.get_run(second).output_tail == "b\n"
