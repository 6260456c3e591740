"""Dials nodes with TLS.

Only a server that has proved to belong to the token's cluster ever receives the token.

Every node has the name ``sched.internal`` in its certificate, whatever its address is.
The client first fetches the cluster's certificate from the node, over an unverified
connection, and checks it against the fingerprint in the token. The client then opens a
second connection, with that certificate as the only root of trust.
"""

import http.client
import socket
import ssl
import threading
from contextlib import suppress

from ..errors import Untrusted
from .keys import AccessToken, fingerprint_of, pem_blocks

CLUSTER_NAME = "sched.internal"
#: Maximum size of the certificates that a node sends.
_TRUST_BYTES_MAX = 256 * 1024
#: The errors that OpenSSL reports when the server does not speak TLS.
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
#: OpenSSL's `X509_V_FLAG_NO_CHECK_TIME`, for which `ssl` has no name.
_VERIFY_NO_CHECK_TIME = 0x200000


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

        self.token = token
        self._headers = (
            f"Host: {CLUSTER_NAME}\r\n"
            f"Authorization: Bearer {token.text}\r\n"
            "Content-Type: application/json\r\n"
        )

    def exchange(
        self, method: str, path: str, body: bytes, key: str, timeout: float
    ) -> tuple[http.client.HTTPResponse, bytes]:
        """Sends a request, and returns the response with its body.

        Unlike ``http.client``, it writes head and body in one packet.
        """
        head = f"{method} {path} HTTP/1.1\r\n{self._headers}"
        if key:
            head += f"Idempotency-Key: {key}\r\n"
        head += f"Content-Length: {len(body)}\r\n\r\n"

        self._socket.settimeout(timeout)
        self._socket.sendall(head.encode() + body)

        with http.client.HTTPResponse(self._socket, method=method) as response:
            response.begin()
            return response, response.read()

    def is_closed(self) -> bool:
        """Whether the node has closed this idle connection."""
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
