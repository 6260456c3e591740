"""Sends requests to a cluster.

The transport reuses connections, chooses a node, and retries a request with the same
idempotency key.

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
from .connection import Connection, Response, fetch_trust
from .credentials import Credentials

PORT_DEFAULT = 7400
ENDPOINT_DEFAULT = f"127.0.0.1:{PORT_DEFAULT}"
#: Timeout for a request to one node, in seconds, and the assumed upload speed. The
#: timeout is extended by the time needed to upload the request at that speed.
NODE_TIMEOUT = 2.0
BYTES_PER_SECOND = 50_000
#: Initial and maximum pause before a retry, after a request has failed on all nodes.
PAUSE_MIN = 0.05
PAUSE_MAX = 0.5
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
TOKENS_MAX = 32.0
TOKENS_PER_SECOND = 4.0
TOKENS_PER_RESPONSE = 2.0
#: How long the circuit breaker blocks requests after a failed probe. Without this
#: limit, requests would stay blocked if the hosting platform froze the thread that
#: sends the probes.
BREAKER_SECONDS = 10.0
#: The value of `_breaker_open_until` while requests may pass.
BREAKER_CLOSED = -math.inf
#: The request that finds out whether the cluster is available. It is cheap, and
#: succeeds only if there is a quorum.
PROBE_PATH = "/v1/tasks?limit=1"
#: The longest pause before each probe.
PROBE_PAUSE_MAX = 1.0
#: The client stops probing the nodes once the application has made no request for this
#: long.
PROBING_SECONDS = 300.0

#: The exceptions for the codes of error responses.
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
    """A token bucket without a lock.

    If two threads race for a token, the only harm is one extra request.
    """

    def __init__(self) -> None:
        self._tokens = TOKENS_MAX
        self._refilled_at = time.monotonic()

    def record_response(self) -> None:
        """Adds the tokens for a successful request."""
        self._tokens += TOKENS_PER_RESPONSE

    def try_withdraw(self) -> bool:
        """Takes a token if there is one, and returns whether it did."""
        previous_refill = self._refilled_at
        self._refilled_at = time.monotonic()
        refill = TOKENS_PER_SECOND * (self._refilled_at - previous_refill)
        tokens = min(self._tokens + refill, TOKENS_MAX)

        has_token = tokens >= 1
        self._tokens = tokens - 1 if has_token else tokens
        return has_token


class Retries:
    """The state of one request across its tries on the nodes."""

    def __init__(self, deadline: float, allowance: float) -> None:
        """``allowance`` is the time that each try needs beyond an ordinary request."""
        self._deadline = deadline
        self._until = time.monotonic() + deadline + allowance
        self._pause = PAUSE_MIN

        self.timeout = NODE_TIMEOUT + allowance
        """The timeout of the next try."""
        self.failures: dict[str, SchedError] = {}
        """The newest error of each node."""
        self.is_outcome_unknown = False
        """Whether a failed try may have been executed."""

    def seconds_left(self) -> float:
        """Returns the time until the deadline."""
        return self._until - time.monotonic()

    def record_refusal(self, address: str, error: Refused) -> None:
        """Notes a temporary refusal."""
        self.failures[address] = error
        if error.code == "outcome_unknown":
            self.is_outcome_unknown = True
        if isinstance(error, Overloaded):
            self._pause = max(self._pause, error.retry_after)

    def record_failure(self, address: str, error: Unreachable | Untrusted) -> None:
        """Notes a try that got no response."""
        self.failures[address] = error
        if isinstance(error, Unreachable) and error.outcome_unknown:
            self.is_outcome_unknown = True

        # Allow more time after a timeout, because the cluster may just be slow, and
        # each retry adds to its load.
        if isinstance(error.__cause__, TimeoutError):
            self.timeout += NODE_TIMEOUT

    def is_hopeless(self, error: Refused) -> bool:
        """Whether a refusal must reach the caller at once."""
        # A limit that lasts, such as a full quota, must not make each caller wait for
        # its deadline.
        is_lasting_limit = (
            isinstance(error, Overloaded) and error.retry_after >= self._deadline / 2
        )
        return is_lasting_limit and not self.is_outcome_unknown

    def trusts_no_node(self) -> bool:
        """Whether all tries have failed because the node is not of the cluster."""
        errors = self.failures.values()
        are_untrusted = all(isinstance(error, Untrusted) for error in errors)
        return are_untrusted and not self.is_outcome_unknown

    def pause(self, budget: RetryBudget) -> None:
        """Sleeps until the budget allows another round, or the deadline has passed."""
        while True:
            seconds_left = self.seconds_left()
            if seconds_left <= 0:
                return

            time.sleep(min(self._pause * random.uniform(1, 1.5), seconds_left))
            self._pause = min(2 * self._pause, PAUSE_MAX)
            if budget.try_withdraw():
                return

    def final_error(self, cluster_phrase: str, is_change: bool) -> SchedError:
        """Returns the error for the caller, once the deadline is reached."""
        may_have_changed = is_change and self.is_outcome_unknown
        for error in self.failures.values():
            if isinstance(error, Overloaded) and not may_have_changed:
                return error

        lines = [f"no answer from {cluster_phrase} within {self._deadline:g} s"]
        lines += [f"  {address}: {error}" for address, error in self.failures.items()]
        if may_have_changed:
            lines.append("the change may have been made; check before you repeat it")
        return Unreachable("\n".join(lines), may_have_changed)


class Transport:
    """Manages the connections to the given nodes.

    It prefers the leader, but never connects to an address that is not in the list.
    """

    def __init__(
        self, endpoints: str | Iterable[str] | None, token: str | None
    ) -> None:
        self.given_token = token
        """The token that the program has passed, if any."""
        self._credentials = Credentials(token)

        from_environment = os.environ.get("SCHED_ENDPOINT")
        if endpoints is None:
            endpoints = (
                from_environment or self._credentials.endpoints or ENDPOINT_DEFAULT
            )
        if not isinstance(endpoints, str):
            endpoints = ",".join(endpoints)
        self.endpoints = endpoints

        self.cluster_phrase = "the cluster"
        """The words for the cluster in errors and logs, as in "no answer from …"."""
        if endpoints == from_environment:
            self.cluster_phrase = "the cluster in SCHED_ENDPOINT"

        addresses = [_authority(endpoint) for endpoint in endpoints.split(",")]
        self.addresses = list(dict.fromkeys(addresses))
        self.preferred = self.addresses[0]
        """The node that gets the next request first."""
        # A node that has failed to respond is not preferred as the leader for a while.
        # Requests still try it in their turn.
        self._node_avoided_until: dict[str, float] = {}
        self._responded_at = dict.fromkeys(self.addresses, -math.inf)

        self._budget = RetryBudget()
        self._requested_at = -math.inf
        # Until this time, `request` fails without trying any node.
        self._breaker_open_until = BREAKER_CLOSED

        self._idle = _empty_pools(self.addresses)
        # The TLS settings that verify a node, by its address and the token's cluster.
        self._trust: dict[tuple[str, str], ssl.SSLContext] = {}
        # The process that owns the connections. Another id reveals a fork.
        self._process = os.getpid()

    def drop_connections(self) -> None:
        """Forgets the idle connections, and the certificates of the cluster."""
        self._idle = _empty_pools(self.addresses)
        self._trust = {}
        self._process = os.getpid()

    def request(
        self, method: str, path: str, body: bytes, *, deadline: float, wait: float = 0
    ) -> Any:
        """Sends a request, and retries it on one node after another.

        It gives up after ``deadline`` seconds. ``wait`` is how long a node may delay
        its response in a long poll.
        """
        self._requested_at = time.monotonic()
        if (
            self._requested_at < self._breaker_open_until
            and self._process == os.getpid()
        ):
            raise Unreachable(
                f"not sent: {self.cluster_phrase} at {self.endpoints} has not "
                "answered since an earlier request failed"
            )

        try:
            return self._send_in_rounds(method, path, body, deadline, wait)
        except Unreachable:
            # If other requests have got responses lately, the cluster is not down.
            silence = time.monotonic() - max(self._responded_at.values())
            if silence > deadline / 2:
                self._open_breaker()
            raise

    def _open_breaker(self) -> None:
        was_closed = self._breaker_open_until <= time.monotonic()
        self._breaker_open_until = time.monotonic() + BREAKER_SECONDS
        if not was_closed:
            return

        # Ignore the `RuntimeError` that starting a thread raises while the interpreter
        # is exiting.
        with suppress(RuntimeError):
            prober = threading.Thread(
                target=self._probe, name="sched-probe", daemon=True
            )
            prober.start()

    def _probe(self) -> None:
        """Probes one node after another while the circuit breaker is open.

        Any response other than a server error closes the breaker.
        """
        while True:
            needed_until = self._requested_at + PROBING_SECONDS
            if time.monotonic() >= min(self._breaker_open_until, needed_until):
                break

            self._breaker_open_until = time.monotonic() + BREAKER_SECONDS
            time.sleep(PROBE_PAUSE_MAX * random.uniform(0.5, 1))
            with suppress(SchedError):
                self.send(self.preferred, "GET", PROBE_PATH, b"", 2 * NODE_TIMEOUT)

        self._breaker_open_until = BREAKER_CLOSED

    def _send_in_rounds(
        self, method: str, path: str, body: bytes, deadline: float, wait: float
    ) -> Any:
        """Sends a request to the nodes in rounds, until one of them responds."""
        is_change = method != "GET"
        key = _new_idempotency_key() if is_change else ""
        retries = Retries(deadline, allowance=wait + len(body) / BYTES_PER_SECOND)

        while True:
            for address in dict.fromkeys([self.preferred, *self.addresses]):
                # Give up if too little time is left. Another request would probably
                # time out, which would change the error from "not sent" to "outcome
                # unknown".
                seconds_left = retries.seconds_left()
                if retries.failures and seconds_left < min(NODE_TIMEOUT, deadline / 10):
                    raise retries.final_error(self.cluster_phrase, is_change)

                timeout = min(seconds_left, retries.timeout)
                try:
                    response = self.send(address, method, path, body, timeout, key)
                except Refused as error:
                    if not error.is_temporary:
                        raise
                    retries.record_refusal(address, error)
                    if retries.is_hopeless(error):
                        raise
                    # Skip the other nodes, and pause before adding to the load.
                    if isinstance(error, Overloaded):
                        break
                except (Unreachable, Untrusted) as error:
                    retries.record_failure(address, error)
                else:
                    self._budget.record_response()
                    return response

            if retries.trusts_no_node():
                raise retries.failures[address]
            retries.pause(self._budget)

    def send(
        self,
        address: str,
        method: str,
        path: str,
        body: bytes,
        timeout: float,
        key: str = "",
    ) -> Any:
        """Sends a request to one node, without retries.

        Returns the parsed JSON of the response, or its text if it is not JSON.
        """
        connection = None
        sent_at = time.monotonic()
        try:
            connection = self._take_connection(address, min(timeout, 2 * NODE_TIMEOUT))
            response = connection.exchange(method, path, body, key, timeout)
        except (OSError, http.client.HTTPException, Untrusted) as error:
            self._record_failure(address, sent_at)
            if connection:
                connection.close()

            if isinstance(error, Untrusted):
                self._trust.clear()
                raise
            may_have_sent = connection is not None
            raise Unreachable(str(error), outcome_unknown=may_have_sent) from error

        if response.status == 401:
            self.drop_connections()
        elif not response.will_close:
            self._idle[address].append(connection)
        self._record_response(address, response)

        try:
            return _decode_response(response)
        except Unauthenticated:
            # If the token has been replaced since this connection was opened, the new
            # one may work. `Unreachable` makes the caller try again.
            if self._credentials.token() == connection.token:
                raise
            raise Unreachable("the token's file has changed") from None

    def _record_failure(self, address: str, sent_at: float) -> None:
        """Avoids a node that has not responded."""
        # If the node has responded to another request meanwhile, only this connection
        # is bad, and keeping the others saves expensive TLS handshakes.
        if self._responded_at[address] >= sent_at:
            return

        self._node_avoided_until[address] = time.monotonic() + AVOID_SECONDS
        self._idle[address].clear()
        self.prefer_next(address)

    def _record_response(self, address: str, response: Response) -> None:
        """Updates the circuit breaker and the preferred node after a response."""
        if response.status >= 500:
            self.prefer_next(address)
            return

        self._responded_at[address] = time.monotonic()
        self._breaker_open_until = BREAKER_CLOSED
        self._node_avoided_until.pop(address, None)

        leader = response.leader
        if response.status < 300 and leader in self.addresses:
            is_avoided = time.monotonic() < self._node_avoided_until.get(leader, 0)
            if not is_avoided:
                self.preferred = leader

    def _take_connection(self, address: str, timeout: float) -> Connection:
        """Returns an idle connection to a node, or else a new one."""
        if self._process != os.getpid():
            # Reset the circuit breaker after a fork. Normally the probe thread resets
            # it, but that thread does not exist in the new process.
            self._breaker_open_until = BREAKER_CLOSED
            self.drop_connections()

        while True:
            try:
                connection = self._idle[address].pop()
            except IndexError:
                break
            if not connection.is_closed():
                return connection

        token = self._credentials.token()
        tls = self._trust.get((address, token.cluster))
        if not tls:
            tls = fetch_trust(address, token.cluster, timeout)
            self._trust[address, token.cluster] = tls
        return Connection(address, token, tls, timeout)

    def prefer_next(self, failed: str) -> None:
        """Moves on to the next node, if the failed one is still the preferred one."""
        if self.preferred == failed:
            next_index = (self.addresses.index(failed) + 1) % len(self.addresses)
            self.preferred = self.addresses[next_index]


def _empty_pools(addresses: Iterable[str]) -> dict[str, deque[Connection]]:
    """Returns an empty pool of idle connections for each node."""
    return {address: deque(maxlen=IDLE_MAX) for address in addresses}


def _new_idempotency_key() -> str:
    expires_at_ms = time.time_ns() // 1_000_000 + KEY_LIFETIME_MS
    return f"once-{expires_at_ms}-{os.urandom(16).hex()}"


def _decode_response(response: Response) -> Any:
    """Returns the JSON or text of a successful response, or raises ``Refused``."""
    if response.is_json and response.content:
        body = json.loads(response.content.decode())
    else:
        body = response.content.decode(errors="replace")

    if response.status < 300:
        return body

    is_http_error = isinstance(body, dict) and body.keys() >= {"code", "detail"}
    if not is_http_error:
        body = {
            "code": "outcome_unknown" if response.status >= 500 else "",
            "detail": f"status {response.status}: {body!s:.500}",
        }
    raise from_http_error({**body, "status": response.status})


def from_http_error(http_error: dict[str, Any]) -> Refused:
    """Returns the exception for the JSON of an error response."""
    return _CLASSES.get(http_error["code"], Refused)(http_error)


def _authority(endpoint: str) -> str:
    """Returns an endpoint as ``HOST:PORT``, or raises ``ValueError``."""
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
        host = text
        port = str(PORT_DEFAULT)

    is_host_valid = host and not any(character in host for character in "/ @")
    is_port_valid = port.isdecimal() and int(port) <= 65535
    if not (is_host_valid and is_port_valid):
        raise ValueError(
            f"endpoint {endpoint!r}: expected HOST:PORT, for example {ENDPOINT_DEFAULT}"
        )
    return f"{host}:{port}"
