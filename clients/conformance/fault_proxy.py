"""A proxy that reads the requests of a client, and drops, repeats or delays them."""

from __future__ import annotations

import http.client
import json
import os
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import Enum, auto
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from clusters import Cluster

#: Long enough for newer requests to overtake a delayed one, in seconds.
DELAY = 0.3


class Fault(Enum):
    DROP_REQUEST = auto()
    DROP_ANSWER = auto()
    #: The node gets the request twice, and the client the second answer.
    REPEAT = auto()
    DELAY_REQUEST = auto()
    DELAY_ANSWER = auto()
    #: The connection stays open, and nothing passes.
    SILENCE = auto()
    #: The proxy answers with the status 503.
    UNAVAILABLE = auto()
    #: The node gets the request without its token.
    FORGET_TOKEN = auto()


@dataclass
class Request:
    path: str
    headers: dict[str, str]
    body: Any

    @property
    def has_results(self) -> bool:
        return self.path.startswith("/v1/poll") and bool(self.body.get("ended"))


class FaultProxy(ThreadingHTTPServer):
    """Has a certificate from the cluster key, so clients take it for a node. An
    impostor signs its own.
    """

    request_queue_size = 128

    def __init__(
        self, cluster: Cluster, folder: Path, *, is_impostor: bool = False
    ) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.cluster = cluster
        self.address = f"127.0.0.1:{self.server_port}"
        self.requests: list[Request] = []
        self.choose_fault: Callable[[Request], Fault | None] = lambda _: None
        #: Sees the body of each answer, and may delay it.
        self.on_answer: Callable[[bytes], object] = lambda _: None
        self.closed = threading.Event()
        self._tls = _create_certificate(folder, is_impostor)
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()

    def finish_request(self, request: Any, client_address: Any) -> None:
        # Clients abandon requests, and nodes are killed.
        with (
            suppress(OSError, http.client.HTTPException),
            self._tls.wrap_socket(request, server_side=True) as connection,
        ):
            super().finish_request(connection, client_address)

    def server_close(self) -> None:
        self.closed.set()
        self.shutdown()
        super().server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FaultProxy

    def _relay(self) -> None:
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            raise ConnectionAbortedError

        request = Request(self.path, dict(self.headers), json.loads(body or "null"))
        self.server.requests.append(request)
        fault = None if self.path == "/trust" else self.server.choose_fault(request)

        if fault is Fault.SILENCE:
            self.server.closed.wait()
        if fault in (Fault.SILENCE, Fault.DROP_REQUEST):
            raise ConnectionAbortedError
        if fault is Fault.UNAVAILABLE:
            error = b'{"status": 503, "code": "no_quorum", "detail": "no quorum"}'
            self.wfile.write(
                b"HTTP/1.1 503 \r\nContent-Type: application/json\r\n"
                b"Content-Length: %d\r\n\r\n%b" % (len(error), error)
            )
            return

        if fault is Fault.FORGET_TOKEN:
            del self.headers["Authorization"]
        if fault is Fault.DELAY_REQUEST:
            time.sleep(DELAY)
        if fault is Fault.REPEAT:
            self._forward(body)
        answer, content = self._forward(body)

        if fault is Fault.DROP_ANSWER:
            raise ConnectionAbortedError
        if fault is Fault.DELAY_ANSWER:
            time.sleep(DELAY)

        self.server.on_answer(content)
        self.send_response_only(answer.status)
        for name, value in answer.getheaders():
            if name.lower() not in ("content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def _forward(self, body: bytes) -> tuple[http.client.HTTPResponse, bytes]:
        with closing(self.server.cluster.connect()) as connection:
            connection.request(
                self.command, self.path, body or None, dict(self.headers)
            )
            answer = connection.getresponse()
            return answer, answer.read()

    do_GET = do_POST = do_PUT = do_DELETE = _relay


def _create_certificate(folder: Path, is_impostor: bool) -> ssl.SSLContext:
    key = folder / "proxy.key"
    certificate = folder / "proxy.crt"
    cluster_key = Path(os.environ["XDG_STATE_HOME"], "sched/cluster.key")

    command = (
        "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 "
        "-subj /CN=sched.internal"
    )
    extensions = [
        "-addext",
        "subjectAltName=DNS:sched.internal",
        "-addext",
        "basicConstraints=CA:FALSE",
    ]
    issuer = [] if is_impostor else ["-CA", str(cluster_key)]
    subprocess.run(
        [*command.split(), *extensions, *issuer, "-keyout", key, "-out", certificate],
        check=True,
        capture_output=True,
    )

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    return tls
