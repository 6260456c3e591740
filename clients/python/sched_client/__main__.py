"""The command line:
``python -m sched_client worker MODULE:APP``, or ``relay`` in place of ``worker``.
"""

import argparse
import asyncio
import logging
import math
import os
import signal
import socket
import sys
from contextlib import suppress

from ._internal.access import internals_of
from ._internal.hooks import around
from ._internal.process.child import load_app
from ._internal.process.output import relayed_output
from ._internal.process.pool import Settings, log
from ._internal.worker import Worker

#: The highest value that nodes accept for a worker's ``--slots`` and ``--prefetch``.
SLOTS_MAX = 1000
#: Interval between two looks at the sources, in seconds.
RELOAD_INTERVAL = 0.5


def parse_command_line() -> Settings:
    verbs = argparse.ArgumentParser(prog="python -m sched_client")
    add_verb = verbs.add_subparsers(required=True, dest="verb").add_parser
    add_verb(
        "relay", help="only relay the outbox, for workers that scale to zero"
    ).add_argument("target", metavar="MODULE:APP")
    parser = add_verb("worker", help="run the jobs of an application until SIGTERM")
    add = parser.add_argument
    add("target", metavar="MODULE:APP", help="an App, or a function that returns one")
    add(
        "--processes",
        metavar="N",
        type=int,
        help="child processes [default: one for each processor]",
    )
    add(
        "--slots",
        metavar="N",
        type=int,
        help="jobs at once; above --processes, async jobs share processes [default: --processes]",
    )
    add(
        "--prefetch",
        metavar="N",
        type=int,
        help="jobs in reserve [default: some, while jobs end quickly]",
    )
    add(
        "--queue",
        metavar="NAME",
        action="append",
        default=[],
        help="serve only this queue; may be repeated [default: all of the app]",
    )
    add(
        "--name",
        default=f"{socket.gethostname()}-{os.urandom(3).hex()}",
        help="unique name [default: the host's, with a random suffix]",
    )
    add(
        "--label",
        metavar="K=V",
        type=lambda text: text.split("=", 1),
        action="append",
        default=[],
        help="label for the policies require and prefer; may be repeated",
    )
    add(
        "--grace",
        metavar="SECONDS",
        type=float,
        default=20,
        help="time for running jobs after SIGTERM [default: 20]",
    )
    add(
        "--max-jobs",
        metavar="N",
        type=int,
        default=math.inf,
        help="replace a process after this many jobs [default: no limit]",
    )
    add(
        "--max-memory",
        metavar="MIB",
        type=int,
        default=math.inf,
        help="replace a process above this size after a job [default: when it has doubled]",
    )
    add(
        "--reload",
        action="store_true",
        help="start again when a Python file below this folder changes; for development",
    )
    flags = verbs.parse_args(namespace=Settings())
    if flags.verb == "relay":
        return flags
    for name, least, most in (
        ("processes", 1, SLOTS_MAX),
        ("slots", 1, SLOTS_MAX),
        ("prefetch", 0, SLOTS_MAX),
        ("grace", 0, 86400),
    ):
        if (value := getattr(flags, name)) is not None and not least <= value <= most:
            parser.error(f"--{name}: {value}; expected {least} to {most}")
    if min(flags.max_jobs, flags.max_memory) < 1:
        parser.error("--max-jobs and --max-memory: expected at least 1")
    if any(len(label) < 2 for label in flags.label):
        parser.error("--label: expected K=V")
    processors = (
        len(os.sched_getaffinity(0))
        if hasattr(os, "sched_getaffinity")
        else os.cpu_count()
    )
    flags.processes = flags.processes or min(processors or 1, flags.slots or SLOTS_MAX)
    flags.slots = flags.slots or flags.processes
    return flags


def relay(target: str) -> int:
    """Relays an application's outbox until SIGTERM, and returns the exit code."""
    state = internals_of(load_app(target))
    relay_outbox = state.relay
    if not relay_outbox:
        sys.exit(f"{target} has no outbox")

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with around(state.hooks.process), suppress(KeyboardInterrupt):
        relay_outbox()
    return 0


async def work(settings: Settings) -> int:
    if not settings.reload:
        return await Worker(settings).run()
    # Replace the worker after each change of the sources. A worker that fails, as after
    # a syntax error, waits for the next change.
    while True:
        worker, sources = Worker(settings), read_change_times()
        running = asyncio.create_task(worker.run())
        while (
            not worker.has_got_signal
            and await asyncio.to_thread(read_change_times) == sources
        ):
            await asyncio.sleep(RELOAD_INTERVAL)
        if not worker.has_got_signal:
            log.info("the sources have changed; reloading")
            worker.drain(0)
        code = await running
        if worker.has_got_signal:
            return code


def read_change_times() -> dict[str, float]:
    """Returns the Python files below the working folder, outside of hidden folders and
    libraries.
    """
    times = {}
    for folder, folders, files in os.walk("."):
        folders[:] = [
            name
            for name in folders
            if not name.startswith(".")
            and name not in ("site-packages", "node_modules")
        ]
        for path in (
            os.path.join(folder, name) for name in files if name.endswith(".py")
        ):
            with suppress(OSError):
                times[path] = os.path.getmtime(path)
    return times


if __name__ == "__main__":
    settings = parse_command_line()
    logging.basicConfig(
        level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s"
    )
    with relayed_output():
        sys.exit(
            relay(settings.target)
            if settings.verb == "relay"
            else asyncio.run(work(settings))
        )
