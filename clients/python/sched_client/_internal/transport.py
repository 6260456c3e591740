"""Sends requests to a cluster. It reuses connections, chooses a node, and retries a
request with the same idempotency key.

Two mechanisms keep an outage from spreading. Retries have a budget, so the load on the
cluster does not grow with the number of waiting callers. And a circuit breaker opens
when a request reaches its deadline. Later requests then fail immediately, while a
background thread probes the cluster.

The transport takes no locks, so threads, greenlets and forked processes can share it.
"""

import http.client
import json
import math
import os
import random
import ssl
import threading
import time
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from ..errors import (
    Denied,
    Invalid,
    NameTaken,
    NotFound,
    Overloaded,
    Refused,
    SchedError,
    Unauthenticated,
    Unreachable,
    Untrusted,
    WrongState,
)
from .connection import Connection, fetch_trust
from .credentials import Credentials

PORT_DEFAULT = 7400
ENDPOINT_DEFAULT = f"127.0.0.1:{PORT_DEFAULT}"
#: Timeout for a request to one node, in seconds, and the assumed upload speed. The
#: timeout is extended by the time needed to upload the request at that speed.
NODE_TIMEOUT, BYTES_PER_SECOND = 2.0, 50_000
#: Initial and maximum pause before a retry, after a request has failed on all nodes.
PAUSE_MIN, PAUSE_MAX = 0.05, 0.5
#: How long the client prefers other nodes over a node that did not respond. This
#: applies even if the other nodes name that node as their leader.
AVOID_SECONDS = 30.0
#: Maximum number of idle connections per node. This is enough for the threads of a web
#: server.
IDLE_MAX = 32
#: Lifetime of an idempotency key. It is long enough even if the client's clock is wrong
#: by some minutes.
KEY_LIFETIME_MS = 5 * 60 * 1000
#: Parameters of the token bucket that limits retries: its capacity, the tokens added
#: per second, and the tokens added per successful request. Each round of retries over
#: all nodes costs one token.
TOKENS_MAX, TOKENS_PER_SECOND, TOKENS_PER_ANSWER = 32.0, 4.0, 2.0
#: How long the circuit breaker blocks requests after a failed probe. Without this
#: limit, requests would stay blocked if the hosting platform froze the thread that
#: sends the probes.
BREAKER_SECONDS = 10.0
#: ``PROBE_PATH`` is requested to find out whether the cluster is available. The request
#: is cheap, and succeeds only if there is a quorum. ``PROBE_PAUSE_MAX`` is the longest
#: pause before each probe.
PROBE_PATH, PROBE_PAUSE_MAX = "/v1/tasks?limit=1", 1.0
#: The client stops probing the nodes once the application has made no request for this
#: long.
PROBING_SECONDS = 300.0

_CLASSES = {
    "not_found": NotFound,
    "name_taken": NameTaken,
    "wrong_state": WrongState,
    "invalid": Invalid,
    "unauthenticated": Unauthenticated,
    "denied": Denied,
    "overloaded": Overloaded,
}


class RetryBudget:
    """A token bucket without a lock. If two threads race for a token, the only harm is
    one extra request.
    """

    def __init__(self) -> None:
        self._tokens, self._refilled_at = TOKENS_MAX, time.monotonic()

    def record_answer(self) -> None:
        self._tokens += TOKENS_PER_ANSWER

    def try_withdraw(self) -> bool:
        before, self._refilled_at = self._refilled_at, time.monotonic()
        tokens = min(
            self._tokens + TOKENS_PER_SECOND * (self._refilled_at - before), TOKENS_MAX
        )
        self._tokens = tokens - (tokens >= 1)
        return tokens >= 1


