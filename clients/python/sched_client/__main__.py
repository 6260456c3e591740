"""The command line: ``python -m sched_client worker``, ``celery`` or ``relay``."""

import argparse
import asyncio
import logging
import math
import os
import signal
import socket
import sys
from contextlib import suppress
from typing import cast

from ._internal.access import internals_of
from ._internal.hooks import around
from ._internal.process.child import load_app
from ._internal.process.messages import CeleryFlags
from ._internal.process.output import relayed_output
from ._internal.process.pool import Settings, log
from ._internal.worker import Worker

#: The highest values that nodes accept for a worker's ``--slots`` and ``--prefetch``.
SLOTS_MAX = 10_000
PREFETCH_MAX = 1000
#: The highest value of ``--processes`` and ``--threads``.
PROCESSES_MAX = 1000
#: The highest value of ``--grace``, in seconds.
GRACE_MAX = 86400
#: Interval between two checks of the sources, in seconds.
RELOAD_INTERVAL = 0.5


def parse_command_line() -> Settings:
    """Returns the checked flags, with their defaults. Exits if one is wrong."""
    parser = argparse.ArgumentParser(prog="python -m sched_client")
    verbs = parser.add_subparsers(required=True, dest="verb")

    relay_parser = verbs.add_parser(
        "relay", help="only relay the outbox, for workers that scale to zero"
    )
    relay_parser.add_argument("target", metavar="MODULE:APP")

    worker_parser = verbs.add_parser(
        "worker", help="run the jobs of an application until SIGTERM"
    )
    _add_worker_flags(worker_parser)

    celery_parser = verbs.add_parser(
        "celery", help="run a Celery application, in place of its worker and beat"
    )
    _add_celery_flags(celery_parser)

    settings = parser.parse_args(namespace=Settings())
    if settings.verb == "relay":
        return settings

    if settings.verb == "celery":
        flags = {name: getattr(settings, name) for name in CeleryFlags.__annotations__}
        settings.celery = cast(CeleryFlags, flags)
    _check_worker_flags(verbs.choices[settings.verb], settings)

    if not settings.processes:
        settings.processes = min(_count_processors(), settings.slots or SLOTS_MAX)
    if not settings.slots:
        settings.slots = min(settings.processes * settings.threads, SLOTS_MAX)
    return settings


