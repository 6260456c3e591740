"""Keeps a closed, stalled or full log from harming a worker and its jobs.

Standard output and error become pipes, which all processes of the worker inherit. One thread always empties such a pipe, and another writes
to the real log. What the log does not take is dropped and counted. The cluster gets the output of runs in another way.
"""

import os
import select
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue

#: Maximum amount of output that is buffered for a slow log.
BACKLOG_BYTES_MAX = 8 * 1024 * 1024
#: Time for the last lines when the worker exits, in seconds.
FLUSH_TIMEOUT = 2.0


class Relay:
    """Stands between some descriptors and the log that they have in common."""

    def __init__(self, *descriptors: int) -> None:
        self._descriptors = descriptors
        self._log = os.dup(descriptors[0])
        self._chunks = SimpleQueue[bytes]()
        # Each counter has one thread that changes it.
        self._queued = self._handled = self._overflowed = 0
        self._pipe, entry = os.pipe()
        self._redirect(entry)
        os.close(entry)
        self._writer = threading.Thread(target=self._write_chunks, daemon=True)
        self._writer.start()
        threading.Thread(target=self._read_chunks, daemon=True).start()

    def close(self) -> None:
        self._redirect(self._log)
        self._writer.join(FLUSH_TIMEOUT)

    def _redirect(self, target: int) -> None:
        for descriptor in self._descriptors:
            os.dup2(target, descriptor)

    def _read_chunks(self) -> None:
        while chunk := os.read(self._pipe, 65536):
            if self._queued - self._handled < BACKLOG_BYTES_MAX:
                self._queued += len(chunk)
                self._chunks.put(chunk)
            else:
                self._overflowed += len(chunk)
        self._chunks.put(b"")

    def _write_chunks(self) -> None:
        refused = announced = 0
        while chunk := self._chunks.get():
            refused += self._write(chunk)
            self._handled += len(chunk)
            dropped = refused + self._overflowed - announced
            if dropped and self._chunks.empty() and not self._write(b"\nsched: %d bytes did not fit into this log\n" % dropped):
                announced += dropped

    def _write(self, data: bytes) -> int:
        """Writes to the log, and returns the number of bytes that could not be written."""
        with suppress(OSError):
            while data:
                try:
                    data = data[os.write(self._log, data) :]
                except BlockingIOError:
                    select.select([], [self._log], [])
        return len(data)


@contextmanager
def relayed_output() -> Iterator[None]:
    """Relays standard output and error. If both go to one log, they share a pipe, which keeps their order."""
    # Open /dev/null for each closed standard descriptor. Otherwise the next socket would get that number.
    while (spare := os.open(os.devnull, os.O_RDWR)) <= 2:
        pass
    os.close(spare)
    relays = [Relay(1, 2)] if os.path.sameopenfile(1, 2) else [Relay(1), Relay(2)]
    try:
        yield
    finally:
        for relay in relays:
            relay.close()
