"""The kombu transport for ``sched://APP``. It only sends; workers poll by themselves.

kombu's virtual channel routes each message by its exchange, as it does for Redis.
"""

import functools
import uuid
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from queue import Empty
from typing import Any

import kombu
from kombu.exceptions import OperationalError
from kombu.transport import virtual
from kombu.utils import json as kombu_json

from ...errors import Refused, SchedError
from ..hooks import log
from . import control
from .broker import SCHEME, Broker, name_in_url
from .messages import Message

#: The end of the names of the exchange for control commands, and of their reply queues.
_MAILBOX_SUFFIX = ".pidbox"

#: The replies to control commands, by the queue from which their caller reads them. It
#: sends with one connection, and reads with another.
_replies: dict[str, deque[dict[str, Any]]] = {}


class Channel(virtual.Channel):  # type: ignore[misc]
    """Enqueues task messages, and answers control commands."""

    body_encoding = "utf-8"
    from_transport_options = ()
    supports_fanout = True

    @property
    def _broker(self) -> Broker:
        client = self.connection.client
        return Broker.named(client.hostname, client.transport_options)

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any
    ) -> None:
        is_event = "hostname" in message["headers"] and "task" not in message["headers"]
        if is_event:
            _warn_about_events()
            return

        if exchange and self.typeof(exchange).type != "fanout":
            self._prepare_routing(exchange, routing_key)

        with _as_operational_error():
            super().basic_publish(message, exchange, routing_key, **options)

    def _prepare_routing(self, exchange: str, routing_key: str) -> None:
        """Binds an exchange's queues. With other brokers, the workers have done so."""
        for celery_app in self._broker.find_celery_apps():
            for queue in list(celery_app.amqp.queues.values()):
                queue(self).declare()

        # A virtual channel would drop a message that reaches no queue.
        if not self._lookup(exchange, routing_key):
            raise OperationalError(
                f"no queue is bound to the exchange {exchange!r} with the routing key "
                f"{routing_key!r}; add one to task_queues"
            )

    def _put(self, queue: str, raw_message: dict[str, Any], **_: Any) -> None:
        if "task" not in raw_message["headers"]:
            raise NotImplementedError(
                "sched takes only tasks in Celery's protocol 2; it supports neither "
                "task_protocol = 1, nor the result backend rpc://, nor other messages"
            )

        broker = self._broker
        message = Message.from_kombu(raw_message)
        task = broker.running_task
        if not (task and task.keep_retry(message, queue)):
            broker.send(message, queue)

    def _put_fanout(
        self, exchange: str, raw_message: dict[str, Any], routing_key: str, **_: Any
    ) -> None:
        if not exchange.endswith(_MAILBOX_SUFFIX):
            raise NotImplementedError(
                f"sched does not support the broadcast exchange {exchange!r}"
            )

        command = self.message_to_python(raw_message).decode()
        replies = control.execute(self._broker, command)

        reply_to = command.get("reply_to")
        if reply_to:
            queue = f"{reply_to['routing_key']}.{reply_to['exchange']}"
            ticket = command["ticket"]
            _replies[queue] = deque(_to_message(reply, ticket) for reply in replies)

    def _queue_bind(self, *_: Any) -> None:
        """Does nothing, because each connection has its own bindings."""

    def basic_consume(self, queue: str, *args: Any, **options: Any) -> None:
        if not queue.endswith(_MAILBOX_SUFFIX):
            raise NotImplementedError(
                f"only sched's worker reads the queue {queue!r}; in place of `celery "
                "worker`, run `python -m sched_client celery`"
            )
        super().basic_consume(queue, *args, **options)

    def _get(self, queue: str, timeout: float | None = None) -> dict[str, Any]:
        if not queue.endswith(_MAILBOX_SUFFIX):
            raise NotImplementedError(f"only sched's worker reads the queue {queue!r}")

        replies = _replies.get(queue)
        if not replies:
            raise Empty
        return replies.popleft()

    def queue_declare(
        self, queue: str | None = None, passive: bool = False, **options: Any
    ) -> Any:
        """Declares a queue. Only a passive declaration counts its messages.

        Celery declares a queue before it sends, and that must not cost a request.
        """
        declared = super().queue_declare(queue, passive, **options)
        if not passive:
            return declared

        with _as_operational_error():
            count = control.count_waiting(self._broker, declared.queue)
        return declared._replace(message_count=count)

    def _purge(self, queue: str) -> int:
        if queue.endswith(_MAILBOX_SUFFIX):
            return len(_replies.pop(queue, ()))

        with _as_operational_error():
            return control.purge(self._broker, queue)


class Transport(virtual.Transport):  # type: ignore[misc]
    """The transport, which kombu finds under the alias ``sched``."""

    Channel = Channel
    driver_type = SCHEME
    driver_name = "sched_client"

    implements = virtual.Transport.implements.extend(
        exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: kombu.Connection, **options: Any) -> None:
        super().__init__(client, **options)
        if client.port or client.userid or client.virtual_host not in (None, "", "/"):
            name_in_url(client.as_uri())

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Delivers a reply to a control command. None comes late, so it never waits."""
        super().drain_events(connection, timeout=0)


@contextmanager
def _as_operational_error() -> Iterator[None]:
    """Raises the error that Celery's users catch when their broker is away.

    kombu does not retry that error. The client has already done so, with a key that
    prevents a second call.
    """
    try:
        yield
    except Refused as error:
        if error.code == "invalid":
            raise ValueError(str(error)) from error
        raise OperationalError(str(error)) from error
    except SchedError as error:
        raise OperationalError(str(error)) from error


@functools.cache
def _warn_about_events() -> None:
    log.warning(
        "Celery's events are not sent, because sched's dashboard replaces them; "
        "turn off task_send_sent_event, and what else sends them"
    )


def _to_message(reply: dict[str, Any], ticket: str) -> dict[str, Any]:
    return {
        "body": kombu_json.dumps(reply),
        "content-type": "application/json",
        "content-encoding": "utf-8",
        "headers": {"ticket": ticket},
        "properties": {"delivery_tag": str(uuid.uuid4()), "delivery_info": {}},
    }
