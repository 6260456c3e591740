"""Protects a worker and its jobs if the worker's log is closed, stalled or full.

Standard output and error become pipes, which all processes of the worker inherit. For
each pipe, one thread reads continuously, and a second thread writes the data to the
real log. Output that the log cannot accept is dropped and counted. The output that the
cluster stores for a run does not pass through these pipes.
"""

import os
import select
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue

#: Maximum amount of output that is buffered for a slow log.
BACKLOG_BYTES_MAX = 8 * 1024 * 1024
#: How long an exiting worker waits for its last lines of output to be written, in
#: seconds.
FLUSH_TIMEOUT = 2.0


class Relay:
    """Relays output to a log.

    All of ``descriptors`` must initially point to that log. The relay redirects them
    into a pipe, and copies the data from the pipe to the log.
    """

    def __init__(self, *descriptors: int) -> None:
        self._descriptors = descriptors
        self._log = os.dup(descriptors[0])
        self._chunks = SimpleQueue[bytes]()

        # Bytes so far that were put into `_chunks`, that the writer is done with, and
        # that were dropped because the backlog was full.
        # The counters need no lock, because each counter is changed by only one thread.
        self._queued = 0
        self._handled = 0
        self._overflowed = 0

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

        # An empty chunk ends the writer.
        self._chunks.put(b"")

    def _write_chunks(self) -> None:
        refused = 0
        announced = 0
        while chunk := self._chunks.get():
            refused += self._write(chunk)
            self._handled += len(chunk)

            # Announce the dropped output once the log has caught up.
            dropped = refused + self._overflowed - announced
            if dropped and self._chunks.empty():
                notice = b"\nsched: %d bytes did not fit into this log\n" % dropped
                unwritten = self._write(notice)
                if not unwritten:
                    announced += dropped

    def _write(self, data: bytes) -> int:
        """Writes to the log, and returns the number of bytes that it has refused."""
        with suppress(OSError):
            while data:
                try:
                    written = os.write(self._log, data)
                    data = data[written:]
                except BlockingIOError:
                    select.select([], [self._log], [])
        return len(data)


@contextmanager
def relayed_output() -> Iterator[None]:
    """Relays standard output and standard error.

    If both go to the same log, they share one pipe, so that their lines stay in order.
    """
    # Open /dev/null for each closed standard descriptor, so that no socket gets that
    # descriptor's number later.
    spare = os.open(os.devnull, os.O_RDWR)
    while spare <= 2:
        spare = os.open(os.devnull, os.O_RDWR)
    os.close(spare)

    relays = [Relay(1, 2)] if os.path.sameopenfile(1, 2) else [Relay(1), Relay(2)]
    try:
        yield
    finally:
        for relay in relays:
            relay.close()
