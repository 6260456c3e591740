"""Tokens, rules of namespaces, secrets and the audit log."""

from __future__ import annotations

import base64
import hashlib
from datetime import datetime, timezone

import pytest
from conftest import Cluster
from fake_node import CLUSTER, FakeNode, token

from sched_client import Client, errors
from sched_client._proto import access_pb2 as pb
from sched_client.access import Rules
from sched_client.keys import AccessToken


def test_the_cluster_gets_only_the_hash_of_a_new_token() -> None:
    with FakeNode() as node, Client(node.address, token=token(7)) as client:
        requests = []

        def answer(request: bytes, _: object) -> bytes:
            requests.append(pb.CreateTokenRequest.FromString(request))
            return pb.CreateTokenReply(id=8).SerializeToString()

        node.answers["CreateToken"] = answer
        created = AccessToken.parse(client.access.create_token("img", "worker", lifetime=None, queues=["images"]))
        (request,) = requests
        secret = base64.b32decode(created.secret.upper() + "====")
        assert (created.cluster, created.id) == (CLUSTER, 8)
        assert request.secret_sha256 == hashlib.sha256(secret).digest()
        assert list(request.queues.names) == ["images"] and not request.HasField("workers") and not request.HasField("lifetime_ms")


def test_lists_are_read_page_by_page() -> None:
    def tokens(request: bytes, _: object) -> bytes:
        after = pb.ListTokensRequest.FromString(request).after
        found = pb.AccessToken(id=after + 1, queues=pb.AllowList(names=["a"]), workers=pb.AllowList(), created_at_unix_ms=1000)
        return pb.ListTokensReply(tokens=[found], more=after < 2).SerializeToString()

    def audit(request: bytes, _: object) -> bytes:
        number = getattr(pb.AuditRequest.FromString(request), "from")
        lines = [pb.AuditLine(number=number, call="Submit", objects=["task 1"])] if number < 3 else []
        return pb.AuditReply(lines=lines, next=number + 1).SerializeToString()

    with FakeNode() as node, Client(node.address, token=token(7)) as client:
        node.answers.update(ListTokens=tokens, Audit=audit)
        found = list(client.access.tokens())
        assert [one.id for one in found] == [1, 2, 3]
        assert (found[0].queues, found[0].workers, found[0].labels) == (("a",), (), None)
        assert (found[0].created_at, found[0].expires_at) == (datetime(1970, 1, 1, 0, 0, 1, tzinfo=timezone.utc), None)
        assert [(line.number, line.objects) for line in client.access.audit("tasks")] == [(n, ("task 1",)) for n in range(3)]
        with pytest.raises(errors.Invalid, match="cluster, tasks"):
            next(client.access.audit("all"))


def test_a_token_has_the_rights_of_its_role(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as admin:
        text = admin.access.create_token("reader", "viewer", lifetime="1h")
        with Client(cluster.endpoints, token=text) as reader:
            assert reader.get_status().state == "RUNNING"
            with pytest.raises(errors.Denied, match="submitter"):
                reader.enqueue({"action": {"sample": "ok"}})
            (found,) = (found for found in admin.access.tokens() if found.name == "reader")
            assert found.id == AccessToken.parse(text).id and found.role == "viewer" and found.expires_at is not None
            admin.access.revoke_token(found.id)
            with pytest.raises(errors.Unauthenticated, match="revoked"):
                reader.get_status()
        assert {"CreateToken", "RevokeToken"} <= {line.call for line in admin.access.audit("cluster")}


def test_numbers_of_other_namespaces_are_not_shown_as_0(cluster: Cluster) -> None:
    with Client(cluster.endpoints) as admin:
        text = admin.access.create_token("limited", "viewer", lifetime="1h", namespaces=["shop"])
        with Client(cluster.endpoints, token=text) as limited:
            assert limited.get_status()["running"] is None and admin.get_status()["running"] is not None


def test_namespaces_and_secrets(cluster: Cluster) -> None:
    with Client(cluster.endpoints, namespace="py-rules") as admin:
        rules = Rules(actions=("sample",), tasks_max=5, running_max=3)
        admin.access.set_namespace("py-rules", rules)
        assert admin.access.namespaces()["py-rules"] == rules
        with pytest.raises(errors.Denied):
            admin.enqueue({"action": {"http": "http://127.0.0.1/"}})
        admin.access.delete_namespace("py-rules")
        assert "py-rules" not in admin.access.namespaces()

        assert admin.access.set_secret("db", "hunter2", hosts=["db.example.org"]) == 1
        (secret,) = admin.access.secrets()
        assert (secret.name, secret.version, secret.hosts, secret.locked) == ("db", 1, ("db.example.org",), False)
        admin.access.delete_secret("db")
        assert admin.access.secrets() == []
