"""Connections: whom the client trusts, and what it sends to whom."""

from __future__ import annotations

import logging
import socket
import ssl
import threading
from pathlib import Path

import grpc
import pytest
from conftest import eventually
from fake_node import CLUSTER, FakeNode, refusal, token

from sched_client import Client, Worker, errors
from sched_client._proto import scheduler_pb2 as pb
from sched_client._proto import worker_pb2
from sched_client.transport import ATTEMPT_TIMEOUT

STATUS = pb.StatusReply(term=7).SerializeToString()


@pytest.mark.parametrize("has_tls_1_3", [False, ssl.HAS_TLSv1_3])
def test_every_call_has_the_token(monkeypatch: pytest.MonkeyPatch, has_tls_1_3: bool) -> None:
    monkeypatch.setattr(ssl, "HAS_TLSv1_3", has_tls_1_3)
    # gRPC would obey it, even for 127.0.0.1.
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    with FakeNode() as node, Client(node.address, token=token(7)) as client:
        node.answers["Status"] = lambda *_: STATUS
        assert client.get_status().term == client.get_status().term == 7
        assert node.calls == 2 * [("Status", f"Bearer {token(7)}")]
        assert node.http.startswith(b"GET /trust HTTP/1.1\r\n") and node.http.count(b"GET") == 1
        assert b"sched_" not in node.http


def test_a_company_certifies_the_cluster() -> None:
    # The certificates of the company have expired, which does not matter.
    with FakeNode("company.pem") as node, Client(node.address, token=token(7, node.cluster)) as client:
        node.answers["Status"] = lambda *_: STATUS
        assert client.get_status().term == 7


def test_the_fingerprint_of_a_replaced_cluster_key_still_works() -> None:
    with FakeNode("successor.pem") as node:
        node.answers["Status"] = lambda *_: STATUS
        for fingerprint in (CLUSTER, node.cluster):
            with Client(node.address, token=token(7, fingerprint)) as client:
                assert client.get_status().term == 7


def test_another_cluster_gets_no_token() -> None:
    with FakeNode("company.pem") as node:
        for endpoints in (node.address, f"{node.address},{node.address}"):
            with Client(endpoints, token=token(7)) as client, pytest.raises(errors.Untrusted) as refused:
                client.get_status()
            text = str(refused.value)
            assert f"cluster {CLUSTER}" in text and f"fingerprint {node.cluster}" in text and "SCHED_TRUST" in text
        assert node.calls == [] and b"sched_" not in node.http


def test_an_impostor_with_the_public_certificate_gets_no_token() -> None:
    with FakeNode("company.pem", trust="node.pem") as node, Client(node.address, token=token(7), deadline=0.5) as client:
        with pytest.raises(errors.Unreachable) as nobody:
            client.get_status()
        assert not nobody.value.outcome_unknown and "CERTIFICATE_VERIFY_FAILED" in nobody.value.said[node.address]
        assert node.calls == [] and b"sched_" not in node.http


def test_other_nodes_are_called_if_one_is_a_stranger() -> None:
    with FakeNode("company.pem") as stranger, FakeNode() as node:
        node.answers["Status"] = lambda *_: STATUS
        with Client([stranger.address, node.address], token=token(7)) as client:
            assert client.get_status().term == 7


def test_a_server_that_is_no_node() -> None:
    def answer(text: bytes) -> str:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = f"127.0.0.1:{listener.getsockname()[1]}"
            with Client(address, token=token(7), deadline=0.3) as client:
                listener.settimeout(5)
                def serve() -> None:
                    with listener.accept()[0] as connection:
                        connection.recv(65536)
                        connection.sendall(text)

                threading.Thread(target=serve, daemon=True).start()
                with pytest.raises(errors.SchedError) as refused:
                    client.get_status()
                return str(refused.value)

    for text in (b"220 mail.example.org ESMTP\r\n", b"HTTP/1.1 404 Not Found\r\n\r\n"):
        assert "is no scheduler node" in answer(text)


