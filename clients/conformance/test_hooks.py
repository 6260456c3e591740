"""Hooks, and the integrations that are built on them, with the real SDKs of Sentry and
OpenTelemetry.
"""

import gzip
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from clusters import eventually
from drivers import Application


def test_hooks_surround_the_process_and_each_try_and_pass_a_tenant(
    app: Application,
) -> None:
    app.settings["hooks"] = True
    call = app.client.enqueue("flaky", {"tag": "a", "failures": 1})
    worker = app.start_worker()
    assert app.client.result(call) == 2
    worker.stop()

    tries = [
        "enter flaky ann",
        "start a",
        "raised try 1 failed",
        "enter flaky ann",
        "start a",
        "leave flaky",
    ]
    assert app.events() == ["enqueued flaky", "process start", *tries, "process end"]


def test_a_faulty_hook_is_reported_and_loses_no_call(
    app: Application, capfd: pytest.CaptureFixture[str]
) -> None:
    app.settings["hooks"] = True
    app.release("faulty")
    call = app.client.enqueue("mark", {"tag": "a"})
    printed = capfd.readouterr().err
    assert "a faulty hook" in printed and "is left out" in printed

    app.start_worker()
    assert "a faulty hook" in app.wait_for_end(call, "FAILED")["reason"]

    (app.folder / "faulty").unlink()
    app.cluster.api("POST", f"/runs/{call}/retry")
    assert app.client.result(call) == "a" and "enter mark ann" in app.events()


def test_a_failure_hook_gets_no_run_of_another_namespace(app: Application) -> None:
    app.settings["hooks"] = True
    app.start_worker()
    eventually("the hook is published", lambda: app.job("on_failure"))

    call = {"job": f"{app.name}.mark", "args": {"tag": "private"}}
    (foreign,) = app.cluster.api("POST", "/calls?namespace=other", [call])["runs"]
    app.cluster.api("POST", f"/runs/{foreign}/cancel")

    # Nobody may enqueue the hook, but a submitter can give its task a payload.
    hook = f"/tasks/{app.name}.on_failure"
    reasons = []
    for run in (foreign, "999999:1"):
        app.cluster.api("PATCH", hook, {"action": {"payload": {"run": run}}})
        started = app.cluster.api("POST", f"{hook}/run")["run"]
        reasons.append(app.wait_for_end(started, "FAILED")["reason"].replace(run, ""))

    assert reasons[0] == reasons[1]
    assert not any("private" in event for event in app.events())


def test_each_last_failure_reaches_its_hook_once_even_if_the_worker_has_died(
    app: Application,
) -> None:
    app.settings["hooks"] = True
    first = app.start_worker()
    lost = app.hold("lost", delivery="at-most-once")
    first.kill()

    app.update("hold", time_limit="50ms")
    app.start_worker()
    raised = app.client.enqueue("flaky", {"tag": "raised", "failures": 9})
    slow = app.client.enqueue("hold", {"tag": "slow"})
    expected = {
        f"hold {lost} lost": "",
        f"flaky {raised} raised": "try 3 failed",
        f"hold {slow} slow": "time limit",
    }
    app.client.call(
        "cancel", id=app.client.enqueue("mark", {"tag": "cancelled"}, delay="1h")
    )

    eventually("three hooks finish", lambda: app.job("on_failure")["finished"] == 3)
    failures = [
        event.removeprefix("failure ").split(": ", 1)
        for event in app.events()
        if event.startswith("failure ")
    ]
    assert sorted(run for run, _ in failures) == sorted(expected)
    assert all(expected[run] in reason for run, reason in failures)
    assert app.events().count("enter on_failure ann") == 2


