"""A worker's processes, on a real node. clients/conformance has the tests that all
libraries share.
"""

import asyncio
import os
import runpy
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import sample_jobs as jobs
from clusters import SOON, Cluster, eventually
from drivers import Process, is_alive
from sqlalchemy import MetaData, NullPool, create_engine, make_url
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from sched_client import App, Client, Handle, JobFailed, errors, testing
from sched_client.outbox import Outbox

# Outside the classes, each test starts a worker of its own.
pytestmark = [pytest.mark.usefixtures("client"), pytest.mark.tier("ci")]
WORKER = [sys.executable, "-m", "sched_client", "worker"]


def start_waiting(file: Path) -> Handle[int]:
    handle = jobs.wait_for.enqueue(file)
    eventually("it starts", file.with_suffix(".started").exists)
    return handle


@pytest.mark.tier("quick")
class TestOneJobInEachProcess:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def bystander(
        cls, client: Client, tmp_path_factory: pytest.TempPathFactory
    ) -> Iterator[None]:
        """Runs a job during all these tests, which none may interrupt."""
        file = tmp_path_factory.mktemp("bystander") / "go"
        with testing.worker("sample_jobs:app", "--processes=2"):
            handle = start_waiting(file)
            yield
            file.touch()
            assert handle.result(SOON) == 1

    def test_plain_and_async_jobs_alternate_and_the_loop_stays(self) -> None:
        async def call() -> None:
            first = await (await jobs.loop_id.aenqueue()).aresult(SOON)
            (plain,) = await jobs.app.aenqueue_many([jobs.plain_pid.prepare()])
            assert await plain.aresult(SOON) == first[0]
            assert await (await jobs.loop_id.aenqueue()).aresult(SOON) == first

        asyncio.run(call())

    def test_an_async_job_behind_a_plain_decorator_uses_the_same_loop(self) -> None:
        assert list(
            jobs.loop_id.enqueue().result(SOON)
        ) == jobs.wrapped_loop_id.enqueue().result(SOON)

    def test_big_integers_stay_exact(self) -> None:
        assert jobs.negate.enqueue(3**200).result(SOON) == -(3**200)

    def test_output_has_prints_logs_and_the_traceback(self) -> None:
        with pytest.raises(
            JobFailed,
            match=r"failed: KeyError in chatter \(sample_jobs.py:\d+\): 'missing'",
        ) as raised:
            jobs.chatter.enqueue().result(SOON)
        assert (
            "éé\nprinted \\udc80\nbytes \ufffd\nlogged\nTraceback"
            in raised.value.__notes__[0]
        )

    @pytest.mark.parametrize(
        ("job", "how", "reason"),
        [
            ("plain_fault", "crash", "its process was ended by signal 9"),
            ("plain_fault", "exit", "SystemExit in misbehave .*: 3"),
            (
                "plain_fault",
                "snooze",
                "ValueError in misbehave .*: 'soon' is not a duration",
            ),
            ("plain_fault", "reason", "ValueError"),
            ("limited_fault", "block", "time limit of 0.3 s"),
            ("limited_fault", "flood", "time limit of 0.3 s"),
            ("async_fault", "exit", "SystemExit in misbehave .*: 3"),
            ("async_fault", "sleep", "(?s)time limit of 2 s.*CancelledError"),
            ("wrapped_fault", "exit", "SystemExit in misbehave .*: 3"),
            ("wrapped_fault", "sleep", "(?s)time limit of 2 s.*CancelledError"),
        ],
    )
    def test_a_fault_fails_its_job_once_with_the_cause(
        self, client: Client, job: str, how: str, reason: str
    ) -> None:
        handle = jobs.app.jobs[job].enqueue(how)
        with pytest.raises(JobFailed, match=reason):
            handle.result(SOON)
        assert client.wait(handle.id).attempts == 1

    @pytest.mark.parametrize(
        ("how", "reason"),
        [
            ("nested", "is nested"),
            ("nan", "nan"),
            ("surrogate", ""),
            ("large", "has 5000002"),
        ],
    )
    def test_a_reader_learns_why_a_result_is_not_stored(
        self, how: str, reason: str
    ) -> None:
        with pytest.raises(errors.ResultNotStored, match=f"result: {reason}"):
            jobs.plain_fault.enqueue(how).result(SOON)

    @pytest.mark.parametrize(("how", "attempts"), [("detach", 1), ("thread", 2)])
    def test_what_a_finished_job_leaves_does_not_fail_the_next(
        self, client: Client, tmp_path: Path, how: str, attempts: int
    ) -> None:
        jobs.spoil.enqueue(how, tmp_path / "go").result(SOON)
        handle = start_waiting(tmp_path / "go")
        eventually(
            "its last attempt",
            lambda: (
                client.request("GET", f"/v1/runs/{handle.id}")["attempts"] == attempts
            ),
        )
        (tmp_path / "go").touch()
        assert handle.result(SOON) == attempts

    def test_a_failed_job_leaves_no_process_for_its_next_try(
        self, tmp_path: Path
    ) -> None:
        with pytest.raises(
            JobFailed, match="CalledProcessError in spoil .*exit status 1"
        ):
            jobs.spoil.enqueue("orphan", tmp_path / "pid").result(SOON)
        assert not is_alive(int((tmp_path / "pid").read_text()))

    def test_a_snooze_inside_a_task_group_snoozes(self) -> None:
        assert jobs.snooze_in_group.enqueue().result(SOON) == 2

    def test_a_process_is_replaced_for_a_leak_but_not_for_what_a_first_call_loads(
        self,
    ) -> None:
        first, second, third, fourth = (
            jobs.leak.enqueue(megabytes).result(SOON) for megabytes in (140, 0, 300, 0)
        )
        assert first == second == third != fourth

    def test_a_stopped_job_cleans_up_and_its_process_is_replaced(self) -> None:
        pid = jobs.plain_pid.enqueue().result(SOON)
        with pytest.raises(JobFailed, match="no progress for 0.3 s\ncleaned up"):
            jobs.stall.enqueue().result(SOON)
        assert jobs.plain_pid.enqueue().result(SOON) != pid

    @pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
    def test_a_job_starts_processes_that_use_the_client(self, method: str) -> None:
        assert len(set(jobs.use_processes.enqueue(method).result(SOON))) == 5


