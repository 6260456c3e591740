"""Dials nodes with TLS. Only a server that has proved to belong to the token's cluster ever receives the token.

Every node has the name ``sched.internal`` in its certificate, whatever its address is. The cluster's own certificate comes from the node,
over a connection that is not verified, and is recognized by the fingerprint in the token. gRPC then accepts only nodes that this certificate vouches for.
"""

from __future__ import annotations

import http.client
import re
import socket
import ssl
import threading
from typing import Any, List, Tuple

import grpc

from .credentials import Credentials
from .errors import Untrusted
from .keys import AccessToken, fingerprint_of, pem_blocks

CLUSTER_NAME = "sched.internal"
#: Maximum size of the certificates that a node sends.
_TRUST_BYTES_MAX = 256 * 1024
#: OpenSSL's words for an answer in another protocol.
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
_OPTIONS = [
    # Also the name that the server's certificate must have.
    ("grpc.default_authority", CLUSTER_NAME),
    # gRPC would otherwise use a proxy even for 127.0.0.1.
    ("grpc.enable_http_proxy", 0),
]
_UTC_TIME, _GENERALIZED_TIME = rb"\x17\x0d\d{12}Z", rb"\x18\x0f\d{14}Z"
_VALIDITY = re.compile(rb"(?<=\x30[\x1e\x20\x22])(%b|%b)(%b|%b)" % (2 * (_UTC_TIME, _GENERALIZED_TIME)))


class Connection:
    """A channel to a node, and the token for its calls."""

    def __init__(self, channel: grpc.Channel, token: AccessToken) -> None:
        self.channel = channel
        self.token = token
        self.metadata = (("authorization", f"Bearer {token.text}"),)


def connect(address: str, credentials: Credentials, options: List[Tuple[str, Any]], timeout: float) -> Connection:
    """Returns a connection, which gRPC opens with the first call.

    Raises :class:`~sched_client.errors.CredentialsError`, :class:`~sched_client.errors.Untrusted`, or ``OSError`` if the node does not answer.
    """
    token = credentials.token()
    certificate = _cluster_certificate(address, token.cluster, timeout)
    # Encoded anew from the bytes whose hash was compared: gRPC reads all of a text, this module only a part.
    trusted = ssl.DER_cert_to_PEM_cert(_undated(certificate)).encode()
    tls = grpc.ssl_channel_credentials(root_certificates=trusted)
    return Connection(grpc.secure_channel(address, tls, options=[*options, *_OPTIONS]), token)


def _cluster_certificate(address: str, fingerprint: str, timeout: float) -> bytes:
    """Returns the certificate with this fingerprint, in DER. After a change of the cluster key a node sends several."""
    try:
        text = _get_trust(address, timeout).decode(errors="replace")
        certificates = [content for tag, content in pem_blocks(text) if tag == "CERTIFICATE"]
    except OSError as error:
        # Before the next clause, because a closed connection is both.
        if getattr(error, "reason", None) not in _NOT_TLS:
            raise
        certificates = []
    except (http.client.HTTPException, ValueError):
        certificates = []
    if not certificates:
        raise Untrusted(f"{address} answers, but is no scheduler node: GET /trust returns no certificate")
    for certificate in certificates:
        if fingerprint_of(certificate) == fingerprint:
            return certificate
    raise Untrusted(
        f"{address} does not belong to cluster {fingerprint}: its certificate has the fingerprint {fingerprint_of(certificates[0])}; check "
        "the address and the token, or if the cluster has a new key, ask its admin for the new fingerprint and set SCHED_TRUST"
    )


def _get_trust(address: str, timeout: float) -> bytes:
    """Reads ``/trust``. The answer is public, and a forged one is noticed. TLS only tells a proxy that routes by name where to go."""
    connection = http.client.HTTPConnection(address, timeout=timeout)
    try:
        connection.connect()
        # The Python of macOS has no TLS 1.3, which nodes require.
        if ssl.HAS_TLSv1_3:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
            tls.set_alpn_protocols(["http/1.1"])
            connection.sock = tls.wrap_socket(connection.sock, server_hostname=CLUSTER_NAME)
            # Only for the advice: gRPC verifies the name.
            if CLUSTER_NAME.encode() not in (connection.sock.getpeercert(binary_form=True) or b""):
                raise Untrusted(
                    f"{address} is not a node: its certificate is not for {CLUSTER_NAME}; check the address, or make the proxy pass TCP "
                    "through instead of ending TLS"
                )
        # `timeout` limits each read, so a server could send one byte after the other without end.
        watchdog = threading.Timer(2 * timeout, connection.sock.shutdown, [socket.SHUT_RDWR])
        watchdog.start()
        try:
            connection.request("GET", "/trust", headers={"Host": CLUSTER_NAME})
            return connection.getresponse().read(_TRUST_BYTES_MAX)
        finally:
            watchdog.cancel()
    finally:
        connection.close()


def _undated(certificate: bytes) -> bytes:
    """Returns the certificate with the widest dates that fit into its bytes: until 2049, or until 9999.

    The fingerprint alone decides whether a certificate is trusted, and one from a company's authority expires. gRPC would then refuse it.
    It does not check the signature of the certificate that it is given to trust.
    """

    def widest(found: "re.Match[bytes]") -> bytes:
        start, end = found.groups()
        start = start[:2] + (b"700101000000Z" if len(start) == 15 else b"19700101000000Z")
        end = end[:2] + (b"491231235959Z" if len(end) == 15 else b"99991231235959Z")
        return start + end

    return _VALIDITY.sub(widest, certificate, count=1)
