"""Keeps a survey from blaming a request for a transaction that its test has left open.

A test often shares its session with the handler, as under pytest-flask, and its last query has left that session in a
transaction. In production, each request starts with a new session. The survey therefore ends such a transaction before
each request, unless that would commit the test's writes.
"""

import functools
import threading
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, event
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction, SessionTransactionOrigin

from ...context import OUTSIDE, Bound
from ...request.context import current
from ...request.surveyed import preparations
from .ordinary import commit_without_expiring

# The sessions whose transactions may be ended, with the threads that began them.
_open: WeakKeyDictionary[Session, threading.Thread] = WeakKeyDictionary()


@functools.cache
def install() -> None:
    event.listen(Session, "after_transaction_create", _note_begin)
    event.listen(Session, "after_begin", _note_connection)
    event.listen(Session, "after_flush", _note_write)
    event.listen(Session, "do_orm_execute", _note_statement)
    preparations.append(_end_transactions)


def _note_begin(session: Session, transaction: SessionTransaction) -> None:
    if transaction.origin is SessionTransactionOrigin.AUTOBEGIN and not current():
        _open[session] = threading.current_thread()
    elif transaction.origin is not SessionTransactionOrigin.SUBTRANSACTION:
        _open.pop(session, None)


def _note_connection(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    if connection.dialect.is_async:
        _open.pop(session, None)


def _note_write(session: Session, *flush: object) -> None:
    if not isinstance(session.bind, Connection):  # otherwise the test's own transaction outlasts the session's commit
        _open.pop(session, None)


def _note_statement(execution: ORMExecuteState) -> None:
    if not execution.is_select:
        execution.session.connection(dict(execution.bind_arguments))  # the event precedes the transaction's begin
        _note_write(execution.session)


def _end_transactions() -> None:
    for session, thread in list(_open.items()):
        is_idle = thread in (threading.current_thread(), threading.main_thread())
        if is_idle and session.in_transaction() and not (session.new or session.dirty or session.deleted):
            with Bound(OUTSIDE):
                commit_without_expiring(session)
