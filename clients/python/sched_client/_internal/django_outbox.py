"""The outbox in one of Django's databases, for Django's tasks and for Celery's."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import Error as DatabaseError
from django.db import connections, transaction

from ..app import App
from ..job import Call
from .access import internals_of
from .outbox import BaseOutbox, Execute


class DjangoOutbox(BaseOutbox):
    """The outbox in the database with an alias from ``DATABASES``."""

    def __init__(self, app: App, alias: str, queue: str) -> None:
        is_installed = any(
            name.startswith("sched_client.outbox") for name in settings.INSTALLED_APPS
        )
        if alias not in settings.DATABASES or not is_installed:
            raise ImproperlyConfigured(
                "OUTBOX: expected an alias from DATABASES, "
                "and sched_client.outbox in INSTALLED_APPS"
            )

        is_postgresql = connections[alias].vendor == "postgresql"
        super().__init__(app, is_postgresql, queue)
        self._alias = alias

    @property
    def _rows(self) -> Any:
        return apps.get_model("sched.OutboxRow").objects.using(self._alias)

    @property
    def is_in_transaction(self) -> bool:
        """Whether this thread is inside ``transaction.atomic``."""
        return connections[self._alias].in_atomic_block

    def add_call(self, call: Call[Any]) -> None:
        """Adds a call to the current transaction."""

        def insert(documents: list[Mapping[str, Any]]) -> None:
            self._rows.create(**self._to_row(documents[0]))

        internals_of(self._app).send([call], insert)

    def commit_call(self, call: Call[Any]) -> None:
        """Adds a call outside of a transaction, and commits it."""
        if not connections[self._alias].get_autocommit():
            raise RuntimeError("the row would wait for a commit: autocommit is off")
        self.add_call(call)

    @contextmanager
    def _connect(self, in_transaction: bool) -> Iterator[Execute]:
        def execute(statement: str, **values: Any) -> Any:
            # Django writes the parameter `:name` as `%(name)s`.
            statement = re.sub(r":(\w+)", r"%(\1)s", statement)
            cursor.execute(statement, values or None)
            return cursor.fetchall() if cursor.description else []

        connection = connections[self._alias]
        scope = transaction.atomic(self._alias) if in_transaction else nullcontext()
        try:
            with scope, connection.cursor() as cursor:
                yield execute
        except DatabaseError:
            # Django replaces a broken connection only between requests.
            connection.close()
            raise
