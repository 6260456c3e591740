"""The client against a real cluster: the calls of the original, what they are called
now, and what they refuse.
"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from clusters import Cluster
from dateutil import rrule

from sched_client import App, Client, errors, tasks
from sched_client._internal.access import internals_of
from sched_client.tasks import OneShotTask, SamplePeriodicTask

AT = datetime(2027, 3, 1, 9, tzinfo=UTC)


@pytest.mark.parametrize(
    ("frequency", "options", "expected"),
    [
        (rrule.MINUTELY, {"bysecond": (40,)}, "FREQ=MINUTELY;BYSECOND=40"),
        (
            rrule.WEEKLY,
            {"interval": 2, "byweekday": (rrule.MO, rrule.FR(-1))},
            "FREQ=WEEKLY;INTERVAL=2;BYDAY=MO,-1FR",
        ),
        ("daily", {"byhour": 9, "count": 3}, "FREQ=DAILY;BYHOUR=9;COUNT=3"),
        (
            rrule.YEARLY,
            {"byeaster": 0, "until": AT},
            "FREQ=YEARLY;BYEASTER=0;UNTIL=20270301T090000Z",
        ),
        (rrule.DAILY, {"byhour": range(9, 12)}, "FREQ=DAILY;BYHOUR=9,10,11"),
        ("FREQ=HOURLY;BYMINUTE=5", {}, "FREQ=HOURLY;BYMINUTE=5"),
    ],
)
def test_rules_are_dateutils(frequency: object, options: dict, expected: str) -> None:
    assert SamplePeriodicTask(frequency, **options).schedule == {"rrule": [expected]}


def test_a_single_cc_address_stays_whole() -> None:
    assert tasks.SendMailTask(toAddr="b@x.org", ccAddr="c@x.org", subject="s").action[
        "mail"
    ]["cc"] == ["c@x.org"]


def test_task_classes_are_accepted_with_their_values(cluster: Cluster) -> None:
    at = datetime(2037, 3, 1, 9, tzinfo=UTC)
    with Client(cluster.endpoints) as client:
        mail, alarm, http, periodic = (
            client.get_task(client.enqueue(task)).document
            for task in (
                tasks.SendMailTask(
                    at,
                    fromAddr="a@x.org",
                    toAddr="b@x.org",
                    ccAddr=["c@x.org"],
                    subject="s",
                    text="t",
                ),
                tasks.AlarmTask(
                    at, timedelta(minutes=15), toAddr=["b@x.org"], subject="soon"
                ),
                tasks.HTTPTask(
                    "http://localhost:1/x",
                    method="POST",
                    body="text",
                    headers={"A": "1"},
                ),
                tasks.PeriodicTask(
                    "DAILY",
                    {"command": ["/bin/true"]},
                    byhour=9,
                    tz="Europe/Zurich",
                    dtstart=at,
                ),
            )
        )

    assert (
        mail["action"]["mail"]["from"],
        datetime.fromisoformat(mail["schedule"]["at"]),
    ) == ("a@x.org", at)
    assert alarm["schedule"]["before"] == "15m"
    assert (http["action"]["http"], http["action"]["body"]) == (
        "POST http://localhost:1/x",
        "text",
    )
    assert (periodic["schedule"]["rrule"], periodic["schedule"]["tz"]) == (
        ["FREQ=DAILY;BYHOUR=9"],
        "Europe/Zurich",
    )


def test_the_calls_of_the_original(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as c:
        later = datetime.now(UTC) + timedelta(hours=1)
        task = OneShotTask(later, {"sample": "ok"}, name="original")
        accepted = c.enqueue(task)
        assert accepted.id == task.id == task.getId() and accepted.state == "QUEUED"
        assert (
            c.getTask(task).name == "original" and c.getTask("original").id == task.id
        )

        moved = c.moveTask(task, later + timedelta(hours=1))
        assert moved.next_run is not None and abs(
            moved.next_run - later - timedelta(hours=1)
        ) < timedelta(milliseconds=1)
        assert c.dequeue(task).state == "TERMINATED"

        status = c.getStatus()
        assert (
            status.state == status["state"] == "RUNNING"
            and status.confirmed
            and len(status.nodes) == 1
        )

        failing = c.enqueue({"action": {"sample": "fail"}})
        run = c.wait(failing, timeout=30)
        assert run.state == "FAILED"
        assert c.startFailedTask(failing.id) == run.run
        assert c.wait(run.run, timeout=30).attempts == 2

        c.shutdown(msg="upgrade")
        try:
            assert (
                c.getStatus().state == "SHUTDOWN"
                and c.getStatus().shutdown_message == "upgrade"
            )
            spooled = [c.enqueue({"action": {"sample": "ok"}}) for _ in range(3)]
            assert [op.task for op in c.getSpool()] == [task.id for task in spooled]
            assert c.getSpool()[0].kind == "enqueue"
            assert c.clearSpool() == 3 and c.getSpool() == []
        finally:
            c.start()
        assert c.getStatus().state == "RUNNING"


def test_request_reaches_other_routes(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as c:
        task = c.enqueue(
            {
                "schedule": {"manual": True},
                "params": {"A": {}},
                "action": {"command": ["/bin/sh", "-c", "echo $SCHED_PARAM_A"]},
            }
        )

        run = c.run_task(task, {"A": "hello"})
        assert run is not None
        done = c.wait(run, timeout=30)
        assert (done.state, done.exit_code, done.output_tail) == (
            "FINISHED",
            0,
            "hello\n",
        )

        assert c.request("GET", f"/v1/runs/{run}/output") == "hello\n"
        assert c.request("POST", f"/v1/tasks/{task.id}/pause", {"note": "month end"})[
            "paused"
        ]
        with pytest.raises(TimeoutError):
            c.wait(task, timeout=0.05)


def test_refusals_are_exceptions(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as c:
        with pytest.raises(errors.NotFound, match="999999"):
            c.get_task(999_999)
        with pytest.raises(errors.NotFound):
            c.dequeue("nobody-has-this-name")

        named = {
            "name": "taken",
            "schedule": {"manual": True},
            "action": {"sample": "ok"},
        }
        first = c.enqueue(named)
        with pytest.raises(errors.NameTaken) as taken:
            c.enqueue(named)
        assert taken.value.http_error["existing_task"] == first.id

        with pytest.raises(errors.Invalid) as wrong:
            c.enqueue({"action": {"command": [""]}})
        assert wrong.value.field == "action.command"
        for name, value in {"overlap": "sometimes", "grace": 30}.items():
            with pytest.raises(errors.Invalid) as wrong:
                c.enqueue({"action": {"sample": "ok"}, "policy": {name: value}})
            assert wrong.value.field == f"policy.{name}"
        with pytest.raises(errors.Invalid, match="unknown field `of_a_newer_release`"):
            c.enqueue({"action": {"sample": "ok"}, "policy": {"of_a_newer_release": 1}})

        with pytest.raises(errors.Invalid, match="manual"):
            c.move_task(first, "2037-01-01T00:00:00Z")
        with pytest.raises(errors.WrongState, match="not paused"):
            c.request("POST", "/v1/tasks/taken/resume")
        with pytest.raises(errors.Denied, match="role app"):
            Client(
                cluster.endpoints, token=cluster.create_token("shop", "app")
            ).shutdown()

    with pytest.raises(errors.Unreachable) as nobody:
        Client("127.0.0.1:1", deadline=0.3).enqueue(named)
    assert not nobody.value.outcome_unknown and "127.0.0.1:1" in str(nobody.value)


def test_a_call_has_only_its_own_options_and_the_namespace_of_the_client(
    cluster: Cluster,
) -> None:
    client = Client(cluster.endpoints, namespace="team")
    job = App("options", client).job(
        name="f",
        queue="slow",
        concurrency=2,
        group_key_rate="3/m",
        time_limit=timedelta(minutes=2),
        priority=1,
    )(lambda: None)
    once = job.options(
        request_id="once",
        priority=5,
        delay=3600,
        group_key=7,
        expires=AT.replace(year=2037),
    )
    assert once.enqueue() == once.enqueue() != job.enqueue()

    run = client.get_run(once.enqueue().id)
    task = client.get_task(job.task_name)
    assert (task.namespace, run.task, run.state, run.priority) == (
        "team",
        task.id,
        "PENDING",
        5,
    )
    assert run.call["group_key"] == "7" and run.call["expires"].startswith(
        "2037-03-01T09"
    )

    without_key = job.options(group_key=None).enqueue()
    assert client.get_run(without_key.id).call["group_key"] is None

    assert job.prepare().document == {"job": "options.f", "args": {}}
    assert internals_of(job).describe()["task"]["policy"] == {
        "concurrency": 2,
        "group_key_rate": "3/m",
        "time_limit": "120000ms",
        "priority": 1,
    }


def test_a_handle_neither_reads_nor_cancels_a_call_of_another_job(
    client: Client,
) -> None:
    public, private = (
        App("handles", client).job(name=name)(lambda: None)
        for name in ("public", "private")
    )
    id = private.options(delay="1h").enqueue().id

    for call in (lambda: public.handle(id).result(0), public.handle(id).cancel):
        with pytest.raises(errors.NotFound, match="not a call of public"):
            call()

    namesake = App("other", client).job(name="private")(lambda: None)
    for handle in (
        namesake.handle(id),
        private.handle(f"{id}?"),
        private.handle("../status"),
    ):
        with pytest.raises(errors.NotFound):
            handle.cancel()

    assert client.get_run(id).state == "PENDING"
    private.handle(id).cancel()
    assert client.get_run(id).state == "TERMINATED"


def test_the_environment_selects_the_namespace(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = App("spaces").job(name="f")(lambda: None)
    for namespace in ("staging", "production"):
        monkeypatch.setenv("SCHED_NAMESPACE", namespace)
        assert (
            client.get_task(client.get_run(job.enqueue().id).task).namespace
            == namespace
        )


@pytest.mark.parametrize("timeout", ["10ms", timedelta(milliseconds=10), 0.01])
def test_the_timeout_of_a_result_is_a_duration(
    client: Client, timeout: str | timedelta | float
) -> None:
    handle = App("unserved", client).job(name="f")(lambda: None).enqueue()
    for wait in (
        lambda: handle.result(timeout),
        lambda: asyncio.run(handle.aresult(timeout)),
    ):
        with pytest.raises(TimeoutError, match="within 0.01 s"):
            wait()


def test_a_repeated_call_may_have_another_trace_but_not_another_tenant(
    client: Client,
) -> None:
    def enqueue(**headers: str) -> list[str]:
        return client.enqueue_calls(
            [{"job": "repeated.a", "request_id": "repeated", "headers": headers}]
        )

    assert enqueue(tenant="ann", baggage="1") == enqueue(tenant="ann", baggage="2")
    with pytest.raises(errors.Refused):
        enqueue(tenant="bob")


def test_the_request_ids_of_an_outbox_are_closed_to_other_namespaces(
    client: Client, cluster: Cluster
) -> None:
    call = {"job": "closed.a", "request_id": "outbox:closed"}
    (run,) = client.enqueue_calls([call])
    assert client.find_run(request_id="outbox:closed") == run

    token = cluster.cli(
        "token", "create", "stranger", "--role", "app", "-n", "other", "--program"
    )
    stranger = Client(token=token.strip())
    with pytest.raises(errors.Denied):
        stranger.enqueue_calls([call])
    assert stranger.request("GET", "/v1/runs?request_id=outbox:closed")["runs"] == []


def test_an_external_id_lists_and_cancels_the_calls_of_all_jobs(client: Client) -> None:
    app = App("ids")
    first, second = (app.job(name=name)(lambda: None) for name in ("a", "b"))
    calls = [job.options(external_id=7).enqueue().id for job in (first, first, second)]
    other = first.options(external_id=70).enqueue()

    def listed(query: str = "") -> list[str]:
        path = f"/v1/runs?external_id=7&limit=1{query}"
        return [run.run for run in client.iterate(path, "runs")]

    assert listed() == calls[::-1]
    assert listed("&task=ids.a") == calls[1::-1]
    assert listed("&namespace=other") == []

    reply = client.request("POST", "/v1/calls/cancel", {"external_id": "7"})
    assert reply["runs"] == listed("&state=terminated") == calls[::-1]
    assert other.status().state == "PENDING"
