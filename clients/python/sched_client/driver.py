"""Connects the engine to the leader, the clock, and the threads in which functions run."""

from __future__ import annotations

import logging
import queue
import random
import socket
import threading
import time
from collections import deque
from datetime import datetime, timezone
from typing import Any, Callable, Deque, Dict, List, Mapping, Optional, Set, Tuple

import grpc
from google.protobuf.message import DecodeError

from ._proto import worker_pb2 as pb
from ._proto.task_pb2 import Action
from .attempt import Attempt, Threads
from .connection import Connection, connect
from .credentials import Credentials
from .engine import Engine
from .errors import SchedError
from .job import Job, Token
from .transport import LEARNED_MAX, SILENT_FOR

log = logging.getLogger("sched_client.worker")

MESSAGE_BYTES_MAX = 16 * 1024 * 1024
CHUNK_BYTES_MAX = 256 * 1024
#: Between ticks of the engine, and between reports of progress, in seconds.
TICK, PROGRESS_EVERY = 0.1, 0.2
#: Time without a session after which a warning is logged, in seconds.
WARN_AFTER = 2.0
#: Time for the leader to end the stream after a worker's last message, in seconds.
FAREWELL = 1.0
READS_MAX, READ_WAIT_MAX = 64, 30.0
OUTPUTS_KEPT_MAX = 64
#: Time for a node to send the cluster's certificate, in seconds.
CERTIFICATE_TIMEOUT = 2.0
#: The same for a leader that a node has named. It is short, because that node can pass the stream on.
HINT_TIMEOUT = 0.5
OPTIONS = [
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 4000),
    # Also how long the making of a connection may take.
    ("grpc.min_reconnect_backoff_ms", 3000),
    # Each connection is one of its own, dialled at once, not one that gRPC holds back after a failure.
    ("grpc.use_local_subchannel_pool", 1),
]


def boot_ms() -> int:
    """Returns the time since boot. It includes suspension where the system has such a clock, because a lease expires while a machine sleeps."""
    clock = getattr(time, "CLOCK_BOOTTIME", None)
    return int(1000 * (time.monotonic() if clock is None else time.clock_gettime(clock)))


def action_of(encoded: bytes) -> Action:
    """Returns an empty action for one with a part that only a newer release knows: without that part, it would do something else."""
    try:
        action = Action.FromString(encoded)
    except DecodeError:
        return Action()
    action.DiscardUnknownFields()  # type: ignore[attr-defined]
    return action if action.ByteSize() == len(encoded) else Action()


class Stream:
    """A connection to a node. A thread opens and reads it, and its messages become events.

    ``via`` is the node that named ``address`` as the leader. If that cannot be reached, ``via`` passes the stream on. ``silent`` has the
    leaders that did not answer, and until when they are left alone.
    """

    def __init__(
        self,
        address: str,
        via: Optional[str],
        silent: Dict[str, float],
        credentials: Credentials,
        events: "queue.SimpleQueue[Tuple[Any, str, Any]]",
    ) -> None:
        self.address, self._via, self._silent = address, via, silent
        self._credentials = credentials
        self._events = events
        # Few, so that further messages are gathered into larger ones.
        self._outgoing: queue.Queue = queue.Queue(maxsize=4)
        self._lock = threading.Lock()
        self._channel: Optional[grpc.Channel] = None
        self._is_closed = False
        # The connection is made with the first message. Contact counts from before it, which is safe.
        events.put((self, "connected", None))

    def open(self, hello: pb.Hello) -> None:
        self._outgoing.put(pb.FromWorker(hello=hello))
        threading.Thread(target=self._read, name="sched-worker-stream", daemon=True).start()

    def _connect(self) -> Tuple[Connection, Tuple[Tuple[str, str], ...]]:
        """Returns a connection, and the metadata for the stream."""
        if self._via is None or time.monotonic() >= self._silent.get(self.address, 0.0):
            try:
                connection = connect(self.address, self._credentials, OPTIONS, HINT_TIMEOUT if self._via else CERTIFICATE_TIMEOUT)
                return connection, connection.metadata
            except (OSError, SchedError) as error:
                if self._via is None:
                    raise
                self._events.put((self, "unreachable", (self.address, str(error))))
                if isinstance(error, socket.timeout):
                    if len(self._silent) >= LEARNED_MAX:
                        self._silent.clear()
                    self._silent[self.address] = time.monotonic() + SILENT_FOR
        self.address = self._via
        connection = connect(self.address, self._credentials, OPTIONS, CERTIFICATE_TIMEOUT)
        return connection, (*connection.metadata, ("sched-relay", "1"))

    def _read(self) -> None:
        reason = "the leader ended the stream"
        try:
            connection, metadata = self._connect()
            with self._lock:
                self._channel = connection.channel
                if self._is_closed:
                    # A closed channel raises ValueError below.
                    self._channel.close()
            open_stream = connection.channel.stream_stream(
                "/sched.worker.v1.WorkerGateway/Connect",
                request_serializer=pb.FromWorker.SerializeToString,
                response_deserializer=pb.ToWorker.FromString,
            )
            # Fails at once when the port is closed: the next node is asked.
            for message in open_stream(iter(self._outgoing.get, None), wait_for_ready=False, metadata=metadata):
                self._events.put((self, "message", message))
        except (OSError, SchedError) as error:
            reason = str(error)
        except grpc.RpcError as error:
            reason = str(error.details())
        except ValueError:
            reason = "closed"
        self._events.put((self, "disconnected", reason))

    def has_room(self) -> bool:
        return not self._outgoing.full()

    def send(self, message: Optional[pb.FromWorker]) -> None:
        """Sends a message, if it fits into the queue; ``None`` ends this side of the stream."""
        try:
            self._outgoing.put_nowait(message)
        except queue.Full:
            pass

    def close(self) -> None:
        # Ends the call, and with it the reading thread.
        with self._lock:
            self._is_closed = True
            if self._channel is not None:
                self._channel.close()
        self.send(None)


