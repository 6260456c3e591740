"""Finds the leader and makes calls: each attempt with the same request, so that a call is carried out at most once."""

from __future__ import annotations

import os
import random
import socket
import threading
import time
from collections import deque
from typing import Any, Callable, Dict, Iterable, Iterator, List, Optional, Sequence, Tuple, Union

import grpc
from google.protobuf.message import DecodeError, Message

from ._proto import access_pb2
from ._proto import scheduler_pb2 as pb
from .connection import Connection, connect
from .credentials import Credentials
from .errors import SchedError, Unreachable, Untrusted, refusal

ENDPOINT_DEFAULT = "127.0.0.1:7400"
ENDPOINT_VARIABLE = "SCHED_ENDPOINT"
PORT_DEFAULT = 7400
#: Largest message that either side takes.
MESSAGE_BYTES_MAX = 4 * 1024 * 1024
#: Tasks and bytes in one call of many.
BATCH_TASKS, BATCH_BYTES = 500, MESSAGE_BYTES_MAX // 4
#: A single attempt; longer calls go to the next node.
ATTEMPT_TIMEOUT = 1.5
BACKOFF = (0.05, 0.5)
#: Addresses of leaders that are remembered beside those that were given.
LEARNED_MAX = 16
#: Time for which such an address is not dialled again after it did not answer, in seconds. Every answer names it again.
SILENT_FOR = 300.0
OPTIONS = [
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.keepalive_time_ms", 5000),
    ("grpc.keepalive_timeout_ms", 5000),
    # A node that comes back is dialled soon, not after gRPC's own minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
]
#: The same call may succeed at another node or a little later.
_AGAIN = {
    pb.FAILURE_KIND_NOT_LEADER,
    pb.FAILURE_KIND_OUTCOME_UNKNOWN,
    pb.FAILURE_KIND_NO_QUORUM,
    pb.FAILURE_KIND_WORKER_UNREACHABLE,
    pb.FAILURE_KIND_STOPPING,
    pb.FAILURE_KIND_OVERLOADED,
}
#: Path of each call, and the class of its reply.
_METHODS = {
    method.name: (f"/{service.full_name}/{method.name}", getattr(module, method.output_type.name))
    for module, service in (
        (pb, pb.DESCRIPTOR.services_by_name["Scheduler"]),
        (access_pb2, access_pb2.DESCRIPTOR.services_by_name["Access"]),
    )
    for method in service.methods
}


def addresses(endpoints: Union[None, str, Iterable[str]], known: Sequence[str] = ()) -> List[str]:
    """Returns ``host:port`` of each endpoint; without any, of those that ``SCHED_ENDPOINT`` names, then ``known`` ones, then the default."""
    if endpoints is None:
        endpoints = os.environ.get(ENDPOINT_VARIABLE) or known or ENDPOINT_DEFAULT
    if isinstance(endpoints, str):
        endpoints = endpoints.split(",")
    found = [_authority(endpoint) for endpoint in endpoints]
    if not found:
        raise ValueError(f"no endpoint is given; expected at least one, for example {ENDPOINT_DEFAULT}")
    return found


def _authority(endpoint: str) -> str:
    text = endpoint.strip()
    if text.startswith("http://"):
        raise ValueError(f"endpoint {endpoint!r}: nodes always use TLS; leave out `http://`")
    text = text[len("https://") :] if text.startswith("https://") else text
    text = text.rstrip("/")
    # An IPv6 address keeps its colons inside brackets.
    host, colon, port = text.rpartition(":")
    if not colon or "]" in port:
        host, port = text, str(PORT_DEFAULT)
    if not host or not port.isdigit() or any(c in host for c in "/ @"):
        raise ValueError(f"endpoint {endpoint!r}: expected HOST:PORT, for example {ENDPOINT_DEFAULT}")
    return f"{host}:{port}"


def metadata_value(metadata: Optional[Sequence[Tuple[str, Any]]], key: str) -> Any:
    """Returns the value of a key in a call's metadata."""
    return next((value for name, value in metadata or () if name == key), None)


def failure_of(error: grpc.RpcError) -> Optional[pb.Failure]:
    """Returns the failure that an error carries; ``None`` when no node of the scheduler made it."""
    details = metadata_value(error.trailing_metadata(), "sched-failure-bin")
    if not details:
        return None
    try:
        failure = pb.Failure.FromString(details)
    except DecodeError:
        return None
    return failure if failure.kind != pb.FAILURE_KIND_UNSPECIFIED else None


