"""The command line: ``python -m sched_client worker MODULE:APP``, or ``relay`` in place of ``worker``."""

import argparse
import asyncio
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress

from .child import load_app
from .hooks import around
from .output import relayed_output
from .worker import Settings, Worker

#: The highest value that nodes accept for a worker's ``--slots`` and ``--prefetch``.
SLOTS_MAX = 1000


def parse_command_line() -> Callable[[], int]:
    """Returns the function that does what the command line says, and returns the exit code."""
    verbs = argparse.ArgumentParser(prog="python -m sched_client")
    add_verb = verbs.add_subparsers(required=True, dest="verb").add_parser
    add_verb("relay", help="only relay the outbox, for workers that scale to zero").add_argument("target", metavar="MODULE:APP")
    parser = add_verb("worker", help="run the jobs of an application until SIGTERM")
    add = parser.add_argument
    add("target", metavar="MODULE:APP", help="an App, or a function that returns one")
    add("--processes", metavar="N", type=int, help="child processes [default: one for each processor]")
    add("--slots", metavar="N", type=int, help="jobs at once; above --processes, async jobs share processes [default: --processes]")
    add("--prefetch", metavar="N", type=int, help="jobs in reserve [default: some, while jobs end quickly]")
    add("--queue", metavar="NAME", action="append", default=[], help="serve only this queue; may be repeated [default: all of the app]")
    add("--name", default=f"{socket.gethostname()}-{os.urandom(3).hex()}", help="unique name [default: the host's, with a random suffix]")
    add("--label", metavar="K=V", action="append", default=[], help="label for the policies require and prefer; may be repeated")
    add("--grace", metavar="SECONDS", type=float, default=20, help="time for running jobs after SIGTERM [default: 20]")
    flags = verbs.parse_args()
    if flags.verb == "relay":
        return lambda: relay(flags.target)
    for name, least, most in (("processes", 1, SLOTS_MAX), ("slots", 1, SLOTS_MAX), ("prefetch", 0, SLOTS_MAX), ("grace", 0, 86400)):
        if (value := getattr(flags, name)) is not None and not least <= value <= most:
            parser.error(f"--{name}: {value}; expected {least} to {most}")
    if not all("=" in label for label in flags.label):
        parser.error("--label: expected K=V")
    processors = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    processes = flags.processes or min(processors or 1, flags.slots or SLOTS_MAX)
    labels = dict(label.split("=", 1) for label in flags.label)
    settings = Settings(flags.target, flags.name, processes, flags.slots or processes, flags.prefetch, flags.queue, labels, flags.grace)
    return lambda: asyncio.run(work(settings))


def relay(target: str) -> int:
    if not (run := (app := load_app(target))._relay):
        sys.exit(f"{target} has no outbox")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with around(app._hooks.process), suppress(KeyboardInterrupt):
        run()
    return 0


async def work(settings: Settings) -> int:
    return await Worker(settings).run()


if __name__ == "__main__":
    main = parse_command_line()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    with relayed_output():
        sys.exit(main())
