"""Makes ``after_commit`` and ``after_rollback`` work in ordinary SQLAlchemy transactions (L7).

The same handler may be called with or without a distributed transaction. Without one, its callbacks must still wait
for the ordinary transaction that encloses them::

    with session.begin():
        with session.begin_nested():
            concordat.after_commit(send_email)
        # The savepoint has been released, so the callback now belongs to the outer transaction.
    # The outer transaction has committed, and send_email has run.

Callbacks wait only inside an explicit ``begin()`` or ``begin_nested()``. They do not wait for a transaction that
SQLAlchemy begins automatically, because even a read starts such a transaction, and most end without a commit.
"""

import enum
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from ...request.callback import orm_hooks
from ...request.context import current


class _State(enum.Enum):
    """The life cycle of a transaction: OPEN, then COMMITTED or ROLLED_BACK, then ENDED.

    A transaction goes directly from OPEN to ENDED if its outcome is never confirmed, for example because the connection
    was lost during the commit.
    """

    OPEN = enum.auto()
    COMMITTED = enum.auto()
    ROLLED_BACK = enum.auto()
    ENDED = enum.auto()


@dataclass(frozen=True)
class _Callback:
    function: Callable[[], None]
    runs_after: _State  # COMMITTED or ROLLED_BACK


@dataclass
class _Transaction:
    """What this module tracks for one transaction or savepoint. Once it is ENDED, both lists stay empty."""

    state: _State = _State.OPEN
    callbacks: list[_Callback] = field(default_factory=list)  # in registration order
    connections: list[Connection] = field(default_factory=list)  # needed to tell a rollback from a lost connection


# The transactions that have not ENDED, for the event listeners to look up.
_tracked: WeakKeyDictionary[SessionTransaction, _Transaction] = WeakKeyDictionary()

# The transactions that the current thread or task has entered, outermost first. A transaction cannot remove itself
# from the contexts that have inherited this value, so some entries may have ENDED.
_entered: ContextVar[tuple[_Transaction, ...]] = ContextVar("concordat_ordinary_transactions", default=())


def _enclosing_transactions() -> list[_Transaction]:
    """Return the transactions that enclose the running code, outermost first."""
    return [transaction for transaction in _entered.get() if transaction.state is not _State.ENDED]


def _defer_callback(function: Callable[[], None], on_rollback: bool) -> bool:
    """Attach a callback to the innermost enclosing transaction. Return False if there is none."""
    enclosing = _enclosing_transactions()
    if not enclosing:
        return False

    runs_after = _State.ROLLED_BACK if on_rollback else _State.COMMITTED
    enclosing[-1].callbacks.append(_Callback(function, runs_after))
    return True


# Let ``after_commit`` and ``after_rollback`` offer their callbacks to this module.
orm_hooks.append(_defer_callback)


def _innermost(session: Session) -> _Transaction | None:
    """Return the session's innermost transaction or savepoint, if it is tracked."""
    transaction = session.get_nested_transaction() or session.get_transaction()
    return _tracked.get(transaction) if transaction else None


@event.listens_for(Session, "after_transaction_create")
def _note_begin(session: Session, transaction: SessionTransaction) -> None:
    is_explicit = transaction.origin in (SessionTransactionOrigin.BEGIN, SessionTransactionOrigin.BEGIN_NESTED)
    is_in_run = current() is not None
    if is_in_run or not is_explicit:
        return

    tracked = _Transaction()
    _tracked[transaction] = tracked
    _entered.set((*_enclosing_transactions(), tracked))


@event.listens_for(Session, "after_begin")
def _note_connection(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if tracked := _tracked.get(transaction):
        tracked.connections.append(connection)


# note_commit and note_rollback are called by the listeners in sessions.py. If they were registered as listeners
# themselves, the library would mistake them for the application's listeners.
def note_commit(session: Session) -> None:
    if tracked := _innermost(session):
        tracked.state = _State.COMMITTED


def note_rollback(session: Session) -> None:
    tracked = _innermost(session)
    if not tracked:
        return

    # SQLAlchemy also reports a rollback if the connection is lost during a commit, which may have taken effect.
    may_have_committed = any(connection.invalidated for connection in tracked.connections)
    if not may_have_committed:
        tracked.state = _State.ROLLED_BACK


@event.listens_for(Session, "after_transaction_end")
def _note_end(session: Session, transaction: SessionTransaction) -> None:
    """Run a finished transaction's callbacks, or move them to the enclosing transaction."""
    tracked = _tracked.pop(transaction, None)
    if not tracked:
        return

    outcome = tracked.state
    callbacks = tracked.callbacks
    connections = tracked.connections

    # End the transaction before running its callbacks, which may register further callbacks.
    tracked.state = _State.ENDED
    tracked.callbacks = []
    tracked.connections = []

    # Unless a savepoint was rolled back, its outcome depends on its parent. If SQLAlchemy began the parent
    # automatically, the parent may not be tracked yet.
    if transaction.parent and outcome is not _State.ROLLED_BACK:
        parent = _tracked.setdefault(transaction.parent, _Transaction())
        parent.callbacks += callbacks
        parent.connections += connections
        return

    # If the transaction was still OPEN, its outcome is unknown, so no callback runs.
    for callback in callbacks:
        if callback.runs_after is outcome:
            callback.function()


def commit_without_expiring(session: Session) -> None:
    """End a transaction that has only read, and keep its objects usable."""
    expire, session.expire_on_commit = session.expire_on_commit, False
    try:
        session.commit()
    finally:
        session.expire_on_commit = expire
