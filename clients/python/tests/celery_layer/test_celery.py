"""What a Celery application gains on sched, what is refused, and the way there."""

import os
import re
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery import Celery, chain, chord, group
from celery.beat import ScheduleEntry
from celery.exceptions import TaskRevokedError, WorkerLostError
from celery.schedules import crontab
from celery_sites import PYTHONPATH, Site, runs_of
from clusters import REPOSITORY, SOON, eventually
from databases import running_valkey
from kombu.exceptions import OperationalError

from sched_client import Client
from sched_client._internal.celery import control
from sched_client._internal.celery.beat import convert_schedule

pytestmark = pytest.mark.tier("ci")

WITH_OLDER_CELERY = f"{REPOSITORY}/.tools/python/lts:{PYTHONPATH}"


@pytest.fixture
def site(client: Client, tmp_path: Path) -> Iterator[Site]:
    with running_valkey() as valkey:
        site = Site(tmp_path, valkey)
        with site.caller:
            yield site


def get(result: Any) -> Any:
    return result.get(timeout=SOON)


def test_each_state_of_a_task_has_a_true_state_of_its_run(
    site: Site, client: Client
) -> None:
    def states(task: str, *args: Any, **kwargs: Any) -> list[tuple[str, int]]:
        runs = runs_of(client, site.task(task, *args, **kwargs).delay())
        return [(run.state, run.attempts) for run in runs]

    with site.worker("--prefetch=0"):
        assert states("add", 1, 2) == [("FINISHED", 1)]
        assert states("retrying", "a", until=2) == [("FINISHED", 3)]
        assert states("retrying", "b") == [("FAILED", 4)]
        assert states("retrying", "e", until=6, max_retries=9) == [("FINISHED", 7)]
        assert states("expected") == states("ignored") == [("TERMINATED", 1)]
        assert states("crash", "c") == [("FAILED", 1)]

        changed = states("retrying", "d", args=["d"], kwargs={"until": 1})
        assert changed == [("TERMINATED", 1), ("FINISHED", 1)]

        (failed,) = runs_of(client, site.task("fail", "order 42").delay())

    assert failed.error_type == "KeyError"
    assert failed.error_place.startswith("fail (celery_site.py:")
    assert failed.call["args_preview"].startswith('{"body":[["order 42"],')
    assert client.get_run(failed.run).output_tail.count("Traceback") == 1
    assert site.notes("signals").count("worker_shutdown") == 1


def test_an_operators_cancel_and_retry_reach_the_result(
    site: Site, client: Client
) -> None:
    with site.worker():
        result = site.task("add", 1, 2).apply_async(countdown=3600)
        run = client.find_run(external_id=result.id)
        client.cancel_run(run)
        with pytest.raises(TaskRevokedError):
            get(result)

        client.request("POST", f"/v1/runs/{run}/retry")
        eventually("it runs", lambda: site.caller.AsyncResult(result.id).result == 3)


def test_revoke_needs_no_worker(site: Site) -> None:
    result = site.task("add", 1, 2).delay()
    result.revoke()
    assert result.state == "REVOKED"


def test_the_body_of_a_failed_chord_is_never_seen_as_revoked(site: Site) -> None:
    site.write("""
        from celery.backends.base import Backend

        def note_revoked_state(self, task_id, *args, **kwargs):
            note("marked", task_id)

        Backend.mark_as_revoked = note_revoked_state
    """)
    header = group(site.task("echo", 1), site.task("fail"))
    body = group(site.task("echo"), site.task("describe"))

    with site.worker(PYTHONPATH=WITH_OLDER_CELERY):
        result = chain(header, body).delay()
        eventually("it fails", lambda: all(member.failed() for member in result))
    assert site.notes("marked") == []