class Transport:
    """Connections to the nodes, and which of them leads. May be used by several threads."""

    def __init__(self, endpoints: Union[None, str, Iterable[str]], deadline: float, credentials: Credentials) -> None:
        self.deadline = deadline
        self.credentials = credentials
        self._given = addresses(endpoints, credentials.endpoints)
        self._lock = threading.Lock()
        self._leader: Optional[str] = None
        self._learned: List[str] = []
        self._silent: Dict[str, float] = {}
        self._first = 0
        self._connections: Dict[str, Connection] = {}

    def close(self) -> None:
        """Ends all connections."""
        with self._lock:
            connections, self._connections = self._connections, {}
        for connection in connections.values():
            connection.channel.close()

    def call(self, method: str, request: Message, *, changes: bool, poll: float = 0.0) -> Any:
        """Makes a call until it is answered or its time is up. ``poll`` is how long a node is asked to wait before it answers."""
        began = time.monotonic()
        until = began + self.deadline
        # An attempt that the deadline cuts short gets no answer, and would turn "not sent" into "outcome unknown".
        attempt_min = min(ATTEMPT_TIMEOUT, self.deadline / 10)
        said: Dict[str, str] = {}
        maybe_done = False
        patience: Optional[pb.Failure] = None
        attempt = 0
        while True:
            pause = 0.0
            asked: List[str] = []
            strangers: List[Untrusted] = []
            queue = self._in_order()
            while queue:
                address = queue.pop(0)
                if address in asked:
                    continue
                asked.append(address)
                now = time.monotonic()
                if now + attempt_min >= until:
                    break
                limit = min(until - now, ATTEMPT_TIMEOUT)
                try:
                    connection = self._connection(address, limit)
                except (OSError, Untrusted) as error:
                    said[address] = str(error)
                    strangers += [error] if isinstance(error, Untrusted) else []
                    self._failed(address, error)
                    continue
                try:
                    reply, call = _method(connection, method).with_call(request, timeout=limit + poll, metadata=connection.metadata)
                except grpc.RpcError as error:
                    failure = failure_of(error)
                    if failure is None:
                        said[address] = f"{error.code().name.lower()}: {error.details()}"
                        if error.code() == grpc.StatusCode.UNAVAILABLE:
                            # Another server may have the address now: a new connection will show that.
                            self._forget(address, connection)
                        else:
                            maybe_done = True
                        self._failed(address)
                        until += min(time.monotonic() - now, poll)
                        continue
                    leader = metadata_value(error.initial_metadata(), "sched-leader") or failure.leader
                    self._learn(leader)
                    if not self._is_worth_another_try(failure, address, connection):
                        raise refusal(failure) from None
                    said[address] = failure.message
                    maybe_done = maybe_done or failure.kind == pb.FAILURE_KIND_OUTCOME_UNKNOWN
                    patience = failure
                    pause = max(pause, failure.retry_after_ms / 1000)
                    if leader and leader not in asked and not self._is_silent(leader):
                        queue.insert(0, leader)
                    continue
                self._answered(address)
                self._learn(metadata_value(call.initial_metadata(), "sched-leader"))
                return reply
            if strangers and len(strangers) == len(asked):
                raise strangers[0]
            pause = max(pause, min(BACKOFF[0] * 2**attempt, BACKOFF[1]) * random.uniform(0.5, 1.0))
            attempt += 1
            if time.monotonic() + pause + attempt_min >= until:
                patient = (pb.FAILURE_KIND_OVERLOADED, pb.FAILURE_KIND_WORKER_UNREACHABLE)
                if patience is not None and patience.kind in patient and not (changes and maybe_done):
                    raise refusal(patience)
                raise Unreachable(time.monotonic() - began, said, changes and maybe_done)
            time.sleep(pause)

    def submit_many(self, requests: Sequence[pb.SubmitRequest]) -> List[pb.SubmitResult]:
        """Submits tasks in batches. Those that are refused for a temporary reason are sent again, until the deadline passes without a
        batch that is settled."""
        results: Dict[int, pb.SubmitResult] = {}
        left = deque(range(len(requests)))
        until = time.monotonic() + self.deadline
        while left:
            batch, size = [], 0
            while left and len(batch) < BATCH_TASKS and size < BATCH_BYTES:
                batch.append(left.popleft())
                size += requests[batch[-1]].ByteSize()
            reply = self.call("SubmitMany", pb.SubmitManyRequest(items=[requests[n] for n in batch]), changes=True)
            again = [n for n, result in zip(batch, reply.results) if result.refused.kind in _AGAIN]
            for n, result in zip(batch, reply.results):
                # A later refusal does not show that an earlier try had no effect.
                if not (n in again and n in results and results[n].refused.kind == pb.FAILURE_KIND_OUTCOME_UNKNOWN):
                    results[n] = result
            if not again:
                until = time.monotonic() + self.deadline
            elif time.monotonic() < until:
                left.extendleft(reversed(again))
                time.sleep(BACKOFF[1] * random.uniform(0.5, 1.0))
        return [results[n] for n in range(len(requests))]

    def stream(self, method: str, request: Message, timeout: Optional[float]) -> Iterator[Any]:
        """Reads a stream from the first node that begins one."""
        until = time.monotonic() + self.deadline
        said: Dict[str, str] = {}
        while True:
            for address in self._in_order():
                begun = False
                try:
                    connection = self._connection(address, ATTEMPT_TIMEOUT)
                except (OSError, Untrusted) as error:
                    said[address] = str(error)
                    self._failed(address, error)
                    continue
                try:
                    for message in _method(connection, method)(request, timeout=timeout, metadata=connection.metadata):
                        begun = True
                        yield message
                    return
                except grpc.RpcError as error:
                    failure = failure_of(error)
                    if failure is not None and not self._is_worth_another_try(failure, address, connection):
                        raise refusal(failure) from None
                    if begun:
                        raise SchedError(f"the output broke off: {error.details()}") from error
                    said[address] = failure.message if failure is not None else str(error.details())
                    self._forget(address, connection)
                    self._failed(address)
            if time.monotonic() >= until:
                raise Unreachable(self.deadline, said, False)
            time.sleep(BACKOFF[1])

    def _connection(self, address: str, timeout: float) -> Connection:
        with self._lock:
            connection = self._connections.get(address)
        if connection is None:
            # Without the lock: other nodes can be called meanwhile.
            connection = connect(address, self.credentials, OPTIONS, timeout)
            with self._lock:
                connection = self._connections.setdefault(address, connection)
        return connection

    def _forget(self, address: str, connection: Connection) -> None:
        """Makes the next call connect again, with the token of that time. Calls in progress keep the old connection alive."""
        with self._lock:
            if self._connections.get(address) is connection:
                del self._connections[address]

    def _is_worth_another_try(self, failure: pb.Failure, address: str, connection: Connection) -> bool:
        if failure.kind == pb.FAILURE_KIND_UNAUTHENTICATED:
            self._forget(address, connection)
            # A mounted secret has changed since the connection was made.
            return self.credentials.token() != connection.token
        return failure.kind in _AGAIN

    def _in_order(self) -> List[str]:
        """The leader as far as it is known, then the one that answered last, then the rest."""
        with self._lock:
            rotated = self._given[self._first :] + self._given[: self._first]
            leader = [self._leader] if self._leader else []
            return [address for address in dict.fromkeys(leader + rotated + self._learned) if not self._is_silent(address)]

    def _is_silent(self, address: str) -> bool:
        return time.monotonic() < self._silent.get(address, 0.0)

    def _learn(self, leader: Optional[str]) -> None:
        if not leader:
            return
        with self._lock:
            self._leader = leader
            if leader not in self._given and leader not in self._learned:
                self._learned = [leader, *self._learned][:LEARNED_MAX]

    def _answered(self, address: str) -> None:
        with self._lock:
            if address in self._given:
                self._first = self._given.index(address)

    def _failed(self, address: str, error: Optional[Exception] = None) -> None:
        with self._lock:
            # An address that fails at once costs nothing, and may be that of a node that restarts.
            if isinstance(error, socket.timeout) and address in self._learned:
                self._silent = {known: until for known, until in self._silent.items() if known in self._learned}
                self._silent[address] = time.monotonic() + SILENT_FOR
            if self._leader == address:
                self._leader = None
            if address in self._given and len(self._given) > 1:
                self._first = (self._given.index(address) + 1) % len(self._given)


def _method(connection: Connection, method: str) -> Callable[..., Any]:
    path, reply = _METHODS[method]
    make = connection.channel.unary_stream if method == "Logs" else connection.channel.unary_unary
    return make(  # type: ignore[no-any-return]
        path, request_serializer=lambda message: message.SerializeToString(), response_deserializer=reply.FromString
    )
