"""Calls that are part of a transaction of the application."""

import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import datetime
from typing import Any

import pytest
from clusters import eventually
from drivers import Application, Client, DriverError

Query = Callable[[str], list[Any]]
PLACES = [("python", "postgresql"), ("python", "sqlite"), ("typescript", "postgresql")]
everywhere = pytest.mark.parametrize(("language", "kind"), PLACES)
in_postgresql = pytest.mark.parametrize("kind", ["postgresql"])


@pytest.fixture
def query(
    app: Application, kind: str, request: pytest.FixtureRequest
) -> Iterator[Query]:
    """Gives the application an outbox, and returns a function that runs statements
    beside it.
    """
    kind, _, older = kind.partition(" with ")
    app.settings |= {"database": kind, "has_older_packages": bool(older)}
    connection = (
        sqlite3.connect(app.folder / "sqlite", isolation_level=None)
        if kind == "sqlite"
        else request.getfixturevalue(kind)
    )

    def execute(statement: str) -> list[Any]:
        cursor = connection.execute(statement)
        return list(cursor) if cursor.description else []

    with closing(connection):
        app.client.call("migrate")
        yield execute


def add(client: Client, tag: str, **options: Any) -> None:
    client.call("add", job="mark", args={"tag": tag}, options=options)


def runs(app: Application) -> list[Any]:
    return list(
        reversed(app.cluster.api("GET", f"/tasks/{app.name}.mark/runs")["runs"])
    )


@everywhere
def test_only_a_committed_answer_reaches_its_call(
    app: Application, query: Query
) -> None:
    app.start_worker()
    program = [{"wait": "approval", "timeout": "1h"}]
    call = app.client.enqueue("steps", {"tag": "x", "program": program}, key="k")

    for value, end in [(False, "ROLLBACK"), (True, "COMMIT")]:
        app.client.call("sql", text="BEGIN")
        app.client.call(
            "add_answer", job="steps", name="approval", value=value, key="k"
        )
        app.client.call("sql", text=end)

    assert app.client.result(call) == [True]


@everywhere
def test_committed_calls_run_in_their_order_and_others_never(
    app: Application, query: Query
) -> None:
    worker = app.start_worker()
    client = app.start_client("127.0.0.1:1")

    for step in [
        "BEGIN",
        "lost",
        "ROLLBACK",
        "BEGIN",
        "SAVEPOINT S",
        "lost",
        "ROLLBACK TO S",
        *map(str, range(20)),
    ]:
        if step.isupper():
            client.call("sql", text=step)
        else:
            add(client, step)

    # Neither a wrong call nor a duplicate spoils the transaction.
    with pytest.raises(DriverError, match="^arguments"):
        client.call("add", job="add", args={"a": "x", "b": 1}, options={})
    for _ in range(2):
        add(client, "later", key="same", delay="1h")
    client.call("sql", text="COMMIT")
    client.kill()

    app.wait_for_event("start 19")
    eventually("the table is empty", lambda: not query("SELECT id FROM sched_outbox"))
    assert (app.events(), len(runs(app))) == (
        [f"start {number}" for number in range(20)],
        21,
    )
    worker.stop()


@everywhere
def test_a_row_waits_for_the_cluster_and_becomes_one_run_under_any_token(
    app: Application, query: Query
) -> None:
    add(app.client, "once", delay="1h")
    query("CREATE TABLE copy AS SELECT * FROM sched_outbox")

    app.token = app.cluster.create_token(f"{app.name}-viewer", "viewer")
    with pytest.raises(DriverError):
        app.start_client().call("flush")
    assert app.client.call("flush") == 1

    # As if the relay had died before its delete.
    query("INSERT INTO sched_outbox SELECT * FROM copy")
    app.token = app.cluster.create_token(f"{app.name}-next", "app")
    assert (
        app.start_client().call("flush"),
        len(runs(app)),
        query("SELECT id FROM sched_outbox"),
    ) == (1, 1, [])

    # A slow relay must not delete a new row by the id of an old one.
    add(app.client, "new")
    assert query("SELECT id FROM sched_outbox") != query("SELECT id FROM copy")


@everywhere
def test_options_and_times_are_those_at_the_call_however_late_the_relay_is(
    app: Application, query: Query
) -> None:
    app.settings["hooks"] = True
    client = app.start_client()
    options = {
        "delay": "1h",
        "expires": "2h",
        "priority": 7,
        "queue": "other",
        "tries": 4,
        "group_key": "g",
    }

    client.call("sql", text="BEGIN")
    client.enqueue("mark", {"tag": "x"}, **options)
    before = time.time()
    add(client, "x", **options)
    after = time.time()
    add(client, "now")
    client.call("sql", text="COMMIT")

    app.start_worker()
    app.wait_for_event("enter mark ann")
    direct, relayed, _ = runs(app)

    for hours, instant in (
        (1, relayed["scheduled_at"]),
        (2, relayed["call"]["expires"]),
    ):
        assert (
            before - 0.002
            <= datetime.fromisoformat(instant).timestamp() - 3600 * hours
            <= after
        )

    assert direct["call"] | {"expires": 0} == relayed["call"] | {"expires": 0}
    assert (direct["priority"], direct["queue"]) == (
        relayed["priority"],
        relayed["queue"],
    )


@pytest.mark.parametrize(
    ("language", "kind"), [*PLACES, ("python", "sqlite with SQLAlchemy 1.4")]
)
def test_a_refused_row_is_reported_and_holds_up_no_other(
    app: Application, query: Query
) -> None:
    for tag, priority in [("a", 0), ("b", 101), ("c", 0)]:
        add(app.client, tag, priority=priority)
    app.start_worker()
    app.wait_for_event("start a")
    app.wait_for_event("start c")

    def check() -> Any:
        run = app.cluster.api("POST", f"/tasks/{app.name}.outbox/run", {})["run"]
        return app.cluster.api("GET", f"/runs/{run}?wait=10s")

    eventually(
        "the job fails", lambda: "priority: expected -100 to 100" in check()["reason"]
    )

    query(
        "UPDATE sched_outbox SET document = "
        """replace(document, '"priority":101', '"priority":1')"""
    )
    eventually("the job finishes", lambda: check()["state"] == "FINISHED")
    app.wait_for_event("start b")

    # Two calls need not start in order while their job is being published.
    *first_events, last_event = app.events()
    assert sorted(first_events) == ["start a", "start c"]
    assert last_event == "start b"


@everywhere
def test_large_rows_go_in_several_batches(app: Application, query: Query) -> None:
    for _ in range(6):
        add(app.client, "x" * 800_000, delay="1h")
    assert [app.client.call("flush") for _ in range(4)] == [2, 2, 2, 0]
    assert len(runs(app)) == 6


@in_postgresql
def test_the_relay_finds_a_late_commit_after_it_has_lost_its_connection(
    app: Application, query: Query
) -> None:
    app.client.call("sql", text="BEGIN")
    add(app.client, "older")
    with app.start_client() as other:
        add(other, "newer")

    app.start_worker()
    app.wait_for_event("start newer")

    relay = (
        "FROM pg_stat_activity "
        "WHERE datname = current_database() AND query LIKE 'SELECT id%'"
    )
    eventually(
        "its connection ends",
        lambda: query(f"SELECT pg_terminate_backend(pid) {relay}"),
    )

    app.client.call("sql", text="COMMIT")
    app.wait_for_event("start older")