@pytest.mark.tier("quick")
class TestSharedProcess:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def worker(cls, client: Client) -> Iterator[None]:
        with testing.worker("sample_jobs:app", "--slots=3"):
            yield

    def test_async_jobs_run_at_once_with_separate_output(
        self, client: Client, tmp_path: Path
    ) -> None:
        for name, handle in [(name, start_waiting(tmp_path / name)) for name in "abc"]:
            (tmp_path / name).touch()
            assert (
                client.wait(handle.id, SOON).output_tail
                == f"before {name}\nafter {name}\n"
            )

    @pytest.mark.parametrize(
        ("how", "reason"), [("crash", "signal 9"), ("block", "time limit")]
    )
    def test_the_end_of_the_process_fails_only_the_job_that_caused_it(
        self, client: Client, tmp_path: Path, how: str, reason: str
    ) -> None:
        innocent = start_waiting(tmp_path / "go")
        guilty = jobs.async_fault.enqueue(how)

        eventually(
            "it starts again",
            lambda: client.request("GET", f"/v1/runs/{innocent.id}")["attempts"] == 2,
        )
        (tmp_path / "go").touch()

        assert innocent.result(SOON) == 2
        with pytest.raises(JobFailed, match=reason):
            guilty.result(SOON)

    @pytest.mark.parametrize("what", ["nothing", "thread", "task", "process"])
    def test_the_process_ends_with_a_stopped_job_only_if_that_has_left_work(
        self, client: Client, tmp_path: Path, what: str
    ) -> None:
        pid, _ = jobs.loop_id.enqueue().result(SOON)
        innocent = start_waiting(tmp_path / "go")

        stopped = jobs.leave_behind.enqueue(what)
        if what == "nothing":
            client.wait(stopped.id, SOON)
        else:
            eventually(
                "another process takes the jobs",
                lambda: jobs.loop_id.enqueue().result(SOON)[0] != pid,
            )

        (tmp_path / "go").touch()
        assert innocent.result(SOON) == 1
        with pytest.raises(JobFailed, match="time limit"):
            stopped.result(SOON)
        assert is_alive(pid) == (what == "nothing")


def test_a_replaced_process_that_cannot_import_is_tried_again(tmp_path: Path) -> None:
    (tmp_path / "fragile.py").write_text(
        "import os\nassert not os.path.exists('down')\nfrom sample_jobs import app\n"
        "open('template', 'w').write(str(os.getpid()))"
    )
    command = [*WORKER, "fragile:app", "--processes=1"]
    log = tmp_path / "log"

    with (
        open(log, "w") as output,
        testing._running(command, cwd=tmp_path, stderr=output),
    ):
        pid = jobs.plain_pid.enqueue().result(SOON)
        (tmp_path / "down").touch()
        os.kill(int((tmp_path / "template").read_text()), signal.SIGKILL)
        os.kill(pid, signal.SIGKILL)
        eventually("two failures", lambda: log.read_text().count("trying again") >= 2)

        handle = jobs.plain_pid.enqueue()
        (tmp_path / "down").unlink()
        assert handle.result(SOON) != pid