@pytest.fixture
def sentry(app: Application) -> Iterator[list[Any]]:
    """The events of the level `error` that the SDK sends."""
    events: list[Any] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            while self.headers["Transfer-Encoding"] and (
                chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]
            ):
                body += chunk
            if self.headers["Content-Encoding"]:
                body = gzip.decompress(body)

            items = map(json.loads, body.splitlines())
            events.extend(item for item in items if item.get("level") == "error")
            self.send_response_only(200)
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        app.settings["sentry"] = f"http://key@127.0.0.1:{server.server_port}/1"
        yield events
        server.shutdown()


@pytest.mark.parametrize(
    ("language", "is_older"),
    [("python", False), ("python", True), ("typescript", False)],
)
def test_sentry_gets_one_event_for_each_failure_in_the_trace_of_its_request(
    app: Application, sentry: list[Any], is_older: bool
) -> None:
    app.settings |= {
        "options": {"hold": {"time_limit": "200ms"}},
        "has_older_packages": is_older,
    }

    worker = app.start_worker()
    app.client.result(app.client.enqueue("snooze"))
    app.client.result(
        app.client.enqueue(
            "steps",
            {"tag": "suspended", "program": [{"sleep": "pause", "for": "100ms"}]},
        )
    )

    raised, first = app.client.call(
        "request", job="flaky", args={"tag": "a", "failures": 9}
    )
    slow, second = app.client.call("request", job="hold", args={"tag": "b"})
    eventually(
        "the events",
        lambda: app.job("on_failure")["finished"] == 2 and len(sentry) >= 4,
    )
    worker.stop()

    found = sorted(
        (event["tags"]["run"], event["contexts"]["trace"]["trace_id"])
        for event in sentry
    )
    assert first != second and found == sorted([(raised, first)] * 3 + [(slow, second)])

    texts = sorted(
        event.get("message") or event["exception"]["values"][-1]["value"]
        for event in sentry
    )
    assert "hold: exceeded its time limit" in texts[0]
    assert texts[1:] == [f"try {number} failed" for number in (1, 2, 3)]


def test_sentry_gets_equal_failures_of_different_runs_and_groups_them_as_usual(
    app: Application, sentry: list[Any]
) -> None:
    app.start_worker()
    calls = [app.client.enqueue("give_up") for _ in range(4)]
    eventually("the events", lambda: len(sentry) >= len(calls))
    assert {
        event["tags"]["run"]: event.get("fingerprint") for event in sentry
    } == dict.fromkeys(calls)


@pytest.mark.parametrize("language", ["typescript"])
def test_uncaught_errors_fail_their_jobs_beside_sentry_and_each_reaches_it(
    app: Application, sentry: list[Any]
) -> None:
    app.start_worker()
    kinds = ("forget_await", "throw_in_callback", "throw_in_callback")
    calls = [app.client.enqueue("misbehave", {"kind": kind}, tries=1) for kind in kinds]
    assert all(
        "uncaught" in app.wait_for_end(call, "FAILED")["reason"] for call in calls
    )

    eventually(
        "the events",
        lambda: (
            {event["tags"]["run"] for event in sentry if "message" in event}
            == set(calls)
        ),
    )


def test_one_trace_leads_from_a_request_into_each_try_in_the_other_language(
    app: Application,
) -> None:
    app.settings["opentelemetry"] = True
    app.start_worker()

    client = app.start_client(
        language="python" if app.language == "typescript" else "typescript"
    )
    call, trace = client.call("request", job="flaky", args={"tag": "a", "failures": 1})
    app.wait_for_end(call)

    spans = [
        json.loads(event.removeprefix("span "))
        for event in app.events()
        if event.startswith("span ")
    ]
    names = {span["id"]: span["name"] for span in spans}
    job = f"{app.name}.flaky"
    assert {span["trace"] for span in spans} == {trace}
    assert sorted(
        (span["name"], names.get(span.get("parent")), span["is_error"])
        for span in spans
    ) == [
        (f"process {job}", f"send {job}", False),
        (f"process {job}", f"send {job}", True),
        ("request", None, False),
        (f"send {job}", "request", False),
    ]
