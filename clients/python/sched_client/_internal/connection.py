"""Dials nodes with TLS.

Only a server that has proved to belong to the token's cluster ever receives the token.

Every node has the name ``sched.internal`` in its certificate, whatever its address is.
The client first fetches the cluster's certificate from the node, over an unverified
connection, and checks it against the fingerprint in the token. The client then opens a
second connection, with that certificate as the only root of trust.
"""

import http.client
import io
import re
import select
import socket
import ssl
import threading
from contextlib import suppress
from typing import Any, NamedTuple

from ..errors import Untrusted
from .keys import AccessToken, fingerprint_of, pem_blocks

CLUSTER_NAME = "sched.internal"
#: Maximum size of the certificates that a node sends.
_TRUST_BYTES_MAX = 256 * 1024
#: The errors that OpenSSL reports when the server does not speak TLS.
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
#: OpenSSL's `X509_V_FLAG_NO_CHECK_TIME`, for which `ssl` has no name.
_VERIFY_NO_CHECK_TIME = 0x200000
_TLS_RECORD_BYTES_MAX = 16 * 1024
#: The header that names the leader, as a node writes it.
_LEADER = re.compile(rb"\nsched-leader: ([!-~]+)")


class Response(NamedTuple):
    """A response, with the headers that the client needs."""

    status: int
    content: bytes
    is_json: bool
    leader: str
    will_close: bool


def _parse_usual_response(data: bytes) -> Response | None:
    """Parses a node's response of status 200, if ``data`` is all of it.

    The parser of ``http.client`` takes longer than all else that an enqueue does.
    """
    head, _, content = data.partition(b"\r\n\r\n")
    is_usual = (
        head.startswith(b"HTTP/1.1 200 ")
        and b"\ncontent-length: %d\r\n" % len(content) in data[: len(head) + 2]
        and b"\nconnection:" not in head
    )
    if not (is_usual and content):
        return None

    is_json = b"\ncontent-type: application/json" in head
    leader = _LEADER.search(head)
    return Response(200, content, is_json, leader[1].decode() if leader else "", False)


class _ResumedSocket(io.RawIOBase):
    """Gives ``http.client`` what was read from a socket, and then the rest."""

    def __init__(self, data: bytes, source: socket.socket) -> None:
        self._data = io.BytesIO(data)
        self._source = source

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._data.readinto(buffer) or self._source.recv_into(buffer)


def _read_response(data: bytes, source: socket.socket, method: str) -> Response:
    """Reads any response, whose beginning is ``data``."""
    resumed: Any = _ResumedSocket(data, source)
    with http.client.HTTPResponse(resumed, method=method) as response:
        response.begin()
        return Response(
            response.status,
            response.read(),
            is_json="json" in response.getheader("Content-Type", ""),
            leader=response.getheader("Sched-Leader", ""),
            will_close=response.will_close,
        )


class Connection:
    """A verified connection to a node, for one request at a time.

    Raises :class:`~sched_client.errors.Untrusted`, or ``OSError`` if the node does not
    respond.
    """

    _socket: ssl.SSLSocket

    def __init__(
        self, address: str, token: AccessToken, tls: ssl.SSLContext, timeout: float
    ) -> None:
        try:
            self._socket = _dial(address, tls, timeout)
        except ssl.SSLCertVerificationError as error:
            raise Untrusted(
                f"{address} does not belong to cluster {token.cluster}: "
                f"{error.verify_message}"
            ) from None

        # Windows has no `poll`. It only saves time.
        self._poller = select.poll() if hasattr(select, "poll") else None
        if self._poller:
            self._poller.register(self._socket, select.POLLIN)

        self.token = token
        self._headers = (
            f"Host: {CLUSTER_NAME}\r\n"
            f"Authorization: Bearer {token.text}\r\n"
            "Content-Type: application/json\r\n"
        )

    def exchange(
        self, method: str, path: str, body: bytes, key: str, timeout: float
    ) -> Response:
        """Sends a request, and returns the response.

        Unlike ``http.client``, it writes head and body in one packet.
        """
        head = f"{method} {path} HTTP/1.1\r\n{self._headers}"
        if key:
            head += f"Idempotency-Key: {key}\r\n"
        head += f"Content-Length: {len(body)}\r\n\r\n"

        self._socket.settimeout(timeout)
        self._socket.sendall(head.encode() + body)

        data = self._socket.recv(_TLS_RECORD_BYTES_MAX)
        return _parse_usual_response(data) or _read_response(data, self._socket, method)

    def is_closed(self) -> bool:
        """Whether the node has closed this idle connection."""
        if self._poller and not self._poller.poll(0):
            return False

        self._socket.settimeout(0)
        try:
            self._socket.recv(1)
        except OSError as error:
            return not isinstance(error, ssl.SSLWantReadError)
        return True

    def close(self) -> None:
        # Closing the socket sends no data, so a forked process can close its copy
        # without disturbing the parent's connection.
        if hasattr(self, "_socket"):
            self._socket.close()

    __del__ = close