def test_the_default_is_a_process_for_each_allowed_processor() -> None:
    code = (
        "import os; os.sched_setaffinity(0, {min(os.sched_getaffinity(0))}); "
        "import sched_client.__main__ as m; "
        "print(m.parse_command_line().processes)"
    )
    assert (
        subprocess.check_output([sys.executable, "-c", code, "worker", "jobs:app"])
        == b"1\n"
    )


def test_sigterm_to_all_processes_lets_jobs_finish(tmp_path: Path) -> None:
    with testing.worker("sample_jobs:app", "--grace=60") as worker:
        child = jobs.plain_pid.enqueue().result(SOON)
        handle = start_waiting(tmp_path / "go")

        for pid in (child, worker.pid):
            os.kill(pid, signal.SIGTERM)
        (tmp_path / "go").touch()
        assert (worker.wait(SOON), handle.result(0)) == (0, 1)


def test_only_sigint_ends_the_grace(tmp_path: Path) -> None:
    command = [*WORKER, "sample_jobs:app", "--grace=600", "--processes=1", "--slots=2"]
    log = tmp_path / "log"

    with (
        open(log, "w") as output,
        testing._running(command, stderr=output) as worker,
    ):
        finishing = start_waiting(tmp_path / "go")
        endless = start_waiting(tmp_path / "never")

        for message in ("running jobs have 600 s", "already stopping"):
            worker.terminate()
            eventually(message, lambda message=message: message in log.read_text())
        (tmp_path / "go").touch()
        assert finishing.result(SOON) == 1

        worker.send_signal(signal.SIGINT)
        assert worker.wait(SOON) == 0
        endless.cancel()