class Driver:
    """One thread that owns the engine. All others send it events."""

    def __init__(
        self,
        hello: pb.Hello,
        handlers: Mapping[str, Callable[[Job], Any]],
        nodes: List[str],
        credentials: Credentials,
        grace: float,
        patience: float,
    ) -> None:
        self._credentials = credentials
        self._name, self._handlers, self._nodes, self._grace, self._patience = hello.worker, handlers, nodes, grace, patience
        self._engine = Engine(hello, nodes, boot_ms(), random.uniform(0.5, 1.0))
        self._events: "queue.SimpleQueue[Tuple[Any, str, Any]]" = queue.SimpleQueue()
        self._stream: Optional[Stream] = None
        self._attempts: Dict[Token, Attempt] = {}
        self._threads = Threads()
        self._ended: Deque[Job] = deque(maxlen=OUTPUTS_KEPT_MAX)
        self._reads = threading.Semaphore(READS_MAX)
        self._output: Deque[pb.OutputChunk] = deque()
        self._progress: Set[Token] = set()
        self._progress_at = 0.0
        self._silent_since, self._has_warned = time.monotonic(), False
        #: Last error of each node since the last session.
        self._errors: Dict[str, str] = {}
        #: The leader that the last redirect named, with the address from which it came, until a stream to it cannot be opened.
        self._named_by: Dict[str, str] = {}
        self._silent: Dict[str, float] = {}

    def leave(self) -> None:
        """Asks the worker to leave. For other threads."""
        self._events.put((None, "leave", int(self._patience * 1000)))

    def run(self) -> None:
        """Works until the worker has left."""
        self._handle(None, "tick", None)
        while not self._engine.has_left():
            try:
                self._handle(*self._events.get(timeout=TICK))
            except queue.Empty:
                self._handle(None, "tick", None)
            # Events that have come meanwhile share a message.
            for _ in range(self._events.qsize()):
                self._handle(*self._events.get())
            self._send()
            self._warn()
        self._threads.close()
        self._say_farewell()

    def _handle(self, source: Any, event: str, value: Any) -> None:
        """Takes an event. ``source`` is its stream, or ``None`` for events that concern no stream."""
        if source is self._stream or source is None:
            if event == "progress":
                self._progress.add(value)
                event = "tick"
            elif event == "output":
                self._output.append(value)
                event = "tick"
            elif event == "ended":
                self._ended.append(self._attempts.pop(value[0]).job)
            elif event == "message":
                self._log(value)
                if value.HasField("redirect") and value.redirect.leader != source.address:
                    self._named_by = {value.redirect.leader: source.address}
            elif event == "unreachable":
                self._errors[value[0]] = value[1]
                event = "tick"
            elif event == "disconnected":
                if not self._engine.welcomed:
                    self._named_by = {}
                # Of gRPC's long text, the part that names the cause.
                self._errors[source.address] = value.rpartition("Failed to connect to remote host: ")[2]
            self._engine.handle(boot_ms(), event, value)
            if event == "message" and self._engine.welcomed:
                for request in value.output_requests:
                    self._read(request)
        self._carry_out()

    def _carry_out(self) -> None:
        orders, self._engine.orders = self._engine.orders, []
        for order, *arguments in orders:
            if order == "dial":
                self._stream = Stream(arguments[0], self._named_by.get(arguments[0]), self._silent, self._credentials, self._events)
            elif order == "hello" and self._stream is not None:
                self._stream.open(arguments[0])
            elif order == "hang up" and self._stream is not None:
                self._stream.close()
                self._stream = None
                self._output.clear()
            elif order == "start":
                self._start(*arguments)
            elif order == "stop" and arguments[0] in self._attempts:
                token, cause, is_kill = arguments
                self._attempts[token].stop(cause, is_kill)

    def _send(self) -> None:
        while self._stream is not None and self._engine.welcomed and self._stream.has_room():
            message = self._engine.next_message(boot_ms())
            if self._progress and self._progress_at <= time.monotonic():
                self._progress_at = time.monotonic() + PROGRESS_EVERY
                message.progress.extend(self._attempts[token].job._newest() for token in self._progress if token in self._attempts)
                self._progress.clear()
            while self._output and len(message.output) < 4:
                message.output.append(self._output.popleft())
            if not message.ByteSize():
                break
            self._stream.send(message)

    def _say_farewell(self) -> None:
        """Reports to the leader that the worker holds no attempts, and lets it end the stream: one that is dropped may lose its last
        message."""
        stream = self._stream
        if stream is None:
            return
        if self._engine.welcomed and not self._engine.held:
            stream.send(pb.FromWorker(goodbye=pb.Goodbye(empty=True)))
            stream.send(None)
            until = time.monotonic() + FAREWELL
            try:
                while self._events.get(timeout=max(0.0, until - time.monotonic()))[:2] != (stream, "disconnected"):
                    pass
            except queue.Empty:
                pass
        stream.close()

    # ---- attempts ----

    def _start(self, token: Token, run: pb.Run) -> None:
        decoded = action_of(run.action)
        action = decoded.worker
        what = action.queue or decoded.WhichOneof("kind") or "an action that only a newer release knows"
        job = Job(
            queue=action.queue,
            payload=action.payload,
            run=f"{run.attempt.run.task}:{run.attempt.run.number}",
            attempt=run.attempt_number,
            token=token,
            scheduled_at=datetime.fromtimestamp(run.scheduled_at_ms / 1000, timezone.utc),
            time_limit=run.time_limit_ms / 1000 if run.HasField("time_limit_ms") else None,
            progress_timeout=action.progress_timeout_ms / 1000 if action.HasField("progress_timeout_ms") else None,
            params={param.key: param.value for param in run.params},
            inputs=dict(run.inputs),
            follows=f"{run.follows.task}:{run.follows.number}" if run.HasField("follows") else None,
            namespace=run.namespace,
            task_name=run.task_name or None,
            traceparent=run.traceparent or None,
            heard=lambda: self._events.put((None, "progress", token)),
        )
        job._wire = run.attempt

        def unserved(_: Job) -> None:
            # It fails, visibly, instead of going from worker to worker.
            raise LookupError(f"this worker does not serve {what}")

        def ended(result: pb.Result) -> None:
            self._events.put((None, "ended", (token, result)))

        self._attempts[token] = Attempt(self._handlers.get(job.queue, unserved), job, self._grace, self._threads, ended)

    # ---- output ----

    def _read(self, request: pb.OutputRequest) -> None:
        """Answers a request for output, in a thread of its own: it may wait for more output."""
        chunk = pb.OutputChunk(request=request.request, attempt_number=request.attempt_number)
        run = f"{request.run.task}:{request.run.number}"
        running = (attempt.job for attempt in self._attempts.values())
        jobs = [job for job in [*running, *self._ended] if job.run == run]
        found = [job for job in jobs if request.attempt_number in (0, job.attempt)]
        if not found:
            chunk.status = pb.OUTPUT_STATUS_NOT_FOUND
        elif not self._reads.acquire(blocking=False):
            chunk.status = pb.OUTPUT_STATUS_BUSY
        else:
            job, stream = max(found, key=lambda job: job.attempt), self._stream
            threading.Thread(target=self._answer, args=(stream, request, chunk, job), name="sched-output", daemon=True).start()
            return
        self._output.append(chunk)

    def _answer(self, stream: Optional[Stream], request: pb.OutputRequest, chunk: pb.OutputChunk, job: Job) -> None:
        limit = min(request.limit or CHUNK_BYTES_MAX, CHUNK_BYTES_MAX)
        offset, data, following, end = job._read(request.offset, limit, min(request.wait_ms / 1000, READ_WAIT_MAX))
        chunk.status, chunk.attempt_number = pb.OUTPUT_STATUS_OK, job.attempt
        chunk.offset, chunk.data, chunk.next_offset, chunk.end = offset, data, following, end
        self._reads.release()
        self._events.put((stream, "output", chunk))

    # ---- logs ----

    def _log(self, message: pb.ToWorker) -> None:
        if message.HasField("refused"):
            log.warning("worker %s is refused: %s", self._name, message.refused.reason)
            self._has_warned = True
        if message.HasField("welcome") and self._stream is not None:
            # After a warning, the recovery is logged as a warning, too.
            level = logging.WARNING if self._has_warned else logging.INFO
            log.log(level, "worker %s: session open with %s, term %d", self._name, self._stream.address, message.welcome.term)
            self._has_warned, self._errors = False, {}
            # The next leader has not heard of any progress.
            self._progress.update(self._attempts)

    def _warn(self) -> None:
        """Logs once that no leader answers, until there is a session again."""
        if self._engine.welcomed:
            self._silent_since = time.monotonic()
        elif not self._has_warned and time.monotonic() >= self._silent_since + WARN_AFTER:
            self._has_warned = True
            errors = {**{address: "no answer yet" for address in self._nodes}, **self._errors}
            said = "; ".join(f"{address}: {error}" for address, error in errors.items())
            log.warning("worker %s: no leader has answered for %g s, still trying: %s", self._name, WARN_AFTER, said)
