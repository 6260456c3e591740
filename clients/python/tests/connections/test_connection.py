"""Connections: whom the client trusts, what it sends to whom, and what it repeats."""

import pickle
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from fake_node import CLUSTER, FakeNode, problem, token

from sched_client import App, Client, errors
from sched_client._internal.transport import NODE_TIMEOUT


def test_calls_have_the_token_and_share_a_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    with FakeNode() as node, Client(node.address, token=token(7)) as client:
        assert client.get_status().term == client.get_status().term == 7
        assert [headers["Authorization"] for headers in node.requests] == [None] + 2 * [
            f"Bearer {token(7)}"
        ]
        assert len(node.streams) == 2, "one for /trust"


def test_a_company_certifies_the_cluster() -> None:
    # The certificates of the company have expired, which does not matter.
    with (
        FakeNode("company.pem") as node,
        Client(node.address, token=token(7, node.cluster)) as client,
    ):
        assert client.get_status().term == 7


def test_the_fingerprint_of_a_replaced_cluster_key_still_works() -> None:
    with FakeNode("successor.pem") as node:
        for fingerprint in (CLUSTER, node.cluster):
            with Client(node.address, token=token(7, fingerprint)) as client:
                assert client.get_status().term == 7


def test_another_cluster_gets_no_token() -> None:
    with FakeNode("company.pem") as node:
        for endpoints in (node.address, f"{node.address},{node.address}"):
            with (
                Client(endpoints, token=token(7)) as client,
                pytest.raises(errors.Untrusted) as refused,
            ):
                client.get_status()
            text = str(refused.value)
            assert (
                f"cluster {CLUSTER}" in text
                and f"fingerprint {node.cluster}" in text
                and "SCHED_TRUST" in text
            )
        assert node.requests and not node.received("Authorization")


def test_an_impostor_with_the_public_certificate_gets_no_token() -> None:
    with (
        FakeNode("company.pem", trust="node.pem") as node,
        Client(node.address, token=token(7)) as client,
    ):
        with pytest.raises(errors.Untrusted, match="does not belong"):
            client.get_status()
        assert node.requests and not node.received("Authorization")


def test_other_nodes_are_called_if_one_is_a_stranger() -> None:
    with FakeNode("company.pem") as stranger, FakeNode() as node:
        with Client([stranger.address, node.address], token=token(7)) as client:
            assert client.get_status().term == 7


def test_a_server_that_is_no_node() -> None:
    def answer(text: bytes) -> str:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = f"127.0.0.1:{listener.getsockname()[1]}"
            with Client(address, token=token(7)) as client:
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


def test_a_new_token_in_the_file_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "token"
    file.write_text(token(1))
    monkeypatch.setenv("SCHED_TOKEN_FILE", str(file))

    with FakeNode() as node, Client(node.address) as client:
        node.answers = [
            problem(401, "unauthenticated"),
            {},
            problem(401, "unauthenticated"),
        ]
        with pytest.raises(errors.Unauthenticated):
            client.get_status()
        client.get_status()

        file.write_text(token(2))
        assert client.get_status().term == 7
        assert node.received("Authorization") == [
            f"Bearer {token(id)}" for id in (1, 1, 1, 2)
        ]


def test_a_change_is_repeated_with_one_key() -> None:
    with FakeNode() as node, Client(node.address, token=token(7)) as client:
        accepted = {"id": 5, "state": "QUEUED"}
        node.answers = [
            None,
            problem(503, "no_quorum"),
            problem(429, "overloaded"),
            accepted,
        ]
        assert client.enqueue({}).id == 5
        client.start()

        *repeated, other = node.received("Idempotency-Key")
        assert repeated == 4 * repeated[:1] and other != repeated[0]


@pytest.mark.parametrize(
    ("first", "expected"), [([], errors.Overloaded), ([None], errors.Unreachable)]
)
def test_a_later_refusal_does_not_hide_an_unknown_outcome(
    first: list[None], expected: type[Exception]
) -> None:
    with FakeNode() as node, Client(node.address, token=token(7), deadline=2) as client:
        node.answers = [
            *first,
            {**problem(429, "overloaded"), "retry_after_ms": 60_000},
        ]
        with pytest.raises(expected) as raised:
            client.start()

    copy = pickle.loads(pickle.dumps(raised.value))
    assert copy.outcome_unknown if first else copy.retry_after == 60


