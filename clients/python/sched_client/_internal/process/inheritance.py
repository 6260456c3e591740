"""Decides what a child may inherit from the template that has imported the application.

A fork shares its parent's connections, repeats its random numbers, and lacks its
threads. The usual ones are made harmless here. Any other is an *obstacle*, and each
child then imports the application itself, which is slower but always right.
"""

import fcntl
import gc
import io
import os
import random
import socket
import stat
import sys
import threading
import weakref
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from .supervisor import find_children

#: Libraries that start their threads again in a fork.
_FORK_AWARE_PACKAGES = ("opentelemetry", "sentry_sdk")
#: The name of the thread that sends Sentry's events.
_SENTRY_SENDER = "sentry-sdk.BackgroundWorker"
#: How long Sentry may take to send the events of the import, in seconds.
_SENTRY_TIMEOUT = 2
#: Native threads whose libraries work without them.
_DISPENSABLE_THREADS = ("jemalloc_bg_thd",)

#: For the pools of each module: their class, and the method that closes their idle
#: connections. A pool connects again when it is used.
_POOLS = {
    "sqlalchemy.pool": ("QueuePool", "dispose"),
    "redis.connection": ("ConnectionPool", "disconnect"),
    "urllib3.poolmanager": ("PoolManager", "clear"),
    "sched_client._internal.transport": ("Transport", "drop_connections"),
}
_WRITERS = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)


def uses_gevent() -> bool:
    """Whether gevent has replaced parts of the standard library."""
    monkey = sys.modules.get("gevent.monkey")
    return bool(monkey and monkey.is_anything_patched())


class Inheritance:
    """What the import of an application has left. Create it before that import."""

    def __init__(self) -> None:
        self._own_descriptors = _list_descriptors()
        self._generators: list[Any] = []
        self._files: list[Any] = []

    def prepare(self) -> str:
        """Readies the template for forks. Returns an obstacle, or an empty text."""
        _close_django_connections()
        _stop_sentry_sender()

        objects = _Objects()
        for module, (class_name, method) in _POOLS.items():
            for pool in objects.of(module, class_name):
                # A pool that cannot be closed here shows up as an obstacle.
                with suppress(Exception):
                    getattr(pool, method)()

        self._generators = [
            *objects.of("random", "Random"),
            *objects.of("numpy.random", "RandomState"),
            *objects.of("numpy.random", "BitGenerator"),
        ]
        self._files = objects.of_types(_WRITERS)
        _flush(self._files)

        del objects
        gc.collect()
        return next(self._find_obstacles(), "")

    def _find_obstacles(self) -> Iterator[str]:
        if uses_gevent():
            yield "it uses gevent"
        if find_children(os.getpid()):
            yield "its import starts a process"

        for name in _find_threads():
            yield f"its import starts the thread {name!r}"

        for descriptor in sorted(_list_descriptors() - self._own_descriptors):
            if not _is_shareable(descriptor):
                yield f"its import leaves {_describe(descriptor)} open"

    def separate(self) -> None:
        """Gives a new child random numbers of its own."""
        for generator in self._generators:
            if isinstance(generator, random.Random) or hasattr(generator, "seed"):
                generator.seed()
            else:
                generator.state = type(generator)().state

        # Such a finalizer may delete a temporary folder that the other children use.
        for finalizer in list(getattr(weakref.finalize, "_registry", ())):
            finalizer.atexit = False

    def flush_files(self) -> None:
        """Writes what a child has left in the buffers of its open files."""
        _flush([*self._files, *_Objects().of_types(_WRITERS)])


class _Objects:
    """The objects of this process, except for frozen ones."""

    def __init__(self) -> None:
        self._all = gc.get_objects()
        self._types = set(map(type, self._all))

    def of(self, module: str, class_name: str) -> list[Any]:
        """Returns the instances of a class, or none if its module is not imported."""
        found = getattr(sys.modules.get(module), class_name, None)
        return self.of_types((found,)) if isinstance(found, type) else []

    def of_types(self, classes: tuple[type, ...]) -> list[Any]:
        # `isinstance` would load lazy objects, such as Django's settings.
        types = {kind for kind in self._types if issubclass(kind, classes)}
        return [item for item in self._all if type(item) in types] if types else []


def _flush(files: list[Any]) -> None:
    for file in files:
        with suppress(Exception):
            file.flush()


def _stop_sentry_sender() -> None:
    """Sends Sentry's events, and ends the thread that sends them.

    In a fork, Sentry 2.78 and 3.1 start a new thread on the old queue. If the old
    thread was waiting there, the first event wakes that thread, which the fork lacks.
    The event then stays in the queue until the next one comes.
    """
    sentry = sys.modules.get("sentry_sdk")
    if sentry is None:
        return

    sentry.flush(timeout=_SENTRY_TIMEOUT)
    senders = [
        thread for thread in threading.enumerate() if thread.name == _SENTRY_SENDER
    ]
    transport = sentry.get_client().transport
    if senders and transport:
        transport.kill()
        for thread in senders:
            thread.join(_SENTRY_TIMEOUT)


def _close_django_connections() -> None:
    database = sys.modules.get("django.db")
    if database is None or not sys.modules["django.conf"].settings.configured:
        return

    for connection in database.connections.all(initialized_only=True):
        connection.close()
        if connection.alias in getattr(connection, "_connection_pools", ()):
            connection.close_pool()


def _find_threads() -> Iterator[str]:
    """Yields the names of the threads that a fork would miss."""
    threads = threading.enumerate()
    for thread in threads:
        code = getattr(thread, "_target", None) or type(thread)
        package = str(getattr(code, "__module__", "")).partition(".")[0]
        if (
            thread is not threading.main_thread()
            and package not in _FORK_AWARE_PACKAGES
        ):
            yield thread.name

    known = {str(thread.native_id) for thread in threads}
    if set(os.listdir("/proc/self/task")) <= known:
        return

    # OpenBLAS, which NumPy loads, ends its threads before each fork.
    trial = os.fork()
    if trial == 0:
        os._exit(0)
    os.waitpid(trial, 0)

    for task in set(os.listdir("/proc/self/task")) - known:
        with suppress(OSError):
            name = Path(f"/proc/self/task/{task}/comm").read_text().strip()
            if name not in _DISPENSABLE_THREADS:
                yield name


def _list_descriptors() -> set[int]:
    with suppress(OSError):
        numbers = os.listdir("/proc/self/fd")
        # The list includes the descriptor with which it was read.
        return {int(n) for n in numbers if os.path.lexists(f"/proc/self/fd/{n}")}
    return set()


def _is_shareable(descriptor: int) -> bool:
    """Whether several processes can use a descriptor, as they can a log."""
    mode = os.fstat(descriptor).st_mode
    if stat.S_ISSOCK(mode):
        with _open_socket(descriptor) as copy:
            return copy.type == socket.SOCK_DGRAM

    access = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE
    return access == os.O_WRONLY or stat.S_ISCHR(mode) or stat.S_ISDIR(mode)


def _describe(descriptor: int) -> str:
    with suppress(OSError), _open_socket(descriptor) as copy:
        return f"a connection to {copy.getpeername()!r}"
    return os.readlink(f"/proc/self/fd/{descriptor}")


def _open_socket(descriptor: int) -> socket.socket:
    return socket.socket(fileno=os.dup(descriptor))
