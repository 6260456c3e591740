"""The driver for the suite in clients/conformance."""

import ctypes
import json
import os
import runpy
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import Any

import conformance_extras
import conformance_steps
import neighbours

from sched_client import (
    App,
    Client,
    GiveUp,
    Handle,
    Retry,
    SchedError,
    Snooze,
    Stopped,
    current,
)

SETTINGS = json.loads(os.environ["CONFORMANCE"])
FOLDER = Path(SETTINGS["folder"])
#: Each process costs an import of the library, and no test needs more jobs to run at
#: the same time.
PROCESSES_MAX = SETTINGS.get("processes", 4)
ERRORS = {
    "WrongArguments": "arguments",
    "JobFailed": "failed",
    "JobCancelled": "cancelled",
    "TimeoutError": "timeout",
    "ResultNotStored": "unstored",
}

app = App(SETTINGS["app"])
handles: dict[str, Handle[Any]] = {}


def job(**options: Any) -> Any:
    """Like `app.job`, but the test's settings can replace the options."""

    def register(function: Any) -> Any:
        name = options.get("name", function.__name__)
        overrides = SETTINGS.get("options", {}).get(name, {})
        return app.job(**(options | overrides))(function)

    return register


def record(event: str, tag: str) -> None:
    with open(FOLDER / "events", "a") as file:
        file.write(f"{event} {tag}\n")


@job()
def echo(value: Any) -> Any:
    return value


@job()
async def add(a: int, b: int) -> int:
    return a + b


@job(tries=2, retry_delay="200ms")
def greet(who: str if SETTINGS.get("is_newer") else int) -> Any:
    return who


@job()
def repeat(text: str, times: int) -> str:
    return text * times


@job()
def mark(tag: str) -> str:
    record("start", tag)
    return tag


@job(rate="2/s")
def limited(tag: str) -> str:
    return mark(tag)


@job()
def hold(tag: str) -> str:
    print("holding", tag)
    current().progress(50, "half way")
    try:
        record("start", tag)
        while not (FOLDER / tag).exists():
            time.sleep(0.02)
    except Stopped:
        record("stop", tag)
        raise
    return tag


@job()
def block(tag: str, seconds: float) -> str:
    record("start", tag)
    # One call that holds the interpreter lock, and that no signal interrupts.
    ctypes.PyDLL(None).system(f"sleep {seconds}".encode())
    record("end", tag)
    return tag


@job(tries=3, retry_delay="200ms")
def flaky(tag: str, failures: int) -> int:
    record("start", tag)
    number = current().try_number
    if number <= failures:
        raise RuntimeError(f"try {number} failed")
    return number


@job(tries=3, retry_delay="1h", retry_on=ConnectionError)
def picky(error: str) -> None:
    try:
        raise ConnectionResetError if error == "listed" else TypeError
    except TypeError as cause:
        if error == "retry":
            raise Retry("10ms") from cause
        raise


@job()
def due_time() -> None:
    record("due", str(current().scheduled_at.year))


@job()
def process_id() -> int:
    return os.getpid()


@job(tries=3)
def give_up() -> None:
    raise GiveUp("no such customer")


@job(tries=1)
def snooze(delay: str | int = "300ms") -> list[int]:
    if current().attempt_number == 1:
        raise Snooze(delay)
    return [current().attempt_number, current().try_number]


@job(tries=3)
def unencodable() -> Any:
    return print


@job()
def span(tag: str, seconds: float = 0.5) -> str:
    record("enter", tag)
    time.sleep(seconds)
    record("leave", tag)
    return tag


@job()
def misbehave(kind: str) -> Any:
    record("start", str(os.getpid()))
    return neighbours.misbehave(kind, str(FOLDER / "pids"))


extras = conformance_extras.install(app, SETTINGS, record)
conformance_steps.install(job, FOLDER, record)
app.job()(neighbours.healthy)
for name, schedule in SETTINGS.get("periodic", {}).items():
    app.job(name=name, **schedule)(lambda: None)


def remember(handle: Handle[Any]) -> str:
    handles[handle.id] = handle
    return handle.id


def call_repeatedly(client: Client, calls: int, is_patient: bool) -> int:
    job = App(app.name, client).job()(mark.function)

    done = 0
    while done < calls:
        try:
            job.enqueue("crowd")
            done += 1
        except SchedError:
            if not is_patient:
                break
            time.sleep(1)
    return done


def call_in_crowd(callers: int, calls: int, is_patient: bool) -> int:
    """Enqueues from many threads at once, and returns how many calls succeeded."""
    clients = [Client() if is_patient else app.client for _ in range(callers)]
    with ThreadPoolExecutor(callers) as threads:
        counts = threads.map(
            lambda client: call_repeatedly(client, calls, is_patient), clients
        )
        return sum(counts)


def call_at_rate(rate: int, seconds: int) -> list[bool]:
    """Enqueues at a steady rate, and returns for each call whether it succeeded."""
    count = rate * seconds
    calls = []
    with ThreadPoolExecutor(count) as threads:
        for _ in range(count):
            calls.append(threads.submit(call_repeatedly, app.client, 1, False))
            time.sleep(1 / rate)
    return [bool(call.result()) for call in calls]


def answer(request: dict[str, Any]) -> Any:
    match request["call"]:
        case "crowd":
            return call_in_crowd(
                request["callers"], request["calls"], request["is_patient"]
            )
        case "traffic":
            return call_at_rate(request["rate"], request["seconds"])
        case "result":
            return handles[request["id"]].result(request["timeout"])
        case "cancel":
            return handles[request["id"]].cancel()
        case "answer" if "id" in request:
            return handles[request["id"]].answer(request["name"], request["value"])
        case "answer":
            job = app.jobs[request["job"]]
            return job.answer(request["name"], request["value"], key=request["key"])
        case name if name in extras:
            return extras[name](request)
        case _:
            return answer_with_job(request)


def answer_with_job(request: dict[str, Any]) -> Any:
    """Answers a request that names a job, and perhaps options for its calls."""
    options = request.get("options", {})
    if "at" in options:
        options["at"] = datetime.fromisoformat(options["at"])
    job = app.jobs[request["job"]].options(**options)

    match request["call"]:
        case "find":
            handle = job.find(request["key"])
            if handle is None:
                return None
            status = handle.status()
            return [
                handle.id,
                status.state,
                status.progress,
                status.message,
                status.step,
            ]
        case "schedule":
            call = job.prepare(**request["args"])
            return call.schedule(request["name"], **request["times"])
        case "unschedule":
            return job.unschedule(request["name"])
        case "enqueue":
            return remember(job.enqueue(**request["args"]))
        case _:
            calls = (job.prepare(**args) for args in request["args"])
            return [remember(handle) for handle in app.enqueue_many(calls)]


if __name__ == "__main__":
    if sys.argv[1] == "worker":
        os.chdir(Path(__file__).parent)
        names = ("name", "slots", "prefetch", "grace", "max_jobs", "max_memory")
        flags = [
            f"--{name.replace('_', '-')}={SETTINGS[name]}"
            for name in names
            if name in SETTINGS
        ]
        sys.argv[1:] = [
            "worker",
            "conformance_driver:app",
            f"--processes={min(SETTINGS['slots'], PROCESSES_MAX)}",
            *flags,
        ]
        runpy.run_module("sched_client", run_name="__main__")

    for line in sys.stdin:
        try:
            reply = {"value": answer(json.loads(line))}
        except Exception as error:
            reply = {
                "error": ERRORS.get(type(error).__name__, "other"),
                "message": str(error),
            }
        print(json.dumps(reply), flush=True)
