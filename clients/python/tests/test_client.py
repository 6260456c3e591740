"""The client against a real cluster: the calls of the original, what they are called now, and what they refuse."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone

import pytest
from conftest import Cluster, eventually

from sched_client import Client, errors, tasks
from sched_client.tasks import OneShotTask, SampleOneShotTask, SamplePeriodicTask


def test_task_classes_are_accepted_with_their_values(cluster: Cluster) -> None:
    at = datetime(2037, 3, 1, 9, tzinfo=timezone.utc)
    with Client(cluster.endpoints) as client:
        mail, alarm, http, periodic = (
            client.get_task(client.enqueue(task)).spec
            for task in (
                tasks.SendMailTask(at, fromAddr="a@x.org", toAddr="b@x.org", ccAddr=["c@x.org"], subject="s", text="t"),
                tasks.AlarmTask(at, timedelta(minutes=15), toAddr=["b@x.org"], subject="soon"),
                tasks.HTTPTask("http://localhost:1/x", method="POST", body=b"\xff", headers={"A": "1"}),
                tasks.PeriodicTask("DAILY", {"command": ["/bin/true"]}, byhour=9, tz="Europe/Zurich", dtstart=at),
            )
        )
    assert (getattr(mail.action.mail, "from"), mail.schedule.at.at_unix_ms) == ("a@x.org", at.timestamp() * 1000)
    assert alarm.schedule.before.before_ms == 900_000
    assert (http.action.http.method, http.action.http.body, http.action.http.headers[0].value) == ("POST", b"\xff", "1")
    assert (list(periodic.schedule.rrule.rules), periodic.schedule.rrule.zone) == (["FREQ=DAILY;BYHOUR=9"], "Europe/Zurich")


def test_the_calls_of_the_original(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as c:
        later = datetime.now(timezone.utc) + timedelta(hours=1)
        task = OneShotTask(later, {"sample": "ok"}, name="original")
        accepted = c.enqueue(task)
        assert accepted.id == task.id == task.getId() and accepted.state == "QUEUED"
        assert c.getTask(task).name == "original" and c.getTask("original").id == task.id
        moved = c.moveTask(task, later + timedelta(hours=1))
        assert moved.next_run is not None and abs(moved.next_run - later - timedelta(hours=1)) < timedelta(milliseconds=1)
        assert c.dequeue(task).state == "TERMINATED"
        status = c.getStatus()
        assert status.state == status["state"] == "RUNNING" and status.confirmed and dict(status)["nodes"] == 1

        failing = c.enqueue({"action": {"sample": "fail"}})
        run = c.wait(failing, timeout=30)
        assert run.state == "FAILED" and list(c.runs(failing))[0].run == run.run
        assert c.startFailedTask(failing.id) == run.run
        assert c.wait(run.run, timeout=30).attempts == 2

        c.shutdown(msg="upgrade")
        try:
            assert c.getStatus().state == "SHUTDOWN" and c.getStatus().message == "upgrade"
            spooled = [c.enqueue({"action": {"sample": "ok"}}) for _ in range(3)]
            assert [op.task for op in c.getSpool()] == [task.id for task in spooled]
            assert c.getSpool()[0].kind == "enqueue"
            assert c.clearSpool() == 3 and c.getSpool() == []
        finally:
            c.start()
        assert c.getStatus().state == "RUNNING"


def test_tasks_are_triggered_paused_explained_and_listed(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as c:
        task = c.enqueue({"schedule": {"manual": True}, "params": {"A": {}}, "action": {"command": ["/bin/sh", "-c", "echo $SCHED_PARAM_A"]}})
        run = c.run_task(task, {"A": "hello"})
        assert run is not None
        done = c.wait(run, timeout=30)
        assert (done.state, done.exit_code, done.output_tail) == ("FINISHED", 0, b"hello\n")
        assert b"".join(c.logs(run)) == b"hello\n"
        assert c.pause(task, note="month end").state == "QUEUED" and c.get_task(task).paused
        assert any("month end" in line for line in c.explain(task))
        assert not c.get_task(c.resume(task)).paused
        assert task.id in [found.id for found in c.tasks(states=["queued"])]
        slow = c.enqueue({"action": {"sample": "ok,600000"}})
        run = eventually("it runs", lambda: next(c.runs(slow, states=["RUNNING"]), None)).run
        assert c.cancel(run) == run
        assert c.wait(run, timeout=30).state == "TERMINATED"
        with pytest.raises(TimeoutError):
            c.wait(task, timeout=0.05)


def test_refusals_are_exceptions(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as c:
        with pytest.raises(errors.NotFound, match="999999"):
            c.get_task(999_999)
        with pytest.raises(errors.NotFound):
            c.dequeue("nobody-has-this-name")
        named = {"name": "taken", "schedule": {"manual": True}, "action": {"sample": "ok"}}
        first = c.enqueue(named)
        with pytest.raises(errors.NameTaken) as taken:
            c.enqueue(named)
        assert taken.value.existing_task == first.id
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
            c.move_task(first, delay="1h")
        with pytest.raises(errors.WrongState, match="not paused"):
            c.resume(first)
        for bad in ("42", "a:b", "1:"):
            with pytest.raises(errors.Invalid, match="TASK:NUMBER"):
                c.get_run(bad)
    with pytest.raises(errors.Unreachable) as nobody:
        Client("127.0.0.1:1", deadline=0.3).enqueue(named)
    assert not nobody.value.outcome_unknown and "127.0.0.1:1" in nobody.value.said


def test_a_request_id_makes_a_repeat_harmless(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as c:
        document = {"schedule": {"manual": True}, "action": {"sample": "ok"}}
        assert c.enqueue(document, request_id="once").id == c.enqueue(document, request_id="once").id
        assert c.enqueue(document).id != c.enqueue(document).id


def test_the_client_follows_the_leader(three: Cluster) -> None:
    with Client(three.endpoints, deadline=30) as c:
        # From any node.
        for address in three.addresses:
            assert Client(address).enqueue(SampleOneShotTask()).id > 0
        before = c.enqueue(SamplePeriodicTask("YEARLY", name="kept"))
        leader = three.leader()
        assert leader is not None
        three.nodes[leader].kill()
        after = c.enqueue(SampleOneShotTask())
        assert after.id > before.id and c.get_task("kept").id == before.id
        assert c.wait(after, timeout=30).state == "FINISHED"