def test_client_and_worker_run_under_gevent() -> None:
    with testing.worker("gevent_jobs:app"):
        subprocess.run(
            [sys.executable, "-m", "gevent_jobs"], check=True, timeout=2 * SOON
        )


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("import nowhere", "No module named 'nowhere'"),
        ("app = 1", "expected MODULE:NAME of an App"),
        (
            "@app.job()\ndef f(db: App): ...",
            "f: db: <class 'sched_client.app.App'> has no form in JSON",
        ),
        (
            "@app.job(every=60)\ndef f(day: int): ...",
            "missing a required argument: 'day'",
        ),
        (
            "@app.job(cron='61 * * * *')\ndef f(): ...",
            "the cluster refuses the jobs: wrong.f: schedule.cron",
        ),
        (
            "from sched_client import testing\nwith testing.node(): exit()",
            "start nodes and workers below `if __name__",
        ),
    ],
)
def test_a_wrong_application_stops_the_worker(
    tmp_path: Path, code: str, message: str
) -> None:
    (tmp_path / "wrong.py").write_text(
        f"from sched_client import App\napp = App('wrong')\n{code}"
    )
    done = subprocess.run(
        [*WORKER, "wrong:app", "--processes=1"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=SOON,
    )
    assert done.returncode == 1 and message in done.stderr, done.stderr


def test_a_token_that_cannot_publish_stops_the_worker(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SCHED_TOKEN", cluster.create_token("only-worker", "worker"))
    done = subprocess.run(
        [*WORKER, "sample_jobs:app", "--processes=1"],
        capture_output=True,
        text=True,
        timeout=SOON,
    )
    assert done.returncode == 1 and "app" in done.stderr.partition("ERROR")[2], (
        done.stderr
    )


def test_a_worker_without_a_cluster_warns_and_can_be_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SCHED_ENDPOINT", "127.0.0.1:1")
    warning = "no contact with the cluster in SCHED_ENDPOINT, still trying: 127.0.0.1:1"
    log = tmp_path / "log"

    with (
        open(log, "w") as output,
        subprocess.Popen(
            [*WORKER, "sample_jobs:app", "--slots=1"], stderr=output
        ) as worker,
    ):
        try:
            eventually("a warning", lambda: warning in log.read_text())
            worker.terminate()
            assert worker.wait(SOON) == 0
        finally:
            worker.kill()


def test_a_blocked_job_and_its_processes_die_with_the_worker(tmp_path: Path) -> None:
    # A node of its own: a killed worker can still get the jobs of other tests.
    with testing.node(), testing.worker("sample_jobs:app") as worker:
        jobs.block_with_subprocess.enqueue(tmp_path / "pids")
        pids = eventually("it starts", (tmp_path / "pids").read_text).split()
        assert all(map(is_alive, pids))

        worker.kill()
        eventually("they die", lambda: not any(map(is_alive, pids)))


def write_jobs(folder: Path, *lines: str) -> None:
    head = [
        "import logging, time",
        "from sched_client import App",
        "app = App('edited')",
    ]
    (folder / "edited.py").write_text("\n".join([*head, *lines]))


def test_reload_takes_new_code_and_outlasts_a_syntax_error(
    client: Client,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    write_jobs(tmp_path, "app.job(name='old')(lambda: 1)")

    with testing.worker("edited:app", "--reload") as worker:
        write_jobs(tmp_path, "def")
        # `capfd` has made stderr a file. Its `readouterr` would truncate that file, and
        # lose what the worker writes meanwhile.
        eventually("the error", lambda: b"SyntaxError" in os.pread(2, 2**20, 0))

        write_jobs(tmp_path, "app.job(name='newer')(lambda: 2)")
        (run,) = client.enqueue_calls([{"job": "edited.newer"}])
        assert client.wait(run, SOON).result == 2

    assert worker.returncode == 0


def test_output_has_the_reason_of_a_stop_and_each_traceback_once(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    logs = [
        "@app.job()",
        "def logs():",
        "  try: 1 / 0",
        "  except Exception: logging.exception('failed'); raise",
    ]
    write_jobs(
        tmp_path, "app.job(name='slow', time_limit=1)(lambda: time.sleep(600))", *logs
    )

    with testing.worker("edited:app"):
        runs = client.enqueue_calls([{"job": "edited.logs"}, {"job": "edited.slow"}])
        logged, slow = (client.wait(run, SOON) for run in runs)

    assert (
        logged.output_tail.count("Traceback"),
        "Stopped: exceeded its time limit" in slow.output_tail,
    ) == (1, True)


def test_a_relay_alone_sends_what_an_async_session_has_committed(
    client: Client, postgresql: object, tmp_path: Path
) -> None:

    write_jobs(
        tmp_path,
        "import sqlalchemy as sql",
        "from sched_client.outbox import Outbox",
        "engine = sql.create_engine('postgresql://')",
        "outbox = Outbox(app, engine, sql.MetaData())",
    )
    module = runpy.run_path(str(tmp_path / "edited.py"))
    module["outbox"].table.create(module["engine"])
    job = module["app"].job(name="relayed")(lambda: None)

    async def add() -> None:
        engine = create_async_engine("postgresql+psycopg://", poolclass=NullPool)
        async with AsyncSession(engine) as session, session.begin():
            await module["outbox"].aadd(session, job.options(key="k").prepare())

    asyncio.run(add())
    with Process(
        [sys.executable, "-m", "sched_client", "relay", "edited:app"], {}, cwd=tmp_path
    ) as relay:
        eventually("its run", lambda: job.find("k"))
        relay.stop()


@pytest.mark.parametrize("dialect", ["mysql", "mariadb"])
def test_the_outbox_has_room_for_large_calls_in_mysql(dialect: str) -> None:
    table = Outbox(App("large"), create_engine("sqlite://"), MetaData()).table
    assert (
        table.c.document.type.compile(make_url(f"{dialect}://").get_dialect()())
        == "LONGTEXT CHARACTER SET utf8mb4"
    )


def test_a_long_async_job_does_not_hold_up_the_next_process(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    write_jobs(
        tmp_path,
        "import asyncio",
        "@app.job()",
        "async def rest(seconds): await asyncio.sleep(seconds)",
    )

    with testing.worker("edited:app", "--slots=4", "--max-jobs=1"):
        long, short = client.enqueue_calls(
            {"job": "edited.rest", "args": {"seconds": seconds}} for seconds in (600, 0)
        )
        assert (client.wait(short, SOON).state, client.get_run(long).state) == (
            "FINISHED",
            "RUNNING",
        )
        client.cancel_run(long)


def test_the_job_for_failures_leaves_with_its_hook(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    job = "app.job(name='a', queue='other')(lambda: 1)"

    with testing.node() as client:
        write_jobs(tmp_path, job, "app.on_failure(print)")
        with testing.worker("edited:app"):
            id = eventually(
                "its task",
                lambda: (
                    client.get_task("edited.a").job["versions"]
                    and client.get_task("edited.on_failure").id
                ),
            )

        write_jobs(tmp_path, job)
        with testing.worker("edited:app"):
            eventually("its end", lambda: client.get_task(id).state == "TERMINATED")
