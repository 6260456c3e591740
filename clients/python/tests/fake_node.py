"""A node whose certificates and answers the tests decide. It records its requests."""

from __future__ import annotations

import json
import socket
import ssl
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, NamedTuple

from sched_client._internal.keys import fingerprint_of, pem_blocks

#: Each file has a node's private key, its certificate and those above it: `node.pem` of
#: the cluster key below, `successor.pem` of a key that has replaced it, and
#: `company.pem` of another cluster, whose authorities have expired.
KEYS = Path(__file__).resolve().parent / "keys"
#: A cluster key, with what must follow from it.
CLUSTER_KEY = Path(__file__).resolve().parents[3] / "trust/tests/trust/cluster.key"
CLUSTER = "wauxr24dnml3ahn3yh3gcymy7q"
ADMIN_TOKEN = f"sched_{CLUSTER}_0_tna2g7whcggpdvgdr7fac25prk23zz5ro7fglvxr5ncc4xpulywa"


def token(id: int, cluster: str = CLUSTER) -> str:
    return f"sched_{cluster}_{id}_{'a' * 52}"


class NodeKeys(NamedTuple):
    """The content of a file in `KEYS`."""

    private_key: bytes
    chain: bytes
    cluster: str
    """Fingerprint of the node's cluster."""


def read_keys(name: str) -> NodeKeys:
    content = (KEYS / name).read_bytes()
    start = content.index(b"-----BEGIN CERTIFICATE-----")
    chain = content[start:]

    _, cluster_certificate = pem_blocks(chain.decode())[1]
    return NodeKeys(content[:start], chain, fingerprint_of(cluster_certificate))


def problem(status: int, code: str) -> dict[str, Any]:
    return {"status": status, "code": code, "detail": f"it is {code}"}


class FakeNode:
    """Serves ``/trust``, and scripted answers to all other requests.

    These get the next of ``answers``, and then ``{"term": 7}``. ``None`` closes the
    connection.
    """

    def __init__(self, name: str = "node.pem", trust: str = "") -> None:
        self.cluster = read_keys(name).cluster
        # `/trust` has the certificates above the node's own.
        chain = read_keys(trust or name).chain
        self.trust = chain.partition(b"-----END CERTIFICATE-----\n")[2]

        self.answers: list[Any] = []
        self.leader = ""
        self.requests: list[Any] = []
        """Headers of all requests."""
        self.streams: list[socket.socket] = []

        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(KEYS / name)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> FakeNode:
        return self

    def __exit__(self, *_: object) -> None:
        # Wakes the thread that accepts.
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def received(self, header: str) -> list[str]:
        return [headers[header] for headers in self.requests if header in headers]

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(
                    target=self._serve, args=self._listener.accept(), daemon=True
                ).start()

    def _serve(self, client: socket.socket, address: Any) -> None:
        with (
            suppress(OSError),
            self._tls.wrap_socket(client, server_side=True) as stream,
        ):
            self.streams.append(stream)
            Handler(stream, address, self)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: FakeNode

    def do_GET(self) -> None:
        node = self.server
        node.requests.append(self.headers)
        self.rfile.read(int(self.headers.get("Content-Length", 0)))

        is_trust = self.path == "/trust"
        answer = node.answers.pop(0) if node.answers and not is_trust else {"term": 7}
        if answer is None:
            self.close_connection = True
            return

        body = node.trust if is_trust else json.dumps(answer).encode()
        head = (
            f"HTTP/1.1 {answer.get('status', 200)} \r\n"
            "Content-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\n"
            f"Sched-Leader: {node.leader}\r\n\r\n"
        )
        self.wfile.write(head.encode() + body)

    do_POST = do_GET
