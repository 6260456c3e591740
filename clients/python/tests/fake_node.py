"""A node of which the tests decide everything: its certificates and its answers. It records what it receives."""

from __future__ import annotations

import socket
import ssl
import threading
from concurrent import futures
from pathlib import Path
from typing import Any, Callable, Dict, Iterator, List, Tuple

import grpc

from sched_client._proto import scheduler_pb2 as pb
from sched_client.keys import fingerprint_of, pem_blocks

#: Each file has a node's private key, its certificate and those above it: `node.pem` of the cluster key below, `successor.pem` of a key that
#: has replaced it, and `company.pem` of another cluster, whose authorities have expired.
KEYS = Path(__file__).resolve().parent / "keys"
#: A cluster key, with what must follow from it.
CLUSTER_KEY = Path(__file__).resolve().parents[3] / "trust/tests/trust/cluster.key"
CLUSTER = "wauxr24dnml3ahn3yh3gcymy7q"
ADMIN_TOKEN = f"sched_{CLUSTER}_0_tna2g7whcggpdvgdr7fac25prk23zz5ro7fglvxr5ncc4xpulywa"
TLS_HANDSHAKE = b"\x16"


def token(id: int, cluster: str = CLUSTER) -> str:
    return f"sched_{cluster}_{id}_{'a' * 52}"


def certificates(name: str) -> Tuple[bytes, bytes, str]:
    """Returns a node's private key, its certificates, and the fingerprint of its cluster."""
    key, start, chain = (KEYS / name).read_bytes().partition(b"-----BEGIN CERTIFICATE-----")
    return key, start + chain, fingerprint_of(pem_blocks((start + chain).decode())[1][1])


def refusal(kind: int, message: str) -> Callable[[bytes, grpc.ServicerContext], Any]:
    """Returns an answer that refuses a call, as a node does."""

    def answer(_: bytes, context: grpc.ServicerContext) -> None:
        failure = pb.Failure(kind=kind, message=message)  # type: ignore[arg-type]
        context.set_trailing_metadata((("sched-failure-bin", failure.SerializeToString()),))
        context.abort(grpc.StatusCode.UNAUTHENTICATED, message)

    return answer


class FakeNode(grpc.GenericRpcHandler):
    """Serves gRPC and ``/trust`` on one port."""

    def __init__(self, name: str = "node.pem", trust: str = "") -> None:
        key, chain, self.cluster = certificates(name)
        self._trust = certificates(trust or name)[1].partition(b"-----END CERTIFICATE-----\n")[2]
        self.answers: Dict[str, Callable[[bytes, grpc.ServicerContext], Any]] = {}
        self.calls: List[Tuple[str, str]] = []
        """Method and authorization of each call."""
        self.http = b""
        """Everything that arrived as HTTP/1.1."""
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(KEYS / name)
        self._server = grpc.server(futures.ThreadPoolExecutor(4))
        self._server.add_generic_rpc_handlers([self])
        self._behind = self._server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, chain)]))
        self._server.start()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self) -> FakeNode:
        return self

    def __exit__(self, *_: object) -> None:
        # Wakes the thread that accepts.
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self._server.stop(None).wait()

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler:
        method = details.method.rpartition("/")[2]
        self.calls.append((method, dict(details.invocation_metadata).get("authorization", "")))
        answer = self.answers[method]
        if method == "Connect":
            return grpc.stream_stream_rpc_method_handler(lambda messages, context: _stream(answer, messages, context))
        return grpc.unary_unary_rpc_method_handler(answer)

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            threading.Thread(target=self._serve, args=(client,), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client:
            hello = client.recv(65536, socket.MSG_PEEK)
            is_tls = hello.startswith(TLS_HANDSHAKE)
            if not is_tls or b"http/1.1" in hello:
                with self._tls.wrap_socket(client, server_side=True) if is_tls else client as stream:
                    self.http += stream.recv(65536)
                    stream.sendall(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + self._trust)
                return
            with socket.socket() as server:
                # Fails once the node is stopped.
                if server.connect_ex(("127.0.0.1", self._behind)) == 0:
                    threading.Thread(target=_copy, args=(server, client), daemon=True).start()
                    _copy(client, server)


def _stream(answer: Callable[..., Any], messages: Iterator[bytes], context: grpc.ServicerContext) -> Iterator[bytes]:
    yield answer(next(messages), context)


def _copy(source: socket.socket, target: socket.socket) -> None:
    try:
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_RDWR)
    except OSError:
        pass