def fetch_trust(address: str, cluster: str, timeout: float) -> ssl.SSLContext:
    """Returns a TLS context that accepts only the nodes of the given cluster.

    Raises the same errors as :class:`Connection`.
    """
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Accept a partial chain, so that the cluster's certificate is the root of trust
    # even if a company's certificate authority has signed it. Such a certificate
    # expires, but only the fingerprint decides. So ignore the clock, as the Rust client
    # does.
    tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _VERIFY_NO_CHECK_TIME

    tls.load_verify_locations(cadata=_cluster_certificate(address, cluster, timeout))
    tls.set_alpn_protocols(["http/1.1"])
    return tls


def _dial(address: str, tls: ssl.SSLContext, timeout: float) -> ssl.SSLSocket:
    host, _, port = address.rpartition(":")
    with socket.create_connection((host.strip("[]"), int(port)), timeout) as plain:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return tls.wrap_socket(plain, server_hostname=CLUSTER_NAME)


def _cluster_certificate(address: str, fingerprint: str, timeout: float) -> bytes:
    """Returns a node's cluster certificate with this fingerprint, in DER.

    A node sends several certificates after a key rotation.
    """
    certificates = _fetch_certificates(address, timeout)
    if not certificates:
        raise Untrusted(
            f"{address} answers, but is no scheduler node: "
            "GET /trust returns no certificate"
        )

    for certificate in certificates:
        if fingerprint_of(certificate) == fingerprint:
            return certificate

    raise Untrusted(
        f"{address} does not belong to cluster {fingerprint}: "
        f"its certificate has the fingerprint {fingerprint_of(certificates[0])}; "
        "check the address and the token, or if the cluster has a new key, "
        "ask its admin for the new fingerprint and set SCHED_TRUST"
    )


def _fetch_certificates(address: str, timeout: float) -> list[bytes]:
    """Returns the certificates in ``/trust``; none if the server speaks no HTTPS."""
    try:
        text = _get_trust(address, timeout).decode(errors="replace")
        return [content for tag, content in pem_blocks(text) if tag == "CERTIFICATE"]
    except OSError as error:
        # Catch `OSError` before `HTTPException`, because a closed connection raises an
        # error that has both types.
        if getattr(error, "reason", None) not in _NOT_TLS:
            raise
        return []
    except (http.client.HTTPException, ValueError):
        return []


def _get_trust(address: str, timeout: float) -> bytes:
    """Fetches ``/trust`` without verifying the server.

    This is safe, because a forged certificate would not match the fingerprint. The
    request uses TLS only so that proxies can route it by server name.
    """
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    tls.set_alpn_protocols(["http/1.1"])

    with (
        _dial(address, tls, timeout) as stream,
        http.client.HTTPResponse(stream) as response,
    ):
        # This check exists only to give a better error message. The server name in the
        # certificate is properly verified later, on the connection that sends the
        # token.
        certificate = stream.getpeercert(binary_form=True) or b""
        if CLUSTER_NAME.encode() not in certificate:
            raise Untrusted(
                f"{address} is not a node: its certificate is not for {CLUSTER_NAME}; "
                "check the address, or make the proxy pass TCP through instead of "
                "ending TLS"
            )

        # Limit the total time with a watchdog, because `timeout` applies only to each
        # read. Without the watchdog, a server could stall the client by sending one
        # byte at a time.
        watchdog = threading.Timer(2 * timeout, _interrupt, [stream])
        watchdog.start()
        try:
            request = f"GET /trust HTTP/1.1\r\nHost: {CLUSTER_NAME}\r\n\r\n"
            stream.sendall(request.encode())
            response.begin()
            return response.read(_TRUST_BYTES_MAX)
        finally:
            watchdog.cancel()
            watchdog.join()


def _interrupt(stream: ssl.SSLSocket) -> None:
    with suppress(OSError):
        stream.shutdown(socket.SHUT_RDWR)
