"""Outside a run, makes the callbacks inside ``session.begin()`` and ``begin_nested()`` wait for their end (L7).

A transaction that has begun by itself does not count. A mere read begins one, and it usually ends without a commit.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from ...request.callback import followers
from ...request.context import current


@dataclass
class _Transaction:
    callbacks: list[tuple[Callable[[], None], bool]] = field(default_factory=list)  # each, and if it is for a rollback
    connections: list[Connection] = field(default_factory=list)
    committed: bool | None = None  # None while that is unknown
    ended: bool = False


_open: WeakKeyDictionary[SessionTransaction, _Transaction] = WeakKeyDictionary()
_entered: ContextVar[tuple[_Transaction, ...]] = ContextVar("concordat_ordinary_transactions", default=())


def _around_this_code() -> list[_Transaction]:
    return [transaction for transaction in _entered.get() if not transaction.ended]


@followers.append
def _follow(callback: Callable[[], None], on_rollback: bool) -> bool:
    if around := _around_this_code():
        around[-1].callbacks.append((callback, on_rollback))
    return bool(around)


def _innermost(session: Session) -> _Transaction | None:
    transaction = session.get_nested_transaction() or session.get_transaction()
    return _open.get(transaction) if transaction else None


@event.listens_for(Session, "after_transaction_create")
def _note_begin(session: Session, transaction: SessionTransaction) -> None:
    is_explicit = transaction.origin in (SessionTransactionOrigin.BEGIN, SessionTransactionOrigin.BEGIN_NESTED)
    if is_explicit and not current():
        _open[transaction] = followed = _Transaction()
        _entered.set((*_around_this_code(), followed))


@event.listens_for(Session, "after_begin")
def _note_connection(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if followed := _open.get(transaction):
        followed.connections.append(connection)


# The module sessions calls the next two. A further listener of these events would count as the application's.
def note_commit(session: Session) -> None:
    if followed := _innermost(session):
        followed.committed = True


def note_rollback(session: Session) -> None:
    # SQLAlchemy also reports a rollback if a connection was lost during a commit, which may have taken effect.
    followed = _innermost(session)
    if followed and not any(connection.invalidated for connection in followed.connections):
        followed.committed = False


@event.listens_for(Session, "after_transaction_end")
def _note_end(session: Session, transaction: SessionTransaction) -> None:
    if not (followed := _open.pop(transaction, None)):
        return
    followed.ended = True
    connections, followed.connections = followed.connections, []
    callbacks, followed.callbacks = followed.callbacks, []

    # A savepoint that was not rolled back shares the fate of the transaction around it.
    if transaction.parent and followed.committed is not False:
        parent = _open.setdefault(transaction.parent, _Transaction())
        parent.callbacks += callbacks
        parent.connections += connections
    elif followed.committed is not None:
        for callback, on_rollback in callbacks:
            if on_rollback != followed.committed:
                callback()
