"""A node of which the tests decide everything: its certificates and its answers. It
records what it receives.
"""

from __future__ import annotations

import json
import socket
import ssl
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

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


def certificates(name: str) -> tuple[bytes, bytes, str]:
    """Returns a node's private key, its certificates, and the fingerprint of its
    cluster.
    """
    key, start, chain = (
        (KEYS / name).read_bytes().partition(b"-----BEGIN CERTIFICATE-----")
    )
    return (
        key,
        start + chain,
        fingerprint_of(pem_blocks((start + chain).decode())[1][1]),
    )


def problem(status: int, code: str) -> dict[str, Any]:
    return {"status": status, "code": code, "detail": f"it is {code}"}


class FakeNode:
    """Serves
    ``/trust``. Other requests get the next of ``answers``, and then ``{"term": 7}``. ``None``
    closes the connection.
    """

    def __init__(self, name: str = "node.pem", trust: str = "") -> None:
        self.cluster = certificates(name)[2]
        self.trust = certificates(trust or name)[1].partition(
            b"-----END CERTIFICATE-----\n"
        )[2]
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
        answer = (
            node.answers.pop(0)
            if node.answers and self.path != "/trust"
            else {"term": 7}
        )
        if answer is None:
            self.close_connection = True
            return
        body = node.trust if self.path == "/trust" else json.dumps(answer).encode()
        head = f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\nSched-Leader: {node.leader}"
        self.wfile.write(
            f"HTTP/1.1 {answer.get('status', 200)} \r\n{head}\r\n\r\n".encode() + body
        )

    do_POST = do_GET
