"""The relay of an outbox. :mod:`sched_client.outbox` explains its design.

Each row of the table ``sched_outbox`` is a call or an answer that waits. The relay
sends the oldest rows in batches, and the cluster's reply decides what becomes of a row:

* Accepted: the row is deleted.
* Refused for good: the row gets the reason in ``error``, and the relay skips it.
* Any other failure, such as an outage: the row stays, and is sent again.

Once a minute, the job ``APP.outbox`` fails if rows are refused or overdue. It also
clears ``error``, so that the relay tries the refused rows again.
"""

import json
import os
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

from ..app import App
from ..client import BATCH_BYTES_MAX, BATCH_ITEMS_MAX
from ..errors import PartlyEnqueued, Refused, SchedError
from .access import internals_of
from .encoding import encode_answer, format_duration, to_json, to_seconds
from .hooks import log

#: Request ids with this prefix belong to the namespace instead of a token, so that any
#: relay can repeat them.
PREFIX = "outbox:"
#: Intervals between two checks of an empty table, in seconds. The interval is a tenth
#: of the time since the last row, within these bounds.
POLL_INTERVAL_MIN = 0.04
POLL_INTERVAL_MAX = 0.5
#: Follows the request id in a row that holds an answer. In a call's row, it can only be
#: part of the arguments.
ANSWER_MARK = '","answer":{'
#: Pause after an error, in seconds.
ERROR_PAUSE = 1.0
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
        """Gives an app the relay, and the job ``APP.outbox`` that watches the table.

        Args:
            app: The app whose calls the outbox holds.
            is_postgresql: Whether the table is in PostgreSQL.
            queue: Queue of the job ``APP.outbox``.
        """
        self._app = app
        self._is_postgresql = is_postgresql
        # The name needs no quoting, because `App` allows only letters, digits, - and _.
        self._own_rows = f"FROM sched_outbox WHERE app = '{app.name}'"

        register = app.job(
            name="outbox",
            queue=queue,
            every=AGE_MAX,
            tries=1,
            policy={"alert_after": 2},
        )
        register(self._check)
        internals_of(app).relay = self.relay

    @abstractmethod
    def _connect(self, in_transaction: bool) -> AbstractContextManager[Execute]:
        """Provides a connection. Without a transaction, each statement commits."""

    def _to_row(self, document: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the row for a call."""
        call = dict(document)

        # Make the times absolute, so that they count from now, however late the relay
        # is.
        now = datetime.now(UTC)
        delay = to_seconds(call.pop("delay", 0))
        if delay:
            call["at"] = now + timedelta(seconds=delay)
            # The default of `max_wait` depends on `delay`, which no node will see.
            if call.get("if_exists") == "replace":
                call.setdefault("max_wait", format_duration(10 * delay))
        if isinstance(call.get("expires"), str):
            call["expires"] = now + timedelta(seconds=to_seconds(call["expires"]))

        # The request id comes first, because the Django backend finds a row by the
        # start of its document.
        request_id = PREFIX + call.pop("request_id", os.urandom(16).hex())
        return {
            "app": self._app.name,
            "document": to_json({"request_id": request_id, **call}).decode(),
            "created_at": int(time.time()),
        }

    def _answer_row(
        self, job: str, name: str, value: object, key: str | int | UUID
    ) -> dict[str, Any]:
        """Returns the row for an answer to the call of ``job`` with a key."""
        encoded = encode_answer(value)
        answer = {"name": name, "key": str(key), "value": encoded}
        return self._to_row({"answer": answer, "job": job})

    def flush(self) -> int:
        """Sends a batch of the oldest committed rows. A test calls it for the relay.

        A row that the cluster refuses for good stays, with the reason in its column
        ``error``.

        Returns:
            The number of rows in the batch, at most 250. It is 0 if none waits.

        Raises:
            SchedError: The rows have to wait, for example because of an outage.
        """
        with self._connect(in_transaction=self._is_postgresql) as execute:
            ids = self._select_batch(execute)
            if ids:
                rows = execute(f"SELECT id, document {_with_ids(ids)} ORDER BY id")
                self._send(execute, rows)
            return len(ids)

    def _select_batch(self, execute: Execute) -> list[int]:
        """Returns the ids of the oldest rows, as many as fit into one request."""
        # Only PostgreSQL gets row locks, which spare the other relays the work. In
        # SQLite, a transaction would block the application.
        if self._is_postgresql:
            execute(f"SET LOCAL idle_in_transaction_session_timeout = '{AGE_MAX}s'")
            size_function = "octet_length"
            lock = "FOR UPDATE SKIP LOCKED"
        else:
            size_function = "length"
            lock = ""

        rows = execute(
            f"SELECT id, {size_function}(document) {self._own_rows} AND error IS NULL "
            f"ORDER BY id LIMIT {BATCH_ITEMS_MAX} {lock}"
        )

        ids = []
        batch_size = 0
        for id, size in rows:
            if batch_size >= BATCH_BYTES_MAX:
                break
            ids.append(id)
            batch_size += size
        return ids

    def _send(self, execute: Execute, rows: Sequence[Any]) -> None:
        """Enqueues and deletes rows. Marks those that the cluster refuses for good."""
        if not rows:
            return

        ids = [id for id, _ in rows]
        documents = [document for _, document in rows]
        try:
            self._deliver(documents)
        except SchedError as error:
            refusal = error.__cause__ if isinstance(error, PartlyEnqueued) else error
            if not (isinstance(refusal, Refused) and refusal.status in FINAL_STATUSES):
                raise

            if len(rows) == 1:
                statement = "UPDATE sched_outbox SET error = :error WHERE id = :id"
                execute(statement, error=str(refusal), id=ids[0])
            else:
                # One wrong call refuses the whole batch, so search for it by halving.
                middle = len(rows) // 2
                self._send(execute, rows[:middle])
                self._send(execute, rows[middle:])
        else:
            execute(f"DELETE {_with_ids(ids)}")

    def _deliver(self, documents: Sequence[str]) -> None:
        """Sends the calls among the documents, and then the answers in their order."""
        backend = internals_of(self._app).backend

        calls = []
        answers = []
        for document in documents:
            if ANSWER_MARK in document and "answer" in json.loads(document):
                answers.append(json.loads(document))
            else:
                calls.append(document.encode())

        if calls:
            backend.enqueue_calls(calls)
        for row in answers:
            backend.answer(row["job"], **row["answer"], request_id=row["request_id"])

    def relay(self, wait: Callable[[float], object] = time.sleep) -> None:
        """Keeps sending rows. Each worker does this by itself.

        It logs errors, and tries again.

        Args:
            wait: Gets each pause in seconds, and returns a true value to end the relay.
                By default it sleeps, and the relay never ends.
        """
        pause = 0.0
        # The earliest time for the next warning, or 0 while the relay works.
        warn_at = 0.0
        sent_at = time.monotonic()

        while not wait(pause):
            try:
                with _without_trace():
                    sent_count = self.flush() if self._has_rows() else 0
            except Exception as error:
                pause = ERROR_PAUSE
                if time.monotonic() >= warn_at:
                    warn_at = time.monotonic() + AGE_MAX
                    log.warning(
                        "the outbox of %s is not relayed, still trying: %s",
                        self._app.name,
                        error,
                        exc_info=not isinstance(error, SchedError),
                    )
            else:
                if sent_count:
                    sent_at = time.monotonic()
                    pause = 0
                else:
                    pause = (time.monotonic() - sent_at) / 10
                    pause = min(max(pause, POLL_INTERVAL_MIN), POLL_INTERVAL_MAX)

                if warn_at:
                    warn_at = 0
                    log.warning("the outbox of %s is relayed again", self._app.name)

    def _has_rows(self) -> bool:
        statement = f"SELECT id {self._own_rows} AND error IS NULL ORDER BY id LIMIT 1"
        with self._connect(in_transaction=False) as execute:
            return bool(execute(statement))

    def _check(self) -> None:
        """Fails if rows are refused or overdue, so that the usual alerts cover them.

        Gives the refused rows another try.
        """
        with self._connect(in_transaction=False) as execute:
            overdue_before = int(time.time()) - AGE_MAX
            rows = execute(
                f"SELECT count(*), min(id), min(error) {self._own_rows} "
                f"AND (error IS NOT NULL OR created_at < {overdue_before})"
            )
            count, first_id, error = rows[0]
            if not count:
                return

            execute(
                "UPDATE sched_outbox SET error = NULL "
                "WHERE app = :app AND error IS NOT NULL",
                app=self._app.name,
            )
            reason = error or "the log of a worker says why"
            raise SchedError(
                f"calls stuck in sched_outbox: {count}, from row {first_id} on: "
                f"{reason}"
            )


def _without_trace() -> AbstractContextManager[object]:
    """Gives a block a parent span that is not sampled, if OpenTelemetry is in use."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return nullcontext()

    unsampled = trace.SpanContext(trace_id=1, span_id=1, is_remote=False)
    scope: AbstractContextManager[object] = trace.use_span(
        trace.NonRecordingSpan(unsampled)
    )
    return scope


def _with_ids(ids: Sequence[int]) -> str:
    id_list = ",".join(map(str, ids))
    return f"FROM sched_outbox WHERE id IN ({id_list})"
