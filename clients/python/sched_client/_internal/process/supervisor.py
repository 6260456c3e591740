"""The supervisor, which is the parent of a process that runs jobs.

When the job process ends, the supervisor kills all descendants of that process, and
only then exits.

The worker writes deadlines into a pipe, and each replaces the one before. The
supervisor kills the job process when the deadline passes or the pipe closes. So no job
outlives its worker or its lease, the time for which the cluster waits for a silent
worker. This holds even if the worker is frozen and the job holds the interpreter lock.

To stay small, the supervisor runs as a script and imports nothing from this package.
The template has started it and its child.
"""

import math
import os
import select
import signal
import struct
import sys
import time
from contextlib import suppress

DEADLINE = struct.Struct("d")
#: Maximum time to wait for killed processes to exit. A process that hangs in the
#: kernel, or belongs to another user, must not occupy a worker slot for ever.
REAP_TIMEOUT = 10.0
#: A clock that keeps counting while this machine is suspended. Such a clock is needed
#: because leases also expire during a suspension.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

#: The messages ``Exited`` and ``Killed`` of messages.py, in their encoded form.
_EXITED = b'\n["Exited",%d]\n'
_KILLED = b'\n["Killed"]\n'


def now() -> float:
    return time.clock_gettime(_CLOCK)


def main(child: int, deadlines: int, channel: int) -> None:
    """Awaits the child, kills what it leaves, and tells the worker how it ended."""
    # Signals do nothing but wake `_wait`, through this pipe.
    signals, wakeup = os.pipe()
    os.set_blocking(wakeup, False)
    signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, lambda *_: None)

    code = _wait(child, deadlines, signals)
    _kill_descendants(child)

    message = _KILLED if code is None else _EXITED % code
    with suppress(OSError):
        os.write(channel, message)


def _wait(child: int, deadlines: int, signals: int) -> int | None:
    """Waits for the child to exit, and returns its exit code.

    Returns ``None`` if the child must be killed, because the deadline has passed or the
    worker's pipe has closed.
    """
    poller = select.poll()
    for descriptor in (deadlines, signals):
        poller.register(descriptor, select.POLLIN)

    deadline = math.inf
    while True:
        code = _reap(child)
        if code is not None:
            return code

        seconds_left = deadline - now()
        if seconds_left <= 0:
            return None

        # Wait in short steps, because the timeout of `poll` does not count the time for
        # which the machine is suspended.
        timeout_ms = None if deadline == math.inf else 1000 * min(seconds_left, 0.5)
        for descriptor, _ in poller.poll(timeout_ms):
            data = os.read(descriptor, 1024 * DEADLINE.size)
            if not data:
                return None
            if descriptor == deadlines:
                (deadline,) = DEADLINE.unpack(data[-DEADLINE.size :])


def _reap(child: int) -> int | None:
    """Reaps ended processes. Returns the child's exit code if it is among them."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return None
        if pid == child:
            return os.waitstatus_to_exitcode(status)


def _kill_descendants(group: int) -> None:
    """Kills a process group, and then the orphans that this process adopts.

    Returns when no child is left, or the timeout has passed.
    """
    until = now() + REAP_TIMEOUT
    targets = [-group]

    # `waitpid` raises this error when no child is left.
    with suppress(ChildProcessError):
        while now() < until:
            for target in targets:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(target, signal.SIGKILL)

            time.sleep(0.01)
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
            targets = find_children(os.getpid())


def find_children(parent: int) -> list[int]:
    """Returns the child process ids of a single-threaded process."""
    with suppress(OSError), open(f"/proc/{parent}/task/{parent}/children") as file:
        return [int(pid) for pid in file.read().split()]

    # The kernel does not provide the file `children`, so scan all processes.
    names = os.listdir("/proc") if sys.platform == "linux" else []
    children = []
    for name in names:
        if not name.isdigit():
            continue
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as stat:
            # The state and the parent follow the program's name in parentheses.
            fields = stat.read().rpartition(b")")[2].split()
            if int(fields[1]) == parent:
                children.append(int(name))
    return children


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
