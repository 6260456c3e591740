"""Stores a Celery message as the arguments of a call, and reads it back.

The arguments have the message's ``body`` first, so that lists of calls show the task's
own arguments. Its headers and properties follow as the ``envelope``.
"""

import base64
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Self, TypeGuard

import kombu
import pydantic_core
from kombu.utils import json as kombu_json

from ..encoding import check_json, to_json

#: A message's option with the options of its call, such as ``key``.
OPTIONS_PROPERTY = "sched"


@dataclass(frozen=True)
class Message:
    """A task message in Celery's protocol 2."""

    body: Mapping[str, Any]
    """One of ``body`` (JSON), ``body_text`` and ``body_base64``, with its value."""
    content_type: str
    content_encoding: str
    headers: Mapping[str, Any]
    properties: Mapping[str, Any]

    @classmethod
    def from_kombu(cls, message: Mapping[str, Any]) -> Self:
        """Takes a message as a virtual channel gets it."""
        content_type = message["content-type"]
        body = _encode_body(message["body"], content_type)

        properties = dict(message["properties"])
        properties.pop("body_encoding", None)
        return cls(
            body,
            content_type,
            message["content-encoding"],
            message["headers"],
            properties,
        )

    @classmethod
    def from_arguments(cls, arguments: Mapping[str, Any]) -> Self:
        """The inverse of :meth:`to_arguments`."""
        body = {name: value for name, value in arguments.items() if name != "envelope"}
        return cls(body, **_decode_envelope(arguments["envelope"]))

    def to_arguments(self) -> dict[str, Any]:
        return {**self.body, "envelope": self.encode_envelope()}

    def encode_envelope(self) -> Any:
        """Returns all but the body as a JSON value, or else as the text of one."""
        text = kombu_json.dumps(
            {
                "content_type": self.content_type,
                "content_encoding": self.content_encoding,
                "headers": self.headers,
                "properties": self.properties,
            }
        )
        return _parse_if_storable(text) or text

    def with_envelope(self, envelope: Any) -> Self:
        """Returns the same body with a result of :meth:`encode_envelope`."""
        return replace(self, **_decode_envelope(envelope))

    def to_kombu(self, accept: Collection[str], is_redelivered: bool) -> Any:
        """Returns the message as Celery's worker gets it from a broker."""
        delivery_info = dict(self.properties.get("delivery_info", {}))
        delivery_info["redelivered"] = is_redelivered

        return kombu.Message(
            body=self._decode_body(),
            content_type=self.content_type,
            content_encoding=self.content_encoding,
            headers=dict(self.headers),
            properties=dict(self.properties),
            delivery_info=delivery_info,
            delivery_tag=self.properties.get("delivery_tag"),
            accept=accept,
        )

    def _decode_body(self) -> bytes | str:
        if "body_base64" in self.body:
            return base64.b64decode(self.body["body_base64"])
        if "body_text" in self.body:
            return str(self.body["body_text"])
        return to_json(self.body["body"])

    @property
    def id(self) -> str:
        """Celery's id of the task's result."""
        return str(self.headers["id"])

    @property
    def task(self) -> str:
        return str(self.headers["task"])

    @property
    def retries(self) -> int:
        return int(self.headers.get("retries") or 0)

    @property
    def priority(self) -> int:
        return int(self.properties.get("priority") or 0)

    @property
    def eta(self) -> datetime | None:
        """The earliest start. Celery's worker reads a time without a zone as UTC."""
        text = self.headers.get("eta")
        if not text:
            return None

        eta = datetime.fromisoformat(text)
        return eta if eta.tzinfo else eta.replace(tzinfo=UTC)


def is_message(arguments: object) -> TypeGuard[dict[str, Any]]:
    """Whether a run's arguments are a message, unlike those of a manual run."""
    return isinstance(arguments, dict) and "envelope" in arguments


def _encode_body(body: bytes | str, content_type: str) -> dict[str, Any]:
    if isinstance(body, bytes):
        return {"body_base64": base64.b64encode(body).decode()}

    value = _parse_if_storable(body) if content_type == "application/json" else None
    return {"body_text": body} if value is None else {"body": value}


def _parse_if_storable(text: str) -> Any:
    """Returns the value of a JSON text, or ``None`` if a node would refuse it.

    Python writes NaN and halves of surrogate pairs, and a long chain is deeply nested.
    """
    try:
        value = pydantic_core.from_json(text, allow_inf_nan=False)
        check_json(value)
    except (ValueError, TypeError):
        return None
    return value


def _decode_envelope(envelope: Any) -> dict[str, Any]:
    text = envelope if isinstance(envelope, str) else to_json(envelope)
    fields: dict[str, Any] = kombu_json.loads(text)
    return fields