class Transport:
    """Manages the connections to the given nodes. It prefers the leader, but never
    connects to an address that is not in the list.
    """

    def __init__(
        self, endpoints: str | Iterable[str] | None, token: str | None
    ) -> None:
        self.given_token = token
        """The token that the program has passed, if any."""
        self._credentials = Credentials(token)
        if endpoints is None:
            endpoints = (
                os.environ.get("SCHED_ENDPOINT")
                or self._credentials.endpoints
                or ENDPOINT_DEFAULT
            )
        self.endpoints = (
            endpoints if isinstance(endpoints, str) else ",".join(endpoints)
        )
        self.cluster = (
            "the cluster in SCHED_ENDPOINT"
            if self.endpoints == os.environ.get("SCHED_ENDPOINT")
            else "the cluster"
        )
        """What messages call the cluster."""
        self.addresses = list(dict.fromkeys(map(_authority, self.endpoints.split(","))))
        self.preferred = self.addresses[0]
        self._avoid_until: dict[str, float] = {}
        self._answered_at = dict.fromkeys(self.addresses, -math.inf)
        self._budget = RetryBudget()
        self._requested_at = self._broken_until = -math.inf
        self.drop_connections()

    def drop_connections(self) -> None:
        self._idle = {
            address: deque[Connection](maxlen=IDLE_MAX) for address in self.addresses
        }
        self._trust: dict[tuple[str, str], ssl.SSLContext] = {}
        self._process = os.getpid()

    def request(
        self, method: str, path: str, body: bytes, *, deadline: float, wait: float = 0
    ) -> Any:
        """Sends a request, and retries it on one node after another for up to
        ``deadline`` seconds.

        ``wait`` is how long a node may delay its response in a long poll.
        """
        self._requested_at = time.monotonic()
        if self._requested_at < self._broken_until and self._process == os.getpid():
            raise Unreachable(
                f"not sent: {self.cluster} at {self.endpoints} has not answered since an earlier request failed"
            )
        try:
            return self._repeat(method, path, body, deadline, wait)
        except Unreachable:
            if max(self._answered_at.values()) < time.monotonic() - deadline / 2:
                self._open_breaker()
            raise

    def _open_breaker(self) -> None:
        was_closed, self._broken_until = (
            self._broken_until <= time.monotonic(),
            time.monotonic() + BREAKER_SECONDS,
        )
        if was_closed:
            # Ignore the `RuntimeError` that starting a thread raises while the
            # interpreter is exiting.
            with suppress(RuntimeError):
                threading.Thread(
                    target=self._probe, name="sched-probe", daemon=True
                ).start()

    def _probe(self) -> None:
        """Probes one node after another while the circuit breaker is open. Any response
        other than a server error closes the breaker.
        """
        while time.monotonic() < min(
            self._broken_until, self._requested_at + PROBING_SECONDS
        ):
            self._broken_until = time.monotonic() + BREAKER_SECONDS
            time.sleep(PROBE_PAUSE_MAX * random.uniform(0.5, 1))
            with suppress(SchedError):
                self.send(self.preferred, "GET", PROBE_PATH, b"", 2 * NODE_TIMEOUT)
        self._broken_until = -math.inf

    def _repeat(
        self, method: str, path: str, body: bytes, deadline: float, wait: float
    ) -> Any:
        key = (
            ""
            if method == "GET"
            else f"once-{time.time_ns() // 1_000_000 + KEY_LIFETIME_MS}-{os.urandom(16).hex()}"
        )
        allowance = wait + len(body) / BYTES_PER_SECOND
        until = time.monotonic() + deadline + allowance
        failures: dict[str, SchedError] = {}
        is_unknown, pause, timeout = False, PAUSE_MIN, NODE_TIMEOUT + allowance
        while True:
            for address in dict.fromkeys([self.preferred, *self.addresses]):
                left = until - time.monotonic()
                # Give up if too little time is left. Another request would probably
                # time out, which would change the error from "not sent" to "outcome
                # unknown".
                if failures and left < min(NODE_TIMEOUT, deadline / 10):
                    raise _final_error(
                        self.cluster, failures, deadline, is_unknown and bool(key)
                    )
                try:
                    answer = self.send(
                        address, method, path, body, min(left, timeout), key
                    )
                    self._budget.record_answer()
                    return answer
                except Refused as error:
                    if not error.is_temporary:
                        raise
                    failures[address] = error
                    is_unknown |= error.code == "outcome_unknown"
                    if isinstance(error, Overloaded):
                        # A limit that lasts, such as a full quota, must not make each
                        # caller wait for its deadline.
                        if error.retry_after >= deadline / 2 and not is_unknown:
                            raise
                        pause = max(pause, error.retry_after)
                        break
                except (Unreachable, Untrusted) as error:
                    failures[address] = error
                    is_unknown |= (
                        isinstance(error, Unreachable) and error.outcome_unknown
                    )
                    # Allow more time after a timeout, because the cluster may just be
                    # slow, and each retry adds to its load.
                    if isinstance(error.__cause__, TimeoutError):
                        timeout += NODE_TIMEOUT
            if not is_unknown and all(
                isinstance(error, Untrusted) for error in failures.values()
            ):
                raise failures[address]
            while (left := until - time.monotonic()) > 0:
                time.sleep(min(pause * random.uniform(1, 1.5), left))
                pause = min(2 * pause, PAUSE_MAX)
                if self._budget.try_withdraw():
                    break

    def send(
        self,
        address: str,
        method: str,
        path: str,
        body: bytes,
        timeout: float,
        key: str = "",
    ) -> Any:
        """Sends a request to one node, without retries. Returns the parsed JSON of the
        response, or its text if it is not JSON.
        """
        connection, sent_at = None, time.monotonic()
        try:
            connection = self._take_connection(address, min(timeout, 2 * NODE_TIMEOUT))
            response, content = connection.exchange(method, path, body, key, timeout)
        except (OSError, http.client.HTTPException, Untrusted) as error:
            # Drop the node's idle connections only if the node has sent no response
            # since this request began. If the node has responded, only this one
            # connection is bad, and keeping the others saves expensive TLS handshakes.
            if self._answered_at[address] < sent_at:
                self._avoid_until[address] = time.monotonic() + AVOID_SECONDS
                self._idle[address].clear()
                self.prefer_next(address)
            if connection:
                connection.close()
            if isinstance(error, Untrusted):
                self._trust.clear()
                raise
            raise Unreachable(
                str(error), outcome_unknown=connection is not None
            ) from error
        if response.status == 401:
            self.drop_connections()
        elif not response.will_close:
            self._idle[address].append(connection)
        leader = response.getheader("Sched-Leader", "")
        if response.status >= 500:
            self.prefer_next(address)
        else:
            self._answered_at[address], self._broken_until = time.monotonic(), -math.inf
            self._avoid_until.pop(address, None)
            if (
                response.status < 300
                and leader in self.addresses
                and time.monotonic() >= self._avoid_until.get(leader, 0)
            ):
                self.preferred = leader
        try:
            return _decode_answer(response, content)
        except Unauthenticated:
            if self._credentials.token() == connection.token:
                raise
            raise Unreachable("the token's file has changed") from None

    def _take_connection(self, address: str, timeout: float) -> Connection:
        if self._process != os.getpid():
            # Reset the circuit breaker after a fork. Normally the probe thread resets
            # it, but that thread does not exist in the new process.
            self._broken_until = -math.inf
            self.drop_connections()
        while True:
            try:
                connection = self._idle[address].pop()
            except IndexError:
                break
            if not connection.is_closed():
                return connection
        token = self._credentials.token()
        if not (tls := self._trust.get((address, token.cluster))):
            tls = self._trust[address, token.cluster] = fetch_trust(
                address, token.cluster, timeout
            )
        return Connection(address, token, tls, timeout)

    def prefer_next(self, failed: str) -> None:
        if self.preferred == failed:
            self.preferred = self.addresses[
                (self.addresses.index(failed) + 1) % len(self.addresses)
            ]