def _add_worker_flags(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("target", metavar="MODULE:APP", help="an App, or a function that returns one")
    add(
        "--processes",
        metavar="N",
        type=int,
        help="child processes [default: one for each processor]",
    )
    add(
        "--threads",
        metavar="N",
        type=int,
        default=1,
        help="plain jobs at once in each process, for jobs that mostly wait "
        "[default: 1, in the main thread]",
    )
    add(
        "--slots",
        metavar="N",
        type=int,
        help="jobs at once; above --processes, async jobs share processes "
        "[default: --processes times --threads]",
    )
    add(
        "--queue",
        metavar="NAME",
        action="append",
        default=[],
        help="serve only this queue; may be repeated [default: all of the app]",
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
        help="replace a process above this size after a job "
        "[default: when it has doubled]",
    )
    _add_common_flags(parser)


def _add_celery_flags(parser: argparse.ArgumentParser) -> None:
    """Adds those flags of ``celery worker`` that have a meaning here."""
    parser.set_defaults(threads=1, slots=None, queue=[])
    add = parser.add_argument
    add(
        "-A",
        "--app",
        dest="target",
        metavar="MODULE",
        required=True,
        help="the Celery application, whose broker is sched://APP",
    )
    add(
        "-c",
        "--concurrency",
        dest="processes",
        metavar="N",
        type=int,
        help="child processes [default: one for each processor]",
    )

    for short, long, text in (
        ("-Q", "--queues", "serve only these queues [default: as Celery does]"),
        ("-X", "--exclude-queues", "serve all queues but these"),
        ("-I", "--include", "further modules with tasks"),
    ):
        add(short, long, metavar="A,B", type=_split_list, default=[], help=text)

    add(
        "-n",
        "--hostname",
        help="the name under which ping and inspect list it [default: celery@HOST]",
    )
    add(
        "-l",
        "--loglevel",
        type=str.upper,
        choices=("DEBUG", "INFO", "WARNING", "ERROR", "CRITICAL", "FATAL"),
        default="WARNING",
        help="[default: WARNING]",
    )
    add("--time-limit", metavar="SECONDS", type=float, help="as task_time_limit")
    add(
        "--soft-time-limit",
        metavar="SECONDS",
        type=float,
        help="as task_soft_time_limit",
    )
    add(
        "--max-tasks-per-child",
        dest="max_jobs",
        metavar="N",
        type=int,
        default=math.inf,
        help="replace a process after this many tasks [default: no limit]",
    )
    add(
        "--max-memory-per-child",
        dest="max_memory",
        metavar="KIB",
        type=lambda text: int(text) / 1024,
        default=math.inf,
        help="replace a process above this size after a task "
        "[default: when it has doubled]",
    )
    add(
        "--no-beat",
        action="store_true",
        help="leave beat_schedule to `celery beat`",
    )
    add(
        "--grace",
        metavar="SECONDS",
        type=float,
        default=GRACE_MAX,
        help="time for running tasks after SIGTERM [default: a day]",
    )
    _add_common_flags(parser)


def _split_list(text: str) -> list[str]:
    return [item.strip() for item in text.split(",") if item.strip()]


def _add_common_flags(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--prefetch",
        metavar="N",
        type=int,
        help="jobs in reserve [default: some, while jobs end quickly]",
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
        "--reload",
        action="store_true",
        help="start again when a Python file below this folder changes; "
        "for development",
    )


def _check_worker_flags(parser: argparse.ArgumentParser, settings: Settings) -> None:
    for name, minimum, maximum in (
        ("processes", 1, PROCESSES_MAX),
        ("threads", 1, PROCESSES_MAX),
        ("slots", 1, SLOTS_MAX),
        ("prefetch", 0, PREFETCH_MAX),
        ("grace", 0, GRACE_MAX),
    ):
        value = getattr(settings, name)
        if value is not None and not minimum <= value <= maximum:
            parser.error(f"--{name}: {value}; expected {minimum} to {maximum}")

    if min(settings.max_jobs, settings.max_memory) < 1:
        parser.error("--max-jobs and --max-memory: expected at least 1")
    if any(len(label) < 2 for label in settings.label):
        parser.error("--label: expected K=V")


def _count_processors() -> int:
    """Returns the number of processors that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def relay(target: str) -> int:
    """Relays an application's outbox until SIGTERM, and returns the exit code."""
    state = internals_of(load_app(target))
    relay_outbox = state.relay
    if not relay_outbox:
        sys.exit(f"{target} has no outbox")

    # The relay never returns, so let SIGTERM end it with `KeyboardInterrupt`.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with around(state.hooks.process), suppress(KeyboardInterrupt):
        relay_outbox()
    return 0


async def work(settings: Settings) -> int:
    """Runs a worker until a signal or an error stops it, and returns the exit code."""
    if not settings.reload:
        return await Worker(settings).run()

    # Replace the worker after each change of the sources. A worker that fails, as after
    # a syntax error, waits for the next change.
    while True:
        worker = Worker(settings)
        change_times = read_change_times()
        running = asyncio.create_task(worker.run())

        await _wait_for_change_or_signal(worker, change_times)
        if not worker.has_got_signal:
            log.info("the sources have changed; reloading")
            worker.drain(0)

        code = await running
        if worker.has_got_signal:
            return code


async def _wait_for_change_or_signal(
    worker: Worker, change_times: dict[str, float]
) -> None:
    while not worker.has_got_signal:
        current_times = await asyncio.to_thread(read_change_times)
        if current_times != change_times:
            return
        await asyncio.sleep(RELOAD_INTERVAL)


def read_change_times() -> dict[str, float]:
    """Returns when each Python file below the working folder was changed, by path."""
    times = {}
    for folder, subfolders, files in os.walk("."):
        # Keep `os.walk` out of hidden folders and libraries.
        subfolders[:] = [
            name
            for name in subfolders
            if not name.startswith(".")
            and name not in ("site-packages", "node_modules")
        ]

        paths = [os.path.join(folder, name) for name in files if name.endswith(".py")]
        for path in paths:
            with suppress(OSError):
                times[path] = os.path.getmtime(path)
    return times


if __name__ == "__main__":
    settings = parse_command_line()
    logging.basicConfig(
        level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s"
    )

    with relayed_output():
        if settings.verb == "relay":
            code = relay(settings.target)
        else:
            code = asyncio.run(work(settings))
    sys.exit(code)
