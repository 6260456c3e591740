"""Jobs for the tests of workers."""

import asyncio
import ctypes
import io
import logging
import multiprocessing
import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any

from sched_client import App, Snooze, current

app = App("samples")
logging.getLogger("shop").addHandler(logging.StreamHandler())
logging.getLogger("shop").setLevel(logging.INFO)
leaked: list[bytes] = []


@app.job()
def plain_pid() -> int:
    # Fails if an event loop runs in this thread.
    return asyncio.run(asyncio.sleep(0, os.getpid()))


@app.job()
async def loop_id() -> tuple[int, int]:
    return os.getpid(), id(asyncio.get_running_loop())


@app.job()
async def wait_for(file: Path) -> int:
    print("before", file.name)
    file.with_suffix(".started").touch()
    while not file.exists():
        await asyncio.sleep(0.02)
    print("after", file.name)
    return current().attempt_number


@app.job()
def chatter() -> None:
    print("é" * 100_000)
    print("printed \udc80", file=sys.stderr)
    sys.stdout.buffer.write(b"bytes \xff\n")
    thread = threading.Thread(target=logging.getLogger("shop").info, args=["logged"])
    thread.start()
    thread.join()
    logging.getLogger("library").info("an address with its key")
    raise KeyError("missing")


@app.job()
def negate(number: int) -> int:
    return -number


def misbehave(how: str) -> Any:
    match how:
        case "crash":
            os.kill(os.getpid(), 9)
        case "exit":
            sys.exit(3)
        case "block":
            ctypes.PyDLL(None).system(b"sleep 600")
        case "flood":
            while True:
                current().progress(1, "x" * 100_000)
        case "snooze":
            raise Snooze("soon")
        case "reason":
            raise ValueError("\udc80" * 100_000)
        case "nested":
            value: list[Any] = []
            for _ in range(130):
                value = [value]
            return value
    return {"nan": float("nan"), "surrogate": "\udc80", "large": "x" * 5_000_000}[how]


plain_fault = app.job(name="plain_fault")(misbehave)
limited_fault = app.job(name="limited_fault", time_limit=0.3)(misbehave)


@app.job(time_limit=2)
async def async_fault(how: str) -> None:
    await asyncio.sleep(600 if how == "sleep" else 0)
    misbehave(how)


# As behind a decorator that is not `async` itself.
app.job(name="wrapped_fault", time_limit=2)(lambda how: async_fault(how))
wrapped_loop_id = app.job(name="wrapped_loop_id")(lambda: loop_id())


@app.job(progress_timeout=0.3)
def stall() -> None:
    try:
        time.sleep(600)
    finally:
        print("cleaned up")


@app.job()
def use_processes(method: str) -> list[str]:
    app.client.get_status()
    with multiprocessing.get_context(method).Pool(2) as pool:
        return pool.map(enqueue_later, range(4)) + [enqueue_later(4)]


def enqueue_later(number: int) -> str:
    print("enqueues", number)
    return plain_pid.options(delay="1d").enqueue().id


@app.job(policy={"delivery": "at-most-once"})
def block_with_subprocess(file: Path) -> None:
    file.write_text(f"{os.getpid()} {subprocess.Popen(['sleep', '600']).pid}")
    misbehave("block")


@app.job()
def leak(megabytes: int) -> int:
    leaked.append(b"x" * (megabytes << 20))
    return os.getpid()


@app.job()
async def snooze_in_group() -> int:
    async def snooze_once() -> None:
        if current().attempt_number == 1:
            raise Snooze(0)

    async with asyncio.TaskGroup() as group:
        group.create_task(snooze_once())
    return current().attempt_number


@app.job(time_limit=1)
async def leave_behind(what: str) -> None:
    match what:
        case "thread":
            await asyncio.to_thread(time.sleep, 600)
        case "task":
            await asyncio.shield(asyncio.sleep(600))
        case "process":
            subprocess.Popen(["sleep", "600"])
    await asyncio.sleep(600)


@app.job()
def spoil(how: str, file: Path) -> None:
    def crash_in_next_job() -> None:
        while not file.with_suffix(".started").exists():
            time.sleep(0.02)
        os._exit(3)

    match how:
        case "detach":
            sys.stdout = io.TextIOWrapper(sys.stdout.detach())
        case "thread":
            threading.Thread(target=crash_in_next_job).start()
        case "orphan":
            subprocess.run(
                f"sleep 600 & echo $! >{file}; exit 1", shell=True, check=True
            )
