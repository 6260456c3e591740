"""A remote worker: takes the runs of queues from the cluster and executes them in threads of this process.

A run is executed at least once: an attempt whose worker died or was cut off is given to another worker, by default within 12 s. An attempt
is begun at most once by a worker, and its end is sent again until the cluster has recorded it. A worker that has lost contact begins
nothing after 4 s, asks its handlers to stop after 6 s, interrupts them after 8 s and has given everything up after 10 s. A process
that is started again is a new worker, which does not claim the runs of the old one.
"""

from __future__ import annotations

import logging
import secrets
import signal
import threading
from typing import Any, Callable, Dict, Iterable, Mapping, Optional, TypeVar, Union

from ._proto import worker_pb2 as pb
from .credentials import Credentials
from .documents import Duration, duration_ms
from .driver import Driver
from .errors import invalid
from .job import Cancelled, Job, Snooze
from .transport import addresses

__all__ = ["Cancelled", "Job", "Snooze", "Worker"]

log = logging.getLogger("sched_client.worker")
Handler = Callable[[Job], Any]
H = TypeVar("H", bound=Handler)

QUEUES_MAX = 32
SLOTS_MAX = 10_000
PREFETCH_MAX = 1_000
NAME_BYTES_MAX = 256


class Worker:
    """Serves queues, each with one of your functions.

    ::

        worker = Worker("node1:7400,node2:7400", slots=4)

        @worker.task("images")
        def resize(job):
            for percent in (25, 50, 75):
                job.progress(percent, "resizing")
                job.raise_if_cancelled()
            return {"pixels": job.data["width"] ** 2}

        worker.run()

    What a function returns is recorded with the run: bytes as they are, anything else as JSON, at most 16 KiB. An exception fails
    the attempt, with its text as the reason and its traceback as the end of the output; :class:`Snooze` snoozes the run without using up
    a try.

    The logger ``sched_client.worker`` gets the start and each session as INFO, a cluster that does not answer as WARNING, and a
    function's exception as ERROR. Python prints the last two if a program has not configured logging.

    ``endpoints`` and ``token`` as for :class:`~sched_client.Client`; a token of the role worker is enough. ``slots`` is the maximum number
    of concurrent runs; a thread serves one after the other. ``name`` must be unique in the cluster; without it, it is the first queue and a random number.
    ``labels`` are for tasks to select by. ``grace`` is the time between asking a function to stop and interrupting it. ``patience`` is the
    time for functions to finish by themselves when the worker leaves.

    ``prefetch`` is the number of runs that it takes beyond its slots. They wait in the worker, so that a slot does not wait for the cluster
    between two runs. Use it for short runs only: neither an idle worker nor a higher priority takes a waiting run's place.
    """

    def __init__(
        self,
        endpoints: Union[None, str, Iterable[str]] = None,
        *,
        token: Optional[str] = None,
        name: Optional[str] = None,
        slots: int = 1,
        prefetch: int = 0,
        labels: Optional[Mapping[str, str]] = None,
        grace: Duration = 5,
        patience: Duration = 20,
    ) -> None:
        if not 1 <= slots <= SLOTS_MAX:
            raise invalid("slots", f"{slots}; expected 1 to {SLOTS_MAX}")
        if not 0 <= prefetch <= PREFETCH_MAX:
            raise invalid("prefetch", f"{prefetch}; expected 0 to {PREFETCH_MAX}")
        self._credentials = Credentials(token)
        self._endpoints = addresses(endpoints, self._credentials.endpoints)
        self._name = name
        self._slots, self._prefetch = slots, prefetch
        self._labels = dict(labels or {})
        self._grace = duration_ms("grace", grace) / 1000
        self._patience = duration_ms("patience", patience) / 1000
        self._handlers: Dict[str, Handler] = {}
        self._driver: Optional[Driver] = None
        self._thread: Optional[threading.Thread] = None

    def task(self, queue: str) -> Callable[[H], H]:
        """Registers a function that executes the runs of a queue. The function itself is unchanged."""
        if not queue or len(queue.encode()) > NAME_BYTES_MAX:
            raise invalid("queue", f"has {len(queue.encode())} bytes, expected 1 to {NAME_BYTES_MAX}")
        if queue in self._handlers:
            raise invalid("queue", f"{queue!r} has a function already")
        if len(self._handlers) == QUEUES_MAX:
            raise invalid("queue", f"{QUEUES_MAX} are served already, which is the most")

        def register(handler: H) -> H:
            self._handlers[queue] = handler
            return handler

        return register

    def start(self) -> None:
        """Works in a thread of its own, until :meth:`stop`. Unreachable nodes are not an error: it keeps looking for the leader."""
        if self._thread is not None:
            raise RuntimeError("the worker was started already")
        if not self._handlers:
            raise invalid("queue", "there is none; name one with @worker.task(…)")
        name = self._name or f"{next(iter(self._handlers))[:48]}-{secrets.token_hex(8)}"
        hello = pb.Hello(
            worker=name,
            # Random: another process is another worker.
            journal_high=secrets.randbits(64),
            journal_low=secrets.randbits(64),
            slots=self._slots,
            prefetch=self._prefetch,
            labels=self._labels,
            queues=sorted(self._handlers),
        )
        queues, nodes = ", ".join(hello.queues), ", ".join(self._endpoints)
        log.info("worker %s starts: queues %s; slots %d; nodes %s", name, queues, self._slots, nodes)
        self._driver = Driver(hello, dict(self._handlers), self._endpoints, self._credentials, self._grace, self._patience)
        self._thread = threading.Thread(target=self._driver.run, name="sched-worker", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Leaves: accepts no new runs, gives current ones ``patience`` to finish, then asks them to stop. Results are recorded. Returns
        when the worker has left; some seconds after patience and grace it leaves in any case."""
        if self._driver is None or self._thread is None:
            return
        self._driver.leave()
        self._thread.join()

    def run(self) -> None:
        """Works until the process is asked to end (SIGTERM, SIGINT), then leaves as :meth:`stop` does.

        Outside the main thread no signal arrives, and it works until :meth:`stop`.
        """
        self.start()
        driver, thread = self._driver, self._thread
        assert driver is not None and thread is not None, "start has set both"
        if threading.current_thread() is not threading.main_thread():
            thread.join()
            return
        signals = (signal.SIGTERM, signal.SIGINT)
        before = {number: signal.signal(number, lambda *_: driver.leave()) for number in signals}
        try:
            # With a bound, so that a signal is seen on every system.
            while thread.is_alive():
                thread.join(0.5)
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)