def test_a_crash_after_a_failure_leaves_that_failure_alone(
    site: Site, client: Client
) -> None:
    site.write("""
        @signals.task_postrun.connect(sender=app.tasks["fail"])
        def die(**_):
            os.kill(os.getpid(), signal.SIGKILL)
    """)
    with site.worker():
        result = site.task("fail").apply_async(link_error=site.task("errback", log="e"))
        reporter = f"{site.name}.on_failure"
        eventually("on_failure ends", lambda: client.get_task(reporter).job["finished"])

    assert site.notes("e") == [[result.id, "KeyError"]]
    assert isinstance(result.result, KeyError)


def test_a_worker_is_ready_once_although_each_process_imports(site: Site) -> None:
    site.write("""
        import threading
        threading.Thread(target=time.sleep, args=[600], daemon=True).start()
    """)
    with site.worker():
        assert "imports" in site.output()

    signals = site.notes("signals")
    assert (signals.count("worker_ready"), signals.count("worker_shutdown")) == (1, 1)


def test_purge_cancels_waiting_and_delayed_calls_of_its_queue(
    site: Site, client: Client
) -> None:
    purged = [site.task("add", 1, 2).apply_async(countdown=delay) for delay in (0, 60)]
    kept = site.task("add", 1, 2).apply_async(queue="other")

    with site.caller.connection_for_write() as connection:
        assert connection.default_channel.queue_purge("celery") == 2

    assert [runs_of(client, result)[0].state for result in purged] == ["TERMINATED"] * 2
    assert client.get_run(client.find_run(external_id=kept.id)).state == "PENDING"


