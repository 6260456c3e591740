"""A transactional outbox. A call becomes a row in the application's own transaction,
and a *relay* in each worker moves the committed rows to the cluster. Each row has a
request id, so it becomes one run however often it is sent within 24 hours.

The relay keeps no cursor, because a lower id can commit later. It uses neither
``LISTEN`` nor locks that outlast a transaction, so that connection poolers work. This
package is also the Django application that owns the table.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from .._internal.access import internals_of
from .._internal.outbox import BaseOutbox, Execute
from ..app import App
from ..job import Call


class Outbox(BaseOutbox):
    """The outbox of
    ``app`` for SQLAlchemy. It adds the table ``sched_outbox`` to ``metadata``, and so to your migrations. The relay uses     ``engine``,
    which must not be async. Create the outbox in a module that the workers import. The
    job ``APP.outbox``, which watches the     table, runs in ``queue``, by default the
    app's own.
    """

    def __init__(
        self, app: App, engine: Any, metadata: Any, *, queue: str | None = None
    ) -> None:
        import sqlalchemy as sql
        from sqlalchemy.dialects.mysql import LONGTEXT

        if not isinstance(engine, sql.engine.Engine):
            raise TypeError(
                f"engine: expected one from create_engine, not {type(engine).__name__}"
            )
        super().__init__(app, engine.dialect.name == "postgresql", queue or app.name)
        self._engines = {
            True: engine,
            False: engine.execution_options(isolation_level="AUTOCOMMIT"),
        }
        self._text = sql.text
        # The type TEXT of MySQL holds only 64 KiB.
        large = LONGTEXT(charset="utf8mb4")
        self.table = sql.Table(
            "sched_outbox",
            metadata,
            sql.Column(
                "id",
                sql.BigInteger().with_variant(sql.Integer, "sqlite"),
                primary_key=True,
            ),
            sql.Column("app", sql.Text, nullable=False),
            sql.Column(
                "document",
                sql.Text().with_variant(large, "mysql").with_variant(large, "mariadb"),
                nullable=False,
            ),
            sql.Column("created_at", sql.BigInteger, nullable=False),
            sql.Column("error", sql.Text),
            # The relay finds the table by the search path, whatever schema the
            # application's tables have.
            schema=sql.BLANK_SCHEMA,
            # SQLite would otherwise reuse the id of a deleted row, and a slower relay
            # would delete the new row unsent.
            sqlite_autoincrement=True,
            keep_existing=True,
        )

    def add(self, session: Any, *calls: Call[Any]) -> None:
        """Adds calls from :meth:`Job.prepare` to the transaction of a
        ``Session`` or ``Connection``. It needs no cluster.
        """
        if calls:
            internals_of(self._app).send(
                calls,
                lambda documents: session.execute(
                    self.table.insert(), list(map(self._to_row, documents))
                ),
            )

    async def aadd(self, session: Any, *calls: Call[Any]) -> None:
        """Like :meth:`add`, for an ``AsyncSession`` or ``AsyncConnection``."""
        await session.run_sync(self.add, *calls)

    @contextmanager
    def _connect(self, in_transaction: bool) -> Iterator[Execute]:
        def execute(statement: str, **values: object) -> Sequence[Any]:
            result = connection.execute(self._text(statement), values)
            return result.all() if result.returns_rows else []

        with self._engines[in_transaction].begin() as connection:
            yield execute
