"""A Celery application that runs on any broker. The environment has its settings."""

import json
import os
import signal
import time
from pathlib import Path
from typing import Any

from celery import Celery, Task, signals
from celery.exceptions import Ignore, Reject, SoftTimeLimitExceeded
from kombu import Exchange, Queue

import sched_client.celery  # noqa: F401

FOLDER = Path(os.environ["SITE_FOLDER"])

app = Celery("site")
app.conf.update(
    accept_content=["json", "pickle"],
    result_accept_content=["json"],
    task_queues=[
        Queue("celery", routing_key="celery"),
        Queue("other", routing_key="other"),
        Queue("feeds", Exchange("topics", type="topic"), routing_key="feed.#"),
    ],
    worker_prefetch_multiplier=1,
)


def note(log: str, value: Any) -> None:
    """Appends a value to a log that the test reads."""
    with open(FOLDER / log, "a") as file:
        file.write(json.dumps(value) + "\n")


def count_notes(log: str) -> int:
    return len((FOLDER / log).read_text().splitlines())


@signals.worker_init.connect
@signals.worker_ready.connect
@signals.worker_process_init.connect
@signals.worker_process_shutdown.connect
@signals.worker_shutdown.connect
@signals.after_setup_logger.connect
def note_signal(signal: Any, **_: Any) -> None:
    note("signals", signal.name)


@signals.task_revoked.connect
def note_revoked(request: Any, **_: Any) -> None:
    note("revoked", request.id)


@app.task(name="add")
def add(a: int, b: int) -> int:
    return a + b


@app.task(name="echo")
def echo(value: Any) -> Any:
    return value


@app.task(name="describe")
def describe(value: Any) -> str:
    return ascii(value)


@app.task(name="record")
def record(*values: Any, log: str) -> None:
    note(log, values)


@app.task(name="fail")
def fail(*_: Any) -> None:
    raise KeyError("card", 7)


@app.task(name="expected", throws=(KeyError,))
def expected() -> None:
    raise KeyError("sold out")


@app.task(name="ignored")
def ignored() -> None:
    raise Ignore


@app.task(name="errback")
def errback(request: Any, error: Exception, traceback: str, log: str = "") -> None:
    note(log, [request.id, type(error).__name__])


@app.task(name="block", sched={"lease": "10s"})
def block(log: str) -> str:
    note(log, os.getpid())
    while not (FOLDER / f"{log}.go").exists():
        time.sleep(0.01)
    return "released"


@app.task(name="block_late", acks_late=True)
def block_late(log: str) -> str:
    return block(log)


@app.task(name="retrying", bind=True, max_retries=3, default_retry_delay=0)
def retrying(self: Task, log: str, until: int = 99, **options: Any) -> int:
    route = self.request.delivery_info
    note(log, [self.request.retries, route["routing_key"], route["priority"]])
    if self.request.retries >= until:
        return self.request.retries

    if options.pop("with_error", False):
        options["exc"] = KeyError("card")
    raise self.retry(**options)


@app.task(name="swallowing", bind=True, max_retries=1, default_retry_delay=0)
def swallowing(self: Task, log: str) -> None:
    note(log, self.request.retries)
    try:
        self.retry()
    except Exception:
        pass


@app.task(
    name="backing_off",
    autoretry_for=(KeyError,),
    max_retries=1,
    retry_backoff=0.5,
    retry_jitter=False,
)
def backing_off(log: str) -> None:
    note(log, time.time())
    raise KeyError


@app.task(name="slow", autoretry_for=(Exception,), max_retries=1, default_retry_delay=0)
def slow(log: str) -> None:
    note(log, "started")
    time.sleep(600)


@app.task(name="tidy", soft_time_limit=0.2)
def tidy() -> str:
    try:
        time.sleep(600)
    except SoftTimeLimitExceeded:
        return "tidied"
    return "slept"


@app.task(name="replacing", bind=True)
def replacing(self: Task, a: int, b: int) -> None:
    raise self.replace(add.s(a, b))


def crash_once(log: str) -> str:
    note(log, "started")
    if count_notes(log) == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    return "survived"


app.task(crash_once, name="crash")
app.task(crash_once, name="crash_late", acks_late=True)
app.task(crash_once, name="crash_again", acks_late=True, reject_on_worker_lost=True)


@app.task(name="rejecting", bind=True, acks_late=True)
def rejecting(self: Task, log: str) -> bool:
    note(log, "started")
    if count_notes(log) == 1:
        raise Reject("not now", requeue=True)
    return bool(self.request.delivery_info["redelivered"])


@app.task(name="limited", rate_limit="2/s")
def limited() -> float:
    return time.time()


@app.task(name="progress", bind=True)
def progress(self: Task, log: str) -> str:
    self.update_state(state="PROGRESS", meta={"percent": 50})
    return block(log)
