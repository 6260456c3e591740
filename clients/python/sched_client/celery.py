"""Runs an existing Celery application on sched.

Importing this module adds the broker ``sched://APP`` to Celery. Each task then is the
job ``APP.TASK``, and ``python -m sched_client celery -A MODULE`` replaces both
``celery worker`` and ``celery beat``. The result backend stays as it is::

    import sched_client.celery

    app = Celery("shop", broker="sched://shop")

The cluster and its token come from the environment, as for :class:`Client`. These keys
of ``broker_transport_options`` are optional:

* ``endpoints``, ``token``, ``namespace`` and ``deadline``: as for :class:`Client`.
* ``priority_order``: ``"redis"``, the default, starts priority 0 first. ``"rabbitmq"``
  starts the highest number first.
* ``outbox``: the alias of one of Django's databases. A task that is sent inside one of
  its transactions then is a row of that transaction.

A task takes sched's own options as ``@app.task(sched={"concurrency": 4})``, and a call
as ``apply_async(sched={"key": "order-42"})``. Other brokers ignore both.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from kombu.transport import TRANSPORT_ALIASES

from ._internal.celery.broker import ADD_TO_TRANSACTION, SCHEME, Broker
from .app import App
from .outbox import Outbox

__all__ = ["app_of", "in_transaction"]

TRANSPORT_ALIASES[SCHEME] = "sched_client._internal.celery.transport:Transport"


def app_of(celery_app: Any) -> App:
    """Returns the app that stands for a Celery application, for hooks and an outbox.

    Args:
        celery_app: The ``Celery`` object, whose broker is ``sched://APP``.

    Returns:
        The same app for each call. Its workers run the Celery tasks, and any jobs that
        are added to it.

    Raises:
        ValueError: The application has another broker, or a wrong transport option.
    """
    return Broker.of_celery(celery_app).app


@contextmanager
def in_transaction(outbox: Outbox, session: Any) -> Iterator[None]:
    """Adds the tasks that a ``with`` block sends to a transaction of SQLAlchemy.

    They run if the transaction commits, even if this process dies right after.

    Args:
        outbox: An outbox for the app of :func:`app_of`.
        session: The ``Session`` or ``Connection`` that has the transaction.

    Yields:
        Nothing.
    """
    token = ADD_TO_TRANSACTION.set(lambda call: outbox.add(session, call))
    try:
        yield
    finally:
        ADD_TO_TRANSACTION.reset(token)
