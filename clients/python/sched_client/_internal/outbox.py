"""The relay of an outbox. :mod:`sched_client.outbox` explains its design."""

import itertools
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import UTC, datetime, timedelta
from typing import Any

from ..app import App
from ..client import BATCH_BYTES_MAX, BATCH_ITEMS_MAX
from ..errors import PartlyEnqueued, Refused, SchedError
from .access import internals_of
from .encoding import format_duration, to_json, to_seconds
from .hooks import log

#: Request ids with this prefix belong to the namespace instead of a token, so that any
#: relay can repeat them.
PREFIX = "outbox:"
#: Interval between two looks at an empty table, and the pause after an error, in
#: seconds.
POLL_INTERVAL, ERROR_PAUSE = 0.04, 1.0
#: A row is overdue after this many seconds. PostgreSQL also waits this long for a relay
#: that holds locks and has gone silent.
AGE_MAX = 60
#: The statuses with which the cluster refuses a call for good. Others concern the
#: token, the quota or the cluster, and so all rows.
FINAL_STATUSES = (400, 404, 409, 413, 422)

#: Runs a statement with parameters such as ``:error``, and returns its rows.
Execute = Callable[..., Sequence[Any]]


class BaseOutbox(ABC):
    """The part of an outbox that depends on no database library."""

    def __init__(self, app: App, is_postgresql: bool, queue: str) -> None:
        self._app = app
        self._is_postgresql = is_postgresql
        # The name needs no quoting, because `App` allows only letters, digits, - and _.
        self._own_rows = f"FROM sched_outbox WHERE app = '{app.name}'"
        app.job(
            name="outbox",
            queue=queue,
            every=AGE_MAX,
            tries=1,
            policy={"alert_after": 2},
        )(self._check)
        internals_of(app).relay = self.relay

    @abstractmethod
    def _connect(self, in_transaction: bool) -> AbstractContextManager[Execute]:
        """Provides a connection. Without a transaction, each statement commits by
        itself.
        """

    def _to_row(self, document: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the row for a call. Its times become absolute, so that they count
        from now, however late the relay is.
        """
        call, now = dict(document), datetime.now(UTC)
        if delay := to_seconds(call.pop("delay", 0)):
            call["at"] = now + timedelta(seconds=delay)
            if call.get("if_exists") == "replace":
                call.setdefault("max_wait", format_duration(10 * delay))
        if isinstance(call.get("expires"), str):
            call["expires"] = now + timedelta(seconds=to_seconds(call["expires"]))
        request_id = PREFIX + call.pop("request_id", os.urandom(16).hex())
        return {
            "app": self._app.name,
            "document": to_json({"request_id": request_id, **call}).decode(),
            "created_at": int(time.time()),
        }

    def flush(self) -> int:
        """Sends a batch of the oldest committed rows, and returns their number. A row
        that the cluster refuses for good stays, with the reason in its column
        ``error``. Raises a :class:`SchedError` if the rows have to wait.
        """
        # Only PostgreSQL gets row locks, which spare the other relays the work. In
        # SQLite, a transaction would block the application.
        size, lock = (
            ("octet_length", "FOR UPDATE SKIP LOCKED")
            if self._is_postgresql
            else ("length", "")
        )
        with self._connect(in_transaction=self._is_postgresql) as execute:
            if lock:
                execute(f"SET LOCAL idle_in_transaction_session_timeout = '{AGE_MAX}s'")
            rows = execute(
                f"SELECT id, {size}(document) {self._own_rows} AND error IS NULL ORDER BY id LIMIT {BATCH_ITEMS_MAX} {lock}"
            )
            starts = itertools.accumulate((row[1] for row in rows), initial=0)
            if rows := [
                row
                for row, start in zip(rows, starts, strict=False)
                if start < BATCH_BYTES_MAX
            ]:
                self._send(
                    execute,
                    execute(f"SELECT id, document {_with_ids(rows)} ORDER BY id"),
                )
            return len(rows)

    def _send(self, execute: Execute, rows: Sequence[Any]) -> None:
        if not rows:
            return
        try:
            internals_of(self._app).backend.enqueue_calls(
                [document.encode() for _, document in rows]
            )
        except SchedError as error:
            refusal = error.__cause__ if isinstance(error, PartlyEnqueued) else error
            if not (isinstance(refusal, Refused) and refusal.status in FINAL_STATUSES):
                raise
            if len(rows) == 1:
                execute(
                    "UPDATE sched_outbox SET error = :error WHERE id = :id",
                    error=str(refusal),
                    id=rows[0][0],
                )
            else:
                # One wrong call refuses the whole batch, so search for it by halving.
                self._send(execute, rows[: len(rows) // 2])
                self._send(execute, rows[len(rows) // 2 :])
        else:
            execute(f"DELETE {_with_ids(rows)}")

    def relay(self, wait: Callable[[float], object] = time.sleep) -> None:
        """Keeps sending rows until ``wait``, which gets a pause in seconds, returns a
        true value. Each worker does this by itself.
        """
        pause = warn_at = 0.0
        while not wait(pause):
            try:
                with self._connect(in_transaction=False) as execute:
                    has_rows = execute(
                        f"SELECT id {self._own_rows} AND error IS NULL ORDER BY id LIMIT 1"
                    )
                pause = 0 if has_rows and self.flush() else POLL_INTERVAL
                if warn_at:
                    warn_at = 0
                    log.warning("the outbox of %s is relayed again", self._app.name)
            except Exception as error:
                pause = ERROR_PAUSE
                if time.monotonic() >= warn_at:
                    warn_at, is_foreign = (
                        time.monotonic() + AGE_MAX,
                        not isinstance(error, SchedError),
                    )
                    log.warning(
                        "the outbox of %s is not relayed, still trying: %s",
                        self._app.name,
                        error,
                        exc_info=is_foreign,
                    )

    def _check(self) -> None:
        """Fails if rows are refused or overdue, so that the usual alerts cover them.
        Gives the refused rows another try.
        """
        with self._connect(in_transaction=False) as execute:
            stuck = f"{self._own_rows} AND (error IS NOT NULL OR created_at < {int(time.time()) - AGE_MAX})"
            ((count, first, error),) = execute(
                f"SELECT count(*), min(id), min(error) {stuck}"
            )
            if count:
                execute(
                    "UPDATE sched_outbox SET error = NULL WHERE app = :app AND error IS NOT NULL",
                    app=self._app.name,
                )
                raise SchedError(
                    f"calls stuck in sched_outbox: {count}, from row {first} on: {error or 'the log of a worker says why'}"
                )


def _with_ids(rows: Sequence[Any]) -> str:
    return f"FROM sched_outbox WHERE id IN ({','.join(str(row[0]) for row in rows)})"