def test_a_new_token_in_the_file_is_noticed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "token"
    file.write_text(token(1))
    monkeypatch.setenv("SCHED_TOKEN_FILE", str(file))
    revoked = refusal(pb.FAILURE_KIND_UNAUTHENTICATED, "token 1 was revoked")
    with FakeNode() as node, Client(node.address) as client:
        node.answers["Status"] = lambda *_: STATUS
        assert client.get_status().term == 7

        def answer(request: bytes, context: object) -> object:
            return revoked(request, context) if node.calls[-1][1] == f"Bearer {token(1)}" else STATUS  # type: ignore[arg-type]

        node.answers["Status"] = answer
        with pytest.raises(errors.Unauthenticated, match="revoked"):
            client.get_status()
        file.write_text(token(2))
        assert client.get_status().term == 7
        assert node.calls[-1] == ("Status", f"Bearer {token(2)}")


def test_refusals_have_their_own_exceptions() -> None:
    with FakeNode() as node, Client(node.address, token=token(7)) as client:
        for kind, expected in (
            (pb.FAILURE_KIND_UNAUTHENTICATED, errors.Unauthenticated),
            (pb.FAILURE_KIND_DENIED, errors.Denied),
        ):
            node.answers["Start"] = refusal(kind, "what is missing")
            with pytest.raises(expected, match="what is missing"):
                client.start()


def test_a_worker_sends_the_token(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv("SCHED_TOKEN", token(7))
    with FakeNode() as node:
        welcome = worker_pb2.ToWorker(welcome=worker_pb2.Welcome(term=3, lease_ms=10_000, heartbeat_ms=1000))
        node.answers["Connect"] = lambda *_: welcome.SerializeToString()
        caplog.set_level(logging.INFO, "sched_client")
        worker = Worker(node.address, name="py")
        worker.task("q")(lambda job: None)
        worker.start()
        eventually("it is welcome", lambda: "session open" in caplog.text)
        worker.stop()
        assert node.calls[0] == ("Connect", f"Bearer {token(7)}")



def test_no_attempt_starts_just_before_the_deadline() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, FakeNode() as node:
        node.answers["Status"] = lambda *_: STATUS
        endpoints = [f"127.0.0.1:{silent.getsockname()[1]}", node.address]
        with Client(endpoints, token=token(7), deadline=1.1 * ATTEMPT_TIMEOUT) as client, pytest.raises(errors.Unreachable) as error:
            client.get_status()
        assert node.address not in error.value.said


def test_a_leader_that_did_not_answer_is_not_dialled_again() -> None:
    # The system accepts its connections, and nobody reads them.
    with socket.create_server(("127.0.0.1", 0)) as silent, FakeNode() as node, Client(node.address, token=token(7)) as client:

        def status(_: bytes, context: grpc.ServicerContext) -> bytes:
            context.send_initial_metadata((("sched-leader", f"127.0.0.1:{silent.getsockname()[1]}"),))
            return STATUS

        node.answers["Status"] = status
        assert [client.get_status().term for _ in range(4)] == 4 * [7]
        silent.setblocking(False)
        silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()


def test_a_worker_that_cannot_reach_the_leader_asks_to_be_passed_on() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, FakeNode() as node:
        is_relayed = []

        def connect(_: bytes, context: grpc.ServicerContext) -> bytes:
            is_relayed.append("sched-relay" in dict(context.invocation_metadata()))
            leader = "" if is_relayed[-1] else f"127.0.0.1:{silent.getsockname()[1]}"
            return worker_pb2.ToWorker(redirect=worker_pb2.Redirect(leader=leader)).SerializeToString()

        node.answers["Connect"] = connect
        worker = Worker(node.address, token=token(7))
        worker.task("q")(lambda job: None)
        worker.start()
        try:
            eventually("four streams", lambda: len(is_relayed) >= 4)
        finally:
            worker.stop()
        assert is_relayed[:4] == [False, True, False, True]
        silent.setblocking(False)
        silent.accept()[0].close()
        with pytest.raises(BlockingIOError):
            silent.accept()
