"""A transactional outbox.

A call becomes a row in the application's own transaction, and a *relay* in each worker
moves the committed rows to the cluster. Each row has a request id, so it becomes one
run however often it is sent within 24 hours.

The relay keeps no cursor, because a lower id can commit later. It uses neither
``LISTEN`` nor locks that outlast a transaction, so that connection poolers work. This
package is also the Django application that owns the table.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from uuid import UUID

from .._internal.access import internals_of
from .._internal.outbox import BaseOutbox, Execute
from ..app import App
from ..job import Call, Job

if TYPE_CHECKING:
    from sqlalchemy import Table

__all__ = ["Outbox"]


class Outbox(BaseOutbox):
    """An app's outbox for SQLAlchemy, which enqueues calls in a transaction.

    A call runs if its transaction commits, even if this process dies or the cluster is
    away. Create the outbox in a module that the workers import.

    Example:
        >>> from sqlalchemy import MetaData, create_engine
        >>> from sched_client import App, testing
        >>> from sched_client.outbox import Outbox
        >>> app = App("shop")
        >>> @app.job()
        ... def send_invoice(order: int) -> None: ...
        >>> engine = create_engine("sqlite:///shop.db")
        >>> metadata = MetaData()
        >>> outbox = Outbox(app, engine, metadata)
        >>> metadata.create_all(engine)
        >>> with engine.begin() as connection:
        ...     outbox.add(connection, send_invoice.prepare(42))
        >>> with testing.capture(app) as queue:
        ...     outbox.flush()
        1
        >>> queue.calls[0].arguments
        {'order': 42}
    """

    def __init__(
        self, app: App, engine: Any, metadata: Any, *, queue: str | None = None
    ) -> None:
        """Creates the outbox, and adds the job ``APP.outbox``, which watches its table.

        Args:
            app: The app whose calls it holds.
            engine: The ``Engine`` that the relay uses. It must not be async.
            metadata: The ``MetaData`` that gets the table ``sched_outbox``, so that
                your migrations create it.
            queue: Queue of the job ``APP.outbox``. Default: the name of the app.

        Raises:
            TypeError: The engine does not come from ``create_engine``.
            ValueError: The app already has an outbox, or a job with that name.
        """
        import sqlalchemy as sql

        if not isinstance(engine, sql.engine.Engine):
            raise TypeError(
                f"engine: expected one from create_engine, not {type(engine).__name__}"
            )

        is_postgresql = engine.dialect.name == "postgresql"
        super().__init__(app, is_postgresql, queue or app.name)

        self._engine = engine
        self._autocommit_engine = engine.execution_options(isolation_level="AUTOCOMMIT")
        self._text = sql.text
        self.table = _define_table(metadata)
        """The table ``sched_outbox``."""

    def add(self, session: Any, *calls: Call[Any]) -> None:
        """Adds calls to a transaction. It needs no cluster.

        The calls have no handles yet, so give one a ``key`` to find it later.

        Args:
            session: The ``Session`` or ``Connection`` that has the transaction.
            *calls: Calls from :meth:`Job.prepare`. Their delays and expiries count from
                now.
        """

        def insert(documents: list[Mapping[str, Any]]) -> None:
            rows = [self._to_row(document) for document in documents]
            session.execute(self.table.insert(), rows)

        if calls:
            internals_of(self._app).send(calls, insert)

    async def aadd(self, session: Any, *calls: Call[Any]) -> None:
        """Async version of :meth:`add`.

        Args:
            session: The ``AsyncSession`` or ``AsyncConnection`` with the transaction.
            *calls: Calls from :meth:`Job.prepare`. Their delays and expiries count from
                now.
        """
        await session.run_sync(self.add, *calls)

    def answer(
        self,
        session: Any,
        job: Job[..., Any, Any],
        name: str,
        value: object,
        *,
        key: str | int | UUID,
    ) -> None:
        """Adds an answer to a transaction, as :meth:`Job.answer` would send it.

        Args:
            session: The ``Session`` or ``Connection`` that has the transaction. With an
                ``AsyncSession``, call this through its ``run_sync``.
            job: The job whose call waits.
            name: The name in :func:`steps.wait`.
            value: The answer, which must fit the wait's type.
            key: The option ``key`` of the call.

        Raises:
            ValueError: The value cannot be encoded as JSON.
        """
        row = self._answer_row(job.task_name, name, value, key)
        session.execute(self.table.insert(), [row])

    @contextmanager
    def _connect(self, in_transaction: bool) -> Iterator[Execute]:
        def execute(statement: str, **values: object) -> Sequence[Any]:
            result = connection.execute(self._text(statement), values)
            return result.all() if result.returns_rows else []

        engine = self._engine if in_transaction else self._autocommit_engine
        with engine.begin() as connection:
            yield execute


def _define_table(metadata: Any) -> "Table":
    import sqlalchemy as sql
    from sqlalchemy.dialects.mysql import LONGTEXT

    id_type = sql.BigInteger().with_variant(sql.Integer, "sqlite")
    # The type TEXT of MySQL holds only 64 KiB.
    large = LONGTEXT(charset="utf8mb4")
    text_type = sql.Text().with_variant(large, "mysql").with_variant(large, "mariadb")

    return sql.Table(
        "sched_outbox",
        metadata,
        sql.Column("id", id_type, primary_key=True),
        sql.Column("app", sql.Text, nullable=False),
        sql.Column("document", text_type, nullable=False),
        sql.Column("created_at", sql.BigInteger, nullable=False),
        sql.Column("error", sql.Text),
        # The relay finds the table by the search path, whatever schema the
        # application's tables have.
        schema=sql.BLANK_SCHEMA,
        # SQLite would otherwise reuse the id of a deleted row, and a slower relay would
        # delete the new row unsent.
        sqlite_autoincrement=True,
        keep_existing=True,
    )
