"""No job harms another, and neither does the worker's log."""

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest
from clusters import SOON, eventually
from drivers import LIBRARIES, Application, is_alive

LIMIT = "time limit"
#: What the reason of each kind contains, in Python and in Node.js. With an empty text,
#: it finishes.
KINDS = {
    "throw": ("broken", "broken"),
    "recurse": ("RecursionError", "call stack"),
    "exit": ("code 3", "process.exit(3)"),
    "sigkill": ("signal 9", "worker_lost"),
    "throw_in_callback": (LIMIT, "broken"),
    "forget_await": ("", "broken"),
    **dict.fromkeys(
        [
            "hang",
            "swallow_stop",
            "spin",
            "block_natively",
            "subprocess",
            "daemon",
            "orphan",
            "fork",
            "flood",
        ],
        (LIMIT, LIMIT),
    ),
    **dict.fromkeys(
        ["close_output", "leak_memory", "leak_context", "return_junk"], ("", "")
    ),
    "leak_files": ("", "worker_lost"),
    "change_folder": ("", "process.chdir"),
}
CASES = [
    pytest.param(language, kind, reason, id=f"{language}-{kind}")
    for kind, reasons in KINDS.items()
    for language, reason in zip(LIBRARIES, reasons, strict=True)
]
#: Five leases and five starts of a worker.
PATIENCE = 6 * SOON


def submit_healthy(app: Application, count: int) -> list[str]:
    # The limit is shorter than the time for which a stuck handler can block Node.js.
    return [app.submit("healthy", tries=1, time_limit="12s") for _ in range(count)]


@pytest.mark.parametrize("prefetch", [0, 8])
@pytest.mark.parametrize(("language", "kind", "reason"), CASES)
@pytest.mark.in_turns("prefetch")
def test_healthy_jobs_finish_in_their_only_try_beside_a_bad_one(
    app: Application, kind: str, reason: str, prefetch: int
) -> None:
    healthy = submit_healthy(app, 1)
    limit = "2s" if reason == LIMIT else "1m"
    bad = [
        app.submit("misbehave", {"kind": kind}, time_limit=limit)
        for _ in range(10 if kind == "leak_memory" else 1)
    ]
    healthy += submit_healthy(app, 6)

    app.keep_worker(
        slots=2 if app.language == "python" else 4,
        prefetch=prefetch,
        stdout=subprocess.DEVNULL,
    )

    for call in bad:
        run = app.wait_for_end(call, "FAILED" if reason else "FINISHED", PATIENCE)
        assert reason in f"{run['reason_code']}: {run['reason']}"
    if kind in ("subprocess", "daemon", "orphan", "fork"):
        assert not is_alive(int((app.folder / "pids").read_text()))

    for call in healthy + submit_healthy(app, 4):
        app.wait_for_end(call, limit=PATIENCE)
    if kind == "block_natively":
        assert not is_alive(int((app.folder / "pids").read_text()))


@pytest.mark.parametrize("policy", [{}, {"group": "single:1"}])
@pytest.mark.in_turns("policy")
def test_next_try_does_not_start_beside_a_handler_that_ignores_its_stop(
    app: Application, policy: dict[str, str]
) -> None:
    app.keep_worker(slots=3)
    policy = {name: app.name + value for name, value in policy.items()}
    app.submit(
        "misbehave",
        {"kind": "swallow_stop"},
        time_limit="1s",
        tries=2,
        retry_delay="10ms",
        **policy,
    )

    first, second = eventually(
        "two tries", lambda: len(app.events()) == 2 and app.events(), PATIENCE
    )
    assert first != second and not is_alive(int(first.split()[1]))


def open_bad_log(fault: str, request: pytest.FixtureRequest) -> int:
    if fault == "full":
        log = os.open("/dev/full", os.O_WRONLY)
    else:
        reader, log = os.pipe()
        os.set_blocking(log, False)
        with suppress(BlockingIOError):
            while True:
                os.write(log, bytes(4096))
        os.set_blocking(log, True)

        if fault == "closed":
            os.close(reader)
        else:
            request.addfinalizer(lambda: os.close(reader))

    request.addfinalizer(lambda: os.close(log))
    return log


@pytest.mark.parametrize("fault", ["closed", "stalled", "full"])
@pytest.mark.in_turns("fault")
def test_bad_log_fails_no_job_and_hides_no_output(
    app: Application, fault: str, request: pytest.FixtureRequest
) -> None:
    log = open_bad_log(fault, request)
    app.start_worker(slots=2, stdout=log, stderr=log)
    held = app.hold("a", group=f"{app.name}:1")

    throwing = app.submit("misbehave", {"kind": "throw"})
    assert "broken" in app.wait_for_end(throwing, "FAILED")["output_tail"]

    flooding = app.submit("misbehave", {"kind": "flood"}, time_limit="1s")
    assert LIMIT in app.wait_for_end(flooding, "FAILED")["reason"]

    app.wait_for_end(
        app.submit("misbehave", {"kind": "chatty_program"}, time_limit="20s")
    )

    for call in submit_healthy(app, 3):
        assert app.wait_for_end(call)["output_tail"] == "working\n"

    app.release("a")
    assert app.wait_for_end(held)["attempts"] == 1


@pytest.mark.parametrize("language", ["python"])
def test_exclusive_job_dies_before_its_lease_ends_when_its_worker_is_frozen(
    app: Application,
) -> None:
    worker = app.start_worker()
    call = app.submit("misbehave", {"kind": "daemon"}, group=f"{app.name}:1", tries=1)
    daemon = eventually("it starts", lambda: int(Path(app.folder, "pids").read_text()))

    worker.popen.send_signal(signal.SIGSTOP)
    eventually("the lease ends", lambda: app.run(call)["state"] == "PENDING")
    assert not is_alive(daemon)

    worker.popen.send_signal(signal.SIGCONT)
    eventually("it starts again", lambda: len(app.events()) == 2)
    assert app.run(call)["losses"] == 0
