"""Access control: tokens, rules of namespaces, secrets and the audit log."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import MutableSequence
from dataclasses import dataclass, fields
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any, Iterable, Iterator, List, Optional, Tuple, Type, TypeVar, Union

from ._proto import access_pb2 as pb
from .documents import Duration, Instant, duration_ms, instant_ms
from .errors import invalid
from .keys import AccessToken, base32

if TYPE_CHECKING:
    from .client import Client

R = TypeVar("R")
#: Allowed names; ``None`` allows all.
Names = Optional[Tuple[str, ...]]
#: Longest single wait for new lines of the audit log, in seconds.
_WAIT_SECONDS = 10.0
_PARTS = {"cluster": pb.AUDIT_PART_CLUSTER, "tasks": pb.AUDIT_PART_TASKS}


@dataclass(frozen=True)
class TokenInfo:
    """A token, without its secret."""

    id: int
    name: str
    role: str
    namespaces: Names
    workers: Names
    queues: Names
    labels: Names
    uses_left: Optional[int]
    """Remaining uses of a one-time token."""
    expires_at: Optional[datetime]
    created_at: datetime
    by: str
    """Who created it."""
    last_used: Optional[datetime]
    """Day of its last use; may be a day behind."""
    calls_per_second_max: Optional[int]


@dataclass(frozen=True)
class Rules:
    """What the tasks of a namespace may do. docs/security.md describes each rule; ``None`` is its default."""

    actions: Names = None
    users: Names = None
    http: Optional[str] = None
    mail_domains: Names = None
    tasks_max: Optional[int] = None
    images: Names = None
    running_max: Optional[int] = None
    notify: "tuple[str, ...]" = ()


@dataclass(frozen=True)
class SecretInfo:
    """A secret, without its value."""

    namespace: str
    name: str
    version: int
    hosts: Names
    changed_at: datetime
    by: str
    locked: bool
    """The cluster has lost the key that opens it: set it again."""


@dataclass(frozen=True)
class AuditLine:
    """A change, or refused calls of one kind within a minute."""

    number: int
    at: datetime
    principal: str
    name: str
    address: str
    call: str
    refused: int
    """Number of refused calls; 0 means that the call was carried out."""
    objects: Tuple[str, ...]


def _read(kind: Type[R], message: Any) -> R:
    """Returns a message as a dataclass. Its fields have the same names, except for the unit of times."""

    def value(name: str) -> Any:
        if name not in message.DESCRIPTOR.fields_by_name:
            return value(f"{name}_unix_ms")
        if message.DESCRIPTOR.fields_by_name[name].has_presence and not message.HasField(name):
            return None
        found = getattr(message, name)
        found = found.names if isinstance(found, pb.AllowList) else found
        if isinstance(found, MutableSequence):
            return tuple(found)
        return datetime.fromtimestamp(found / 1000, timezone.utc) if name.endswith("_unix_ms") else found

    return kind(**{field.name: value(field.name) for field in fields(kind)})  # type: ignore[arg-type]


def _allowed(names: Optional[Iterable[str]]) -> Optional[pb.AllowList]:
    return None if names is None else pb.AllowList(names=names)


class Access:
    """The calls of :attr:`Client.access <sched_client.Client.access>`. Most need the role ``admin``, those for secrets ``operator``.

    >>> client.access.set_secret("db-password", "hunter2")  # doctest: +SKIP
    1
    """

    def __init__(self, client: Client) -> None:
        self._client = client

    # ---- tokens ----

    def create_token(
        self,
        name: str,
        role: str,
        *,
        lifetime: Optional[Duration],
        namespaces: Optional[Iterable[str]] = None,
        workers: Optional[Iterable[str]] = None,
        queues: Optional[Iterable[str]] = None,
        labels: Optional[Iterable[str]] = None,
        calls_per_second_max: Optional[int] = None,
    ) -> str:
        """Creates a token, and returns the only copy of it.

        ``role`` is one of viewer, submitter, operator, admin and worker. Without a ``lifetime`` (``None``), the token never expires. Only
        workers can be limited to prefixes of their names (``workers``), to ``queues`` and to ``labels``.
        """
        cluster, secret = self._client._transport.credentials.token().cluster, secrets.token_bytes(32)
        request = pb.CreateTokenRequest(
            name=name,
            secret_sha256=hashlib.sha256(secret).digest(),
            role=role,
            namespaces=_allowed(namespaces),
            workers=_allowed(workers),
            queues=_allowed(queues),
            labels=_allowed(labels),
            lifetime_ms=None if lifetime is None else duration_ms("lifetime", lifetime),
            calls_per_second_max=calls_per_second_max,
        )
        reply = self._client._change("CreateToken", request)
        return AccessToken(cluster, reply.id, base32(secret)).text

    def revoke_token(self, token: int) -> None:
        """Revokes the token with this id. Once it returns, no call with the token has an effect."""
        self._client._change("RevokeToken", pb.RevokeTokenRequest(id=token))

    def tokens(self) -> Iterator[TokenInfo]:
        """Reads all tokens by ascending id, page by page."""
        request = pb.ListTokensRequest()
        while True:
            reply = self._client._read("ListTokens", request)
            yield from (_read(TokenInfo, token) for token in reply.tokens)
            if not reply.more or not reply.tokens:
                return
            request.after = reply.tokens[-1].id

    # ---- namespaces ----

    def set_namespace(self, name: str, rules: Rules) -> None:
        """Sets all rules of a namespace."""
        wire = pb.NamespaceRules(
            actions=_allowed(rules.actions),
            users=_allowed(rules.users),
            http=rules.http,
            mail_domains=_allowed(rules.mail_domains),
            tasks_max=rules.tasks_max,
            running_max=rules.running_max,
            notify=rules.notify,
            images=_allowed(rules.images),
        )
        self._client._change("SetNamespace", pb.SetNamespaceRequest(name=name, rules=wire))

    def delete_namespace(self, name: str) -> None:
        """Deletes the rules of a namespace, which then follows those of ``default``. Its tasks stay."""
        self._client._change("DeleteNamespace", pb.DeleteNamespaceRequest(name=name))

    def namespaces(self) -> "dict[str, Rules]":
        """Reads the rules of all namespaces that have their own."""
        reply = self._client._read("ListNamespaces", pb.ListNamespacesRequest())
        return {namespace.name: _read(Rules, namespace.rules) for namespace in reply.namespaces}

    # ---- secrets ----

    def set_secret(self, name: str, value: Union[str, bytes], *, hosts: Optional[Iterable[str]] = None) -> int:
        """Sets a secret of the client's namespace, and returns its version. Http tasks may send it only to ``hosts``, if given."""
        data = value.encode() if isinstance(value, str) else value
        request = pb.SetSecretRequest(namespace=self._client.namespace, name=name, value=data, hosts=_allowed(hosts))
        return int(self._client._change("SetSecret", request).version)

    def delete_secret(self, name: str) -> None:
        """Deletes a secret of the client's namespace."""
        self._client._change("DeleteSecret", pb.DeleteSecretRequest(namespace=self._client.namespace, name=name))

    def secrets(self) -> List[SecretInfo]:
        """Reads names and versions of the secrets of the client's namespace. No call returns a value."""
        reply = self._client._read("ListSecrets", pb.ListSecretsRequest(namespace=self._client.namespace))
        return [_read(SecretInfo, secret) for secret in reply.secrets]

    # ---- audit log ----

    def audit(self, part: str, *, since: Optional[Instant] = None, follow: bool = False) -> Iterator[AuditLine]:
        """Reads a part of the audit log, the oldest line first; with ``follow``, it keeps waiting for new lines.

        ``"cluster"`` has changes of access, configuration and members, ``"tasks"`` everything else.
        """
        if part not in _PARTS:
            raise invalid("part", f"{part!r} is not one of {', '.join(_PARTS)}")
        request = pb.AuditRequest(part=_PARTS[part], wait_ms=int(_WAIT_SECONDS * 1000) if follow else 0)
        if since is not None:
            request.since_unix_ms = instant_ms("since", since)
        while True:
            reply = self._client._read("Audit", request, poll=request.wait_ms / 1000)
            yield from (_read(AuditLine, line) for line in reply.lines)
            if not reply.lines and not follow:
                return
            request.ClearField("since_unix_ms")
            setattr(request, "from", reply.next)
