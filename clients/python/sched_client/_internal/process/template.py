"""The template, which imports the application once and forks the worker's children.

So a new child costs no import, the children share the application's memory, and all of
them run the code whose version the worker has announced. The template runs no job.

The worker asks for a child by sending two descriptors over a socket: the child's
channel, and the pipe for the deadlines of its supervisor. The template forks the
supervisor, which forks the child and then replaces itself by ``supervisor.py``.

If the import leaves something that forks must not share (see ``inheritance.py``), the
template starts anew without the application, and each child imports that itself.
"""

import atexit
import faulthandler
import fcntl
import gc
import json
import os
import signal
import socket
import sys
import threading
import traceback
from contextlib import suppress
from typing import NamedTuple, NoReturn

from . import supervisor
from .child import Runner
from .inheritance import Inheritance

#: The last argument of a template that leaves the import to its children.
_WITHOUT_APP = "without-app"
_PR_SET_CHILD_SUBREAPER = 36


class Arguments(NamedTuple):
    """The template's command line."""

    target: str
    worker: str
    bytes_max: str
    threads: str
    celery: str
    """The flags of the verb ``celery`` in JSON, or ``null``."""
    requests: str
    """The descriptor of the socket on which the worker asks for children."""
    lifeline: str
    """The descriptor of a pipe whose other end the worker holds."""
    mode: str = ""


def main(arguments: Arguments) -> None:
    requests = socket.socket(fileno=int(arguments.requests))
    lifeline = int(arguments.lifeline)
    for descriptor in (requests.fileno(), lifeline):
        os.set_inheritable(descriptor, False)
    _die_with_parent(lifeline)
    faulthandler.enable()

    runner = Runner(
        arguments.worker, float(arguments.bytes_max), int(arguments.threads)
    )
    inheritance = Inheritance()

    # On macOS, system libraries crash in a fork of a process that has used them.
    imports_app = arguments.mode != _WITHOUT_APP and sys.platform == "linux"
    if imports_app:
        folder = os.getcwd()
        environment = dict(os.environ)
        runner.load(arguments.target, json.loads(arguments.celery))

        obstacle = inheritance.prepare()
        if obstacle:
            os.chdir(folder)
            _restart_without_app(arguments, environment, obstacle)

    # The collector would write to every object, and so give each child its own copy.
    gc.freeze()

    channel = _fork_on_request(requests)
    if channel is None:
        return

    requests.close()
    os.close(lifeline)
    if imports_app:
        inheritance.separate()
    else:
        runner.load(arguments.target, json.loads(arguments.celery))

    runner.serve(channel)
    _exit_without_teardown(inheritance)


def _restart_without_app(
    arguments: Arguments, environment: dict[str, str], obstacle: str
) -> NoReturn:
    print(
        f"sched: each process imports {arguments.target} itself, because {obstacle}; "
        "to save memory and time, leave that to a hook of around_process",
        file=sys.stderr,
    )

    for descriptor in (arguments.requests, arguments.lifeline):
        os.set_inheritable(int(descriptor), True)
    os.execve(sys.executable, [*sys.orig_argv, _WITHOUT_APP], environment)


def _fork_on_request(requests: socket.socket) -> int | None:
    """Forks children until the worker closes its socket, and then returns ``None``.

    In each child, it returns the descriptor of the child's channel.
    """
    while True:
        request, descriptors, _, _ = socket.recv_fds(requests, 1, 2)
        if not request:
            return None

        try:
            deadlines, channel = descriptors
            if os.fork() == 0:
                _fork_below_supervisor(deadlines, channel)
                return channel
        except (OSError, ValueError) as error:
            # The worker sees the channel close, and asks again.
            print(f"sched: cannot start a process: {error}", file=sys.stderr)

        for descriptor in descriptors:
            os.close(descriptor)
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass


def _fork_below_supervisor(deadlines: int, channel: int) -> None:
    """Makes this process a supervisor. Returns only in the child that it supervises."""
    try:
        os.setsid()
        _adopt_orphans()

        # Nothing is written to this pipe. The supervisor's end closes when it dies.
        lifeline, held_lifeline = os.pipe()
        child = os.fork()
        if child:
            with suppress(OSError):
                os.setpgid(child, child)
            for descriptor in (deadlines, channel, held_lifeline):
                os.set_inheritable(descriptor, True)

            command = [sys.executable, "-I", "-S", supervisor.__file__]
            os.execv(command[0], [*command, str(child), str(deadlines), str(channel)])

        os.setpgid(0, 0)
        os.close(deadlines)
        os.close(held_lifeline)
        os.set_inheritable(channel, False)
        _die_with_parent(lifeline)
    except BaseException:
        traceback.print_exc()
        os._exit(1)


def _adopt_orphans() -> None:
    """Makes this process a subreaper, so that it adopts orphans and can kill them.

    Becoming a subreaper requires Linux and ctypes. Without them, the supervisor can
    kill only the child's process group.
    """
    with suppress(ImportError, AttributeError):
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0)


def _die_with_parent(lifeline: int) -> None:
    """Makes the kernel kill this process group when a pipe's other end is closed.

    On Linux, this works even while a job holds the GIL.
    """
    if hasattr(fcntl, "F_SETSIG"):
        fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    else:
        signal.signal(signal.SIGIO, lambda *_: os.killpg(0, signal.SIGKILL))

    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)


def _exit_without_teardown(inheritance: Inheritance) -> NoReturn:
    """Exits as the interpreter does, but frees no objects.

    For a large application, freeing them takes longer than all else in a child's life.
    """
    # `multiprocessing` ends its children with the same private calls.
    threading._shutdown()  # type: ignore[attr-defined] # noqa: SLF001
    atexit._run_exitfuncs()  # noqa: SLF001
    inheritance.flush_files()
    os._exit(0)


if __name__ == "__main__":
    main(Arguments(*sys.argv[1:]))
