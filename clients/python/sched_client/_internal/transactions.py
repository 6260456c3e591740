"""Finds the database transactions that would undo the work of a step.

A step is stored at once. If its work belongs to a transaction that rolls back later,
the next attempt skips the step, and the work is lost. So a step must neither begin
inside a transaction, nor leave changes uncommitted.

Django and SQLAlchemy are checked, if the application has imported them.
"""

import functools
import re
import sys
from typing import Any
from weakref import WeakSet

from .attempt import CURRENT, KEY

ADVICE = "open and commit the transaction inside the step's function"

#: The statements that change rows or tables. ``WITH`` can begin one, too.
_CHANGE = re.compile(
    r"(?:\s|--[^\n]*\n|/\*.*?\*/)*+"
    r"(WITH\b.*\(\s*)?(INSERT|UPDATE|DELETE|MERGE|REPLACE|CREATE|ALTER|DROP)\s",
    re.IGNORECASE | re.DOTALL,
)
#: The connections of SQLAlchemy whose transactions have had such a statement.
_CHANGED = WeakSet[Any]()


def watch() -> None:
    """Notes the transactions of each attempt from now on."""
    if "sqlalchemy" in sys.modules:
        _watch_sqlalchemy()


def find_open(key: str | None = None) -> str:
    """Describes a transaction that a rollback could still undo, or returns ``""``.

    Before a step, these are the transactions of the job's own code. After it, ``key``
    is that of the step, and those that the step has used count too. Concurrent steps
    do not see each other's transactions.
    """
    if _is_in_django_transaction():
        return "a transaction of Django"

    attempt = CURRENT.get()
    for holder, user in list(attempt.transactions.items()) if attempt else ():
        if user in (None, key) and _has_uncommitted_work(holder):
            return "a transaction of SQLAlchemy"
    return ""


def hand_over(key: str) -> None:
    """Lets the sessions that a step has used count as the job's own from now on."""
    attempt = CURRENT.get()
    if attempt is None:
        return

    for holder, user in list(attempt.transactions.items()):
        if user == key:
            attempt.transactions[holder] = None


def _is_in_django_transaction() -> bool:
    database = sys.modules.get("django.db")
    if database is None or not sys.modules["django.conf"].settings.configured:
        return False

    for connection in database.connections.all(initialized_only=True):
        # Django's `TestCase` surrounds each test with a transaction of its own.
        blocks = connection.atomic_blocks
        if not all(getattr(block, "_from_testcase", False) for block in blocks):
            return True

        is_connected = connection.connection is not None
        if is_connected and not blocks and not connection.autocommit:
            return True
    return False


def _has_uncommitted_work(holder: Any) -> bool:
    """Whether a connection or session is in a block, or has changes to commit."""
    if not hasattr(holder, "identity_map"):
        is_in_block = getattr(holder, "_trans_context_manager", None) is not None
        return bool(holder.in_transaction() and (is_in_block or holder in _CHANGED))

    # A session that has only read begins a transaction by itself, which does no harm.
    # SQLAlchemy 1.4 does not tell the two kinds apart.
    origin = getattr(holder.get_transaction(), "origin", None)
    is_explicit = origin is not None and origin.name != "AUTOBEGIN"
    return bool(is_explicit or holder.new or holder.deleted or holder.dirty)


@functools.cache
def _watch_sqlalchemy() -> None:
    from sqlalchemy import event
    from sqlalchemy.engine import Engine
    from sqlalchemy.orm import Session

    def note(holder: Any) -> None:
        attempt = CURRENT.get()
        if attempt:
            attempt.transactions[holder] = KEY.get() or None

    def forget(holder: Any) -> None:
        _CHANGED.discard(holder)
        attempt = CURRENT.get()
        if attempt:
            attempt.transactions.pop(holder, None)

    def note_connection(connection: Any) -> None:
        if connection.get_execution_options().get("isolation_level") != "AUTOCOMMIT":
            note(connection)

    def note_change(connection: Any, _: Any, statement: str, *rest: Any) -> None:
        if _CHANGE.match(statement[:4096]):
            _CHANGED.add(connection)
            note_connection(connection)

    event.listen(Session, "after_transaction_create", lambda session, _: note(session))
    event.listen(Session, "after_attach", lambda session, _: note(session))
    event.listen(Engine, "begin", note_connection)
    event.listen(Engine, "before_cursor_execute", note_change)
    event.listen(Engine, "commit", forget)
    event.listen(Engine, "rollback", forget)