def _decode_answer(response: http.client.HTTPResponse, content: bytes) -> Any:
    kind = response.getheader("Content-Type", "")
    answer = (
        json.loads(content)
        if "json" in kind and content
        else content.decode(errors="replace")
    )
    if response.status < 300:
        return answer
    if not (isinstance(answer, dict) and answer.keys() >= {"code", "detail"}):
        answer = {
            "code": "outcome_unknown" if response.status >= 500 else "",
            "detail": f"status {response.status}: {answer!s:.500}",
        }
    raise from_problem({**answer, "status": response.status})


def from_problem(problem: dict[str, Any]) -> Refused:
    """Returns the exception that matches a problem document, the JSON body of an error
    response.
    """
    return _CLASSES.get(problem["code"], Refused)(problem)


def _final_error(
    cluster: str, failures: dict[str, SchedError], deadline: float, is_unknown: bool
) -> SchedError:
    for error in failures.values():
        if isinstance(error, Overloaded) and not is_unknown:
            return error
    lines = [
        f"no answer from {cluster} within {deadline:g} s",
        *(f"  {address}: {error}" for address, error in failures.items()),
    ]
    if is_unknown:
        lines.append("the change may have been made; check before you repeat it")
    return Unreachable("\n".join(lines), is_unknown)


def _authority(endpoint: str) -> str:
    text = endpoint.strip()
    if text.startswith("http://"):
        raise ValueError(
            f"endpoint {endpoint!r}: nodes always use TLS; leave out `http://`"
        )
    text = text.removeprefix("https://").rstrip("/")
    # Split off the port. If `]` follows the last colon, that colon is part of an IPv6
    # address, and there is no port.
    host, colon, port = text.rpartition(":")
    if not colon or "]" in port:
        host, port = text, str(PORT_DEFAULT)
    if (
        not host
        or not port.isdecimal()
        or int(port) > 65535
        or any(c in host for c in "/ @")
    ):
        raise ValueError(
            f"endpoint {endpoint!r}: expected HOST:PORT, for example {ENDPOINT_DEFAULT}"
        )
    return f"{host}:{port}"