def test_purge_spares_a_call_that_starts_after_it_was_listed(
    site: Site, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = site.task("block", "log").delay()
    listed = client.get_run(client.find_run(external_id=result.id))
    monkeypatch.setattr(control, "_list_pending", lambda *_, **__: iter([listed]))

    with site.worker(), site.caller.connection_for_write() as connection:
        site.wait_for_notes("log", 1)
        assert connection.default_channel.queue_purge("celery") == 0

        site.release("log")
        assert get(result) == "released"


def test_a_worker_without_a_cluster_is_not_ready(site: Site) -> None:
    with subprocess.Popen(
        site.command("sched"),
        cwd=site.folder,
        env=site.environment(SCHED_ENDPOINT="127.0.0.1:1"),
        stderr=subprocess.PIPE,
        text=True,
    ) as worker:
        assert any("still trying" in line for line in worker.stderr)
        worker.terminate()
        worker.communicate(timeout=SOON)

    assert "worker_process_init" in site.notes("signals")
    assert "worker_ready" not in site.notes("signals")


def test_inspect_warns_if_it_leaves_out_calls(
    site: Site, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(control, "LISTED_CALLS_MAX", 1)
    for _ in range(2):
        site.task("add", 1, 2).apply_async(countdown=3600)

    site.caller.control.inspect().scheduled()
    assert "lists only the first 1 calls" in caplog.text


def test_a_lost_worker_repeats_only_tasks_with_acks_late(site: Site) -> None:
    with site.worker() as worker:
        early = site.task("block", "early").delay()
        late = site.task("block_late", "late").delay()
        for log in ("early", "late"):
            site.wait_for_notes(log, 1)
        worker.kill()

    with site.worker():
        site.wait_for_notes("late", 2)
        for log in ("early", "late"):
            site.release(log)

        assert get(late) == "released"
        with pytest.raises(WorkerLostError):
            get(early)
    assert len(site.notes("early")) == 1


def test_a_worker_serves_only_the_queues_that_it_names(
    site: Site, client: Client
) -> None:
    with site.worker("-Q", "celery,extra"):
        waiting = site.task("add", 1, 2).apply_async(queue="other")
        assert get(site.task("add", 3, 4).apply_async(queue="extra")) == 7

        run = client.get_run(client.find_run(external_id=waiting.id))
        assert (run.state, run.queue) == ("PENDING", f"{site.name}.other")


def test_a_topic_exchange_routes_a_task_and_its_retry(site: Site) -> None:
    route = "exchange='topics', routing_key='feed.import'"
    sender = site.run(f"retrying.apply_async(['log', 1], {route})")
    assert sender.returncode == 0, sender.stderr

    with site.worker("-Q", "celery,feeds"):
        notes = site.wait_for_notes("log", 2)
    assert notes == [[retries, "feed.import", 0] for retries in range(2)]


def test_only_the_last_of_several_retries_is_a_warning(site: Site) -> None:
    with site.worker():
        result = site.task("retrying", "log").delay()
        eventually("it has failed", result.ready)
        eventually("the worker says so", lambda: "failed: Max" in site.output())

    levels = re.findall(r"(\w+) retrying \(run \S+\) failed", site.output())
    assert levels == ["INFO", "INFO", "INFO", "WARNING"], site.output()


def test_beat_schedule_needs_no_beat(site: Site, client: Client) -> None:
    site.write("""
        from celery.schedules import crontab

        app.conf.timezone = "Europe/Berlin"
        app.conf.beat_schedule = {
            "often": {"task": "record", "schedule": 1, "kwargs": {"log": "beats"}},
        }

        @app.on_after_finalize.connect
        def add_entries(sender, **_):
            sender.add_periodic_task(crontab(30, 7), add.s(1, 2), name="in the morning")
            sender.add_periodic_task(3600, add.s("private", "words"))
    """)
    with site.worker():
        site.wait_for_notes("beats", 2)

    tasks = client.iterate(f"/v1/tasks?name={site.name}.beat:add", "tasks")
    (unnamed,) = tasks
    assert "private" not in unnamed.name

    job = client.get_task(f"{site.name}.beat:in the morning")
    next_run = datetime.fromisoformat(job.next_run)
    assert f"{next_run.astimezone(ZoneInfo('Europe/Berlin')):%H:%M}" == "07:30"


@pytest.mark.tier("quick")
@pytest.mark.parametrize(
    "fields",
    [
        {"minute": "*/20", "hour": "3,17-19", "month_of_year": 2},
        {"minute": 0, "hour": 0, "day_of_week": "sun"},
        {"minute": 5, "hour": 8, "day_of_month": "1-7", "day_of_week": "mon"},
        {"minute": 0, "hour": 12, "day_of_month": 13, "day_of_week": "fri"},
    ],
)
def test_a_crontab_is_next_due_when_celery_says(
    client: Client, fields: dict[str, Any]
) -> None:
    app = Celery(set_as_current=False)
    app.conf.timezone = "Asia/Kolkata"
    entry = ScheduleEntry("entry", "task", schedule=crontab(**fields), app=app)

    schedule = convert_schedule(entry)
    task = client.enqueue({"schedule": schedule, "action": {"queue": "nobody"}})
    client.dequeue(task)

    now = app.now()
    expected = now + entry.schedule.remaining_estimate(now)
    assert abs(task.next_run - expected) < timedelta(seconds=30)


def test_steps_survive_a_retry_and_a_wait(site: Site, client: Client) -> None:
    site.write("""
        from sched_client import steps

        def charge():
            note("charges", steps.key)
            return 40

        def ship():
            note("shipments", "tried")
            if count_notes("shipments") == 1:
                raise ConnectionError

        @app.task(name="fulfil", autoretry_for=(ConnectionError,),
                  default_retry_delay=0)
        def fulfil():
            price = steps.run("charge", charge)
            steps.run("ship", ship)
            return price + steps.wait("tip", int, timeout="1h")
    """)
    with site.worker():
        result = chain(site.task("fulfil"), site.task("add", 100)).delay()
        run = client.find_run(external_id=result.parent.id)
        eventually("it waits", lambda: client.get_run(run).reason_code == "suspended")

        client.answer(run, "tip", 2)
        assert get(result) == 142

    assert (len(site.notes("charges")), len(site.notes("shipments"))) == (1, 2)


def test_a_key_merges_waiting_calls(site: Site) -> None:
    for version in (1, 2):
        options = {"key": "index", "if_exists": "replace"}
        result = site.task("record", version, log="indexed").apply_async(sched=options)

    with site.worker():
        get(result)
    assert site.notes("indexed") == [[2]]


SQLALCHEMY = """
    import sqlalchemy
    from sched_client.celery import app_of, in_transaction
    from sched_client.outbox import Outbox

    engine = sqlalchemy.create_engine(f"sqlite:///{FOLDER}/site.db")
    outbox = Outbox(app_of(app), engine, sqlalchemy.MetaData())

    def migrate():
        outbox.table.create(engine)

    def send(name, commits):
        with engine.connect() as connection, in_transaction(outbox, connection):
            record.delay(name, log="sent")
            if commits:
                connection.commit()
"""
DJANGO = """
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.db import transaction

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": FOLDER / "site.db"}
    settings.configure(
        DATABASES={"default": database}, INSTALLED_APPS=["sched_client.outbox"]
    )
    django.setup()
    app.conf.broker_transport_options = {"outbox": "default"}

    def migrate():
        call_command("migrate")

    def send(name, commits):
        with transaction.atomic():
            record.delay(name, log="sent")
            transaction.set_rollback(not commits)
"""


@pytest.mark.parametrize("code", [SQLALCHEMY, DJANGO], ids=["sqlalchemy", "django"])
def test_a_task_in_a_transaction_runs_if_that_commits(site: Site, code: str) -> None:
    site.write(code)
    script = "migrate(); send('undone', False); send('kept', True)"
    sender = site.run(script, SCHED_ENDPOINT="127.0.0.1:1")
    assert sender.returncode == 0, sender.stderr

    with site.worker("--concurrency=1"):
        assert site.wait_for_notes("sent", 1) == [["kept"]]


def test_a_task_outside_of_a_transaction_needs_no_database(site: Site) -> None:
    site.write(DJANGO)
    sender = site.run("record.delay('direct', log='sent')")
    assert sender.returncode == 0, sender.stderr


def test_the_outbox_takes_a_task_that_finds_no_cluster(site: Site) -> None:
    site.write(DJANGO)
    script = """
        app.conf.broker_transport_options["deadline"] = 0.1
        migrate()
        record.delay("plain", log="sent")
        with transaction.atomic():
            transaction.on_commit(lambda: record.delay("on commit", log="sent"))
    """
    sender = site.run(script, SCHED_ENDPOINT="127.0.0.1:1")
    assert sender.returncode == 0, sender.stderr

    with site.worker("--concurrency=1"):
        assert sorted(site.wait_for_notes("sent", 2)) == [["on commit"], ["plain"]]


@pytest.mark.parametrize(
    "ending",
    [
        "raise self.retry(args=[True], countdown=0)",
        "return self.replace(self.s(True))",
        "return self.replace(echo.s(1) | self.s())",
    ],
)
def test_a_retry_or_replacement_outlives_the_rollback_that_it_causes(
    site: Site, ending: str
) -> None:
    task = f"""
    @app.task(name="atomic", bind=True)
    def atomic(self, is_second):
        if is_second:
            return "second"
        with transaction.atomic():
            {ending}
    """
    site.write(DJANGO + task)
    assert site.run("migrate()").returncode == 0

    with site.worker():
        assert get(site.task("atomic", False).delay()) == "second"


def test_a_chain_goes_on_in_a_full_namespace(site: Site, client: Client) -> None:
    def set_quota(size: str) -> None:
        command = ["schedcli", "namespace", "set", "default", "--backlog-max", size]
        subprocess.run(command, check=True, capture_output=True)

    with site.worker("--concurrency=1"):
        result = chain(site.task("block", "log"), site.task("echo")).delay()
        site.wait_for_notes("log", 1)

        set_quota("1KiB")
        try:
            site.release("log")
            assert get(result) == "released"
        finally:
            set_quota("1GiB")


def test_a_chord_without_native_support_fails_a_run_too(
    site: Site, client: Client
) -> None:
    site.write("""
        @app.task(name="large")
        def large():
            return "x" * 600_000
    """)
    backend = {"CELERY_RESULT_BACKEND": f"db+sqlite:///{site.folder}/results.db"}
    script = "from celery import chord; chord([large.s(), large.s()])(describe.s())"
    assert site.run(script, **backend).returncode == 0

    unlock = f"{site.name}.celery.chord_unlock"
    command = site.command("sched", "--concurrency=1")
    environment = site.environment(**backend)
    with subprocess.Popen(command, cwd=site.folder, env=environment) as worker:
        try:
            eventually("it fails", lambda: client.get_task(unlock).job["failed"])
        finally:
            worker.terminate()


def test_a_chord_whose_results_are_too_large_fails_a_run(
    site: Site, client: Client
) -> None:
    header = [site.task("echo", "x" * 600_000) for _ in range(2)]
    with site.worker():
        result = chord(header)(site.task("describe"))
        runs = [run for member in result.parent for run in runs_of(client, member)]

    (failed,) = [run for run in runs if run.state == "FAILED"]
    assert "callback" in failed.reason and "at most 1 MiB" in failed.reason


def test_a_message_that_the_tracer_cannot_read_fails(
    site: Site, client: Client
) -> None:
    with site.worker():
        result = site.task("add", 1, 2).apply_async(countdown=3600)
        model = client.get_run(client.find_run(external_id=result.id))

        # A producer in another language could write `null` for no keyword arguments.
        arguments = {**model.args, "body": [[1, 2], None, {}]}
        call = {"job": model.name, "args": arguments, "external_id": "foreign"}
        client.request("POST", "/v1/calls", [call])

        (run,) = runs_of(client, site.caller.AsyncResult("foreign"))
    assert run.state == "FAILED"


def test_sentry_reports_a_failure_in_the_trace_of_its_caller(site: Site) -> None:
    site.write("""
        import sentry_sdk

        class ToLog(sentry_sdk.transport.Transport):
            def capture_envelope(self, envelope):
                event = envelope.get_event()
                if event:
                    (error,) = event["exception"]["values"]
                    trace = event["contexts"]["trace"]["trace_id"]
                    note("events", [error["mechanism"]["type"], error["type"], trace])

        sentry_sdk.init("http://key@127.0.0.1:1/1", transport=ToLog)
    """)
    with site.worker():
        sender = site.run("fail.delay(); print(sentry_sdk.get_traceparent()[:32])")
        events = site.wait_for_notes("events", 1)

    assert events == [["celery", "KeyError", sender.stdout.strip()]]


@pytest.mark.parametrize(
    ("code", "words"),
    [
        ("app.conf.task_protocol = 1", "task_protocol"),
        ("os.environ['CELERY_RESULT_BACKEND'] = 'rpc://'", "rpc://"),
        ("os.environ['CELERY_BROKER_URL'] = 'memory://'", "sched://APP"),
        (
            "from kombu.common import Broadcast\n"
            "app.conf.task_queues = [Broadcast('all', queue='to-all')]",
            "broadcast queue",
        ),
        (
            "from celery.schedules import crontab\n"
            "from datetime import timedelta, timezone\n"
            "app.conf.timezone = timezone(timedelta(hours=2))\n"
            "app.conf.beat_schedule = {'a': dict(task='add', schedule=crontab())}",
            "has no name; set timezone",
        ),
        (
            "from celery.schedules import schedule\n"
            "class Easter(schedule): pass\n"
            "app.conf.beat_schedule = {'eggs': dict(task='add', schedule=Easter(1))}",
            "'eggs' of beat_schedule uses the class Easter",
        ),
    ],
)
def test_the_worker_refuses_by_name_what_it_cannot_run(
    site: Site, code: str, words: str
) -> None:
    site.write(code)
    worker = subprocess.run(
        site.command("sched"),
        cwd=site.folder,
        env=site.environment(),
        capture_output=True,
        text=True,
        timeout=SOON,
    )
    assert worker.returncode == 1 and words in worker.stderr, worker.stderr


def test_the_worker_lists_what_it_does_not_honour(site: Site) -> None:
    site.write("""
        from celery import bootsteps

        class Liveness(bootsteps.Step): ...

        app.steps["worker"].add(Liveness)
        app.conf.broker_transport_options = {"visibility_timeout": 60}
        signals.heartbeat_sent.connect(note_signal)
    """)
    with site.worker():
        lines = [line for line in site.output().splitlines() if "not honoured" in line]

    assert [line.split(": ")[2].partition(";")[0] for line in lines] == [
        "worker_prefetch_multiplier",
        "broker_transport_options['visibility_timeout']",
        "the boot step Liveness",
        "the signal heartbeat_sent",
    ]


def test_a_caller_hears_of_what_is_not_sent(site: Site) -> None:
    task = site.task("add", 1, 2)

    with pytest.raises(NotImplementedError, match="pool_grow"):
        site.caller.control.pool_grow()
    with pytest.raises(NotImplementedError, match="SIGUSR1"):
        site.caller.control.revoke("an-id", terminate=True, signal="SIGUSR1")
    with pytest.raises(TypeError, match="unknown option 'kye'"):
        task.apply_async(sched={"kye": "a"})
    with pytest.raises(ValueError, match="at most 1 MiB"):
        site.task("echo", "x" * 2**20).delay()
    with pytest.raises(OperationalError, match="no queue is bound"):
        task.apply_async(exchange="nowhere", routing_key="nothing")

    with site.create_caller("sched") as old_caller:
        old_caller.conf.task_protocol = 1
        with pytest.raises(NotImplementedError, match="protocol 2"):
            old_caller.send_task("add", [1, 2])


@pytest.mark.tier("quick")
def test_an_outage_is_the_error_that_celerys_users_catch(client: Client) -> None:
    options = {"endpoints": "127.0.0.1:1", "deadline": 0.1}
    name = f"away{os.urandom(4).hex()}"

    with Celery(broker=f"sched://{name}", set_as_current=False) as app:
        app.conf.broker_transport_options = options
        with pytest.raises(OperationalError, match="no answer from the cluster"):
            app.send_task("add", [1, 2])


def test_switching_over_and_back_loses_no_waiting_call(site: Site) -> None:
    """Follows "Switch over" and "The way back" in docs/guides/celery.md."""

    def send(caller: Celery, name: str) -> list[Any]:
        first = caller.signature("retrying", [name], {"until": 1})
        record = caller.signature("record", [name], {"log": "done"}, immutable=True)
        soon = datetime.now(UTC) + timedelta(seconds=2)
        return [(first | record).delay(), record.clone().apply_async(eta=soon)]

    with site.create_caller("redis") as old_caller:
        results = send(old_caller, "before") + send(site.caller, "after")
        with site.worker(worker="redis"), site.worker():
            for result in results:
                get(result)

        results = send(site.caller, "left") + send(old_caller, "back")
        draining = {
            "CELERY_BROKER_URL": site.urls["redis"],
            "CELERY_BROKER_READ_URL": site.urls["sched"],
        }
        with site.worker(worker="redis"), site.worker(**draining):
            for result in results:
                get(result)

    names = sorted(name for (name,) in site.notes("done"))
    assert names == sorted(2 * ["before", "after", "left", "back"])


def test_the_older_minor_version_of_celery_works(site: Site) -> None:
    site.write("""
        import celery

        @app.task(name="version")
        def version():
            return celery.__version__
    """)
    with site.worker(PYTHONPATH=WITH_OLDER_CELERY):
        assert get(site.task("version").delay()).startswith("5.6.")
        assert get(site.task("retrying", "log", until=2).delay()) == 2
        with pytest.raises(WorkerLostError):
            get(site.task("crash", "crashes").delay())