def test_a_connection_that_the_node_has_closed_is_replaced() -> None:
    with (
        FakeNode() as node,
        FakeNode() as other,
        Client([node.address, other.address], token=token(7)) as client,
    ):
        client.start()
        node.streams[-1].shutdown(socket.SHUT_RDWR)
        client.start()
        assert not other.requests


def test_a_path_cannot_add_headers() -> None:
    with FakeNode() as node, Client(node.address, token=token(7)) as client:
        client.request("GET", "/v1/tasks/a HTTP/1.1\r\nForged: yes")
        assert not node.received("Forged")


def test_no_attempt_starts_just_before_the_deadline() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, FakeNode() as node:
        endpoints = [f"127.0.0.1:{silent.getsockname()[1]}", node.address]
        with (
            Client(endpoints, token=token(7), deadline=1.1 * NODE_TIMEOUT) as client,
            pytest.raises(errors.Unreachable) as error,
        ):
            client.start()
        assert not node.requests and not error.value.outcome_unknown


def test_the_leader_is_preferred_if_it_was_given_and_answers() -> None:
    with FakeNode() as node, FakeNode() as leader:
        node.leader = leader.address
        for endpoints, expected in (
            ([node.address], 0),
            ([node.address, leader.address], 2),
        ):
            leader.answers = [{}, None]
            with Client(endpoints, token=token(7)) as client:
                for _ in range(6):
                    client.start()
            assert len(leader.received("Authorization")) == expected


def test_a_forked_process_looks_for_the_cluster_itself() -> None:
    script = """if True:
        import contextlib, os, sys, threading
        from sched_client import Client, errors
        client = Client(sys.argv[1], token=sys.argv[2], deadline=0.1)
        for _ in range(2):
            if os.fork():
                sys.exit(bool(os.wait()[1]))
            with contextlib.suppress(errors.Unreachable):
                client.get_status()
        assert "sched-probe" in [thread.name for thread in threading.enumerate()]"""

    with socket.create_server(("127.0.0.1", 0)) as silent:
        command = [
            sys.executable,
            "-c",
            script,
            f"127.0.0.1:{silent.getsockname()[1]}",
            token(7),
        ]
        subprocess.run(command, check=True, cwd=Path(__file__).parents[2])


def test_a_lost_call_has_failed_and_a_cancel_does_not_dismiss_it() -> None:
    with FakeNode() as node, Client(node.address, token=token(7)) as client:
        handle = App("shop", client).job(name="f")(lambda: None).handle("1:1")
        node.answers = 3 * [
            {
                "run": "1:1",
                "name": "shop.f",
                "state": "LOST",
                "reason": "the outcome is unknown",
            }
        ]
        with pytest.raises(errors.JobFailed, match="the outcome is unknown"):
            handle.result(0)
        handle.cancel()
        assert not node.received("Idempotency-Key")


def test_the_wait_for_a_dequeued_task_lasts_until_its_run_has_ended() -> None:
    with FakeNode() as node, Client(node.address, token=token(7)) as client:
        task = {"id": 1, "state": "TERMINATED", "runs_created": 3}
        node.answers = [
            task,
            {"run": "1:3", "state": "RUNNING"},
            {"run": "1:3", "state": "FINISHED"},
        ]
        assert client.wait(1).state == "FINISHED"


def test_errors_name_the_variables_that_chose_the_nodes_and_the_namespace(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SCHED_ENDPOINT", "127.0.0.1:1")
    monkeypatch.setenv("SCHED_NAMESPACE", "shop")

    for endpoints in (None, "127.0.0.1:2"):
        client = Client(endpoints, token=token(7), deadline=0.2)
        for start in ("^no answer", "^not sent"):
            with pytest.raises(errors.Unreachable, match=start) as raised:
                client.get_status()
            assert ("SCHED_ENDPOINT" in str(raised.value)) == (endpoints is None)

    for namespace in (None, "other"):
        with FakeNode() as node, pytest.raises(errors.NotFound) as missing:
            node.answers = [problem(404, "not_found")]
            Client(node.address, token=token(7), namespace=namespace).enqueue_calls(
                [{}]
            )
        assert ("SCHED_NAMESPACE is shop" in str(missing.value)) == (namespace is None)
