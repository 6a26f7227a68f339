"""Global event listeners that monitor all SQLAlchemy connections and sessions during a distributed transaction.

The listeners reject work that would commit separately, such as a statement on an unwrapped engine. They record the
lifetime of each session transaction as a Scope, so that the library knows which calls and callbacks a rollback affects.
They also reset the sessions after each run (one execution of the transaction function), so that a retry does not see
objects whose rows were rolled back.
"""

import functools
import weakref
from typing import Any

from sqlalchemy import Connection, Engine, event, inspect, util
from sqlalchemy.orm import InstanceState, Session, SessionTransaction, SessionTransactionOrigin

from ...branch.driver import query
from ...localtx.scope import Scope
from ...localtx.transaction import LEFT_OPEN
from ...log import logger
from ...request.context import current
from ...request.handover import active_handover, check_statement
from ...request.request import Request
from ...wire.problem import Problem
from .. import drivers, versions
from ..call_site import call_site
from ..dbapi import Cursor
from . import ordinary
from .engines import PooledConnection, wrapped_database
from .listeners import CommitListeners, RollbackListeners

# The advice for a session or connection whose transaction began before the run.
_OLDER = "commit or close the session before the transaction function, or open one inside the transaction"

_undone: weakref.WeakSet[InstanceState[Any]] = weakref.WeakSet()  # objects that a failed run has written


class _Sessions:
    """The sessions used by a request. Sessions from FastAPI dependencies or Flask-SQLAlchemy can outlive a run."""

    def __init__(self, request: Request) -> None:
        self.request = request
        # Maps each session that has begun a transaction in this request to the application's after_commit listeners,
        # which may have to be postponed until the global commit.
        self.begun: dict[Session, CommitListeners] = {}
        # The objects that were flushed. The value is True for an insert, and False for an update.
        self.written: weakref.WeakKeyDictionary[InstanceState[Any], bool] = weakref.WeakKeyDictionary()
        self.scopes: dict[SessionTransaction | None, Scope] = {}  # one for each uncommitted transaction
        # In test mode, the test's own connections on which ``join_test`` has set a savepoint.
        self._test_connections: set[Connection] = set()

        # Register the hooks. ``check`` runs before the prepare, and the other two clean up. In a caller, ``end`` is
        # called when the run ends. In a service, ``_detach_listeners`` is called after the response.
        request.state.before_vote.append(self.check)
        request.after_run.append(self.end)
        request.after_response.append(self._detach_listeners)

    def join_test(self, connection: Connection) -> bool:
        """Return whether a test has bound one of the sessions to this connection, and if so, let the run use it.

        A test fixture commonly binds sessions to its own connection, so that it can roll back all their work after the
        test. The run becomes a savepoint in the fixture's transaction.
        """
        if connection not in self._test_connections and any(session.bind is connection for session in list(self.begun)):
            query(connection.connection, "SAVEPOINT concordat_run")
            self._test_connections.add(connection)
        return connection in self._test_connections

    def has_joined_test(self, driver: object) -> bool:
        """Return whether a driver's connection is one that ``join_test`` has accepted."""
        return any(drivers.leads_to(each.connection.driver_connection, driver) for each in self._test_connections)

    def check(self) -> None:
        """Fail the run if a session has unflushed changes, which could later commit outside the transaction."""
        try:
            if any(s.new or s.deleted or any(map(s.is_modified, s.dirty)) for s in list(self.begun)):
                self.request.state.forbid(LEFT_OPEN)
            for listeners in list(self.begun.values()):
                listeners.check()
        except Exception as error:
            self.request.state.forbid(
                Problem("request-ended", f"a session was still in use when the request ended: {error!r}"), error
            )

    def _detach_listeners(self) -> None:
        for listeners in list(self.begun.values()):
            listeners.detach()

    async def end(self, committed: bool) -> None:
        """Clean up after a caller's run: reset its sessions, and end any savepoints that ``join_test`` set."""
        if not committed:
            self._detach_listeners()

        def reset() -> None:
            self._reset(committed)
            for connection in self._test_connections:
                if not committed:
                    query(connection.connection, "ROLLBACK TO SAVEPOINT concordat_run")
                query(connection.connection, "RELEASE SAVEPOINT concordat_run")

        # SQLAlchemy needs a greenlet for I/O on an async connection. Only the test's connections matter here, because
        # the branches have already released their connections.
        if any(connection.dialect.is_async for connection in self._test_connections):
            await util.greenlet_spawn(reset)
        else:
            reset()

    def _reset(self, committed: bool) -> None:
        """Reset the sessions, so that a retry or later code can use them."""
        try:
            for session in list(self.begun):
                if not committed:
                    session.rollback()
                    session.expire_all()
                elif session.in_transaction():  # the transaction only read, so end it without expiring any objects
                    ordinary.commit_without_expiring(session)

            # If the run failed after a local commit, SQLAlchemy still considers the flushed objects saved, although
            # their rows have been rolled back. Remove newly inserted objects from their sessions. Also record every
            # flushed object, so that ``_refuse_undone`` can reject it if a retry adds it to a session.
            for state, inserted in () if committed else list(self.written.items()):
                _undone.add(state)
                if inserted and state.session:
                    state.session.expunge(state.obj())
        except Exception:
            logger.warning("transaction %s: a session is still in use [request-ended]", self.request.id, exc_info=True)


def _sessions(request: Request) -> _Sessions:
    with request.state.mutex:
        sessions: _Sessions = request.storage.get(Session) or request.storage.setdefault(Session, _Sessions(request))
    return sessions


drivers.exemptions.append(lambda request, driver: request.in_test_mode and _sessions(request).has_joined_test(driver))


def _innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


@event.listens_for(Session, "after_transaction_create")
def _note_begin(session: Session, transaction: SessionTransaction) -> None:
    if (request := current()) and transaction.origin is not SessionTransactionOrigin.SUBTRANSACTION:
        _sessions(request).scopes[transaction] = Scope(request.open_scopes)
        if not transaction.parent and session not in _sessions(request).begun:
            _sessions(request).begun[session] = CommitListeners(
                request, session, _note_commit, RollbackListeners(request, session, _note_rollback)
            )


@event.listens_for(Session, "after_commit")
def _note_commit(session: Session) -> None:
    ordinary.note_commit(session)
    if (request := current()) and (scope := _sessions(request).scopes.pop(_innermost(session), None)):
        scope.close()


@event.listens_for(Session, "after_rollback")
def _note_rollback(session: Session) -> None:
    ordinary.note_rollback(session)
    if (request := current()) and (scope := _sessions(request).scopes.get(_innermost(session))):
        scope.rolled_back = True


@event.listens_for(Session, "after_transaction_end")
def _note_end(session: Session, transaction: SessionTransaction) -> None:
    if (request := current()) and (listeners := _sessions(request).begun.get(session)):
        listeners.restore()  # in case the commit failed on another of the session's connections

    if (request := current()) and (scope := _sessions(request).scopes.pop(transaction, None)):
        # The transaction has ended without a commit. After an explicit begin(), that counts as a rollback. But a
        # transaction that SQLAlchemy began automatically routinely ends this way when its session is closed, so it
        # counts as a rollback only if it wrote data. PooledConnection.rollback handles that case.
        scope.rolled_back |= transaction.origin is not SessionTransactionOrigin.AUTOBEGIN
        scope.close()


def _refuse_older(request: Request, session: Session) -> _Sessions:
    """Return the request's sessions, or fail the run if this session's transaction began before the run."""
    # A transaction from before the run is not on the branch's connection, so it would commit separately. The library
    # does not end it automatically, because that would silently discard its SET LOCAL values and its snapshot.
    sessions = _sessions(request)
    if session not in sessions.begun:
        raise request.state.forbid(
            Problem("connection-shared", f"this session's transaction is older than the run: {_OLDER}")
        )
    return sessions


def _refuse_older_objects(owner: type, method: str, state_position: int) -> None:
    """Make a method fail the run before it changes an object whose session would commit the change separately.

    No event announces a deletion before the flush. Attribute events would need several listeners on every mapped
    attribute, and those would run outside transactions too.
    """
    original = getattr(owner, method, None)
    if not original:
        raise RuntimeError(Problem("unsupported-framework", f"{versions.needs('sqlalchemy')}, which lacks {[method]}"))

    @functools.wraps(original)
    def checked(*args: Any, **options: Any) -> Any:
        if request := current():
            state = args[state_position]
            if (session := state.session) and session.in_transaction() and session not in _sessions(request).begun:
                raise request.state.forbid(
                    Problem(
                        "connection-shared",
                        f"the change to this {state.class_.__name__} at {call_site()} would commit outside the run, "
                        "because its session's transaction is older: load it inside the transaction function with a "
                        "new session, or commit its session before the function",
                    )
                )
        return original(*args, **options)

    setattr(owner, method, checked)


_refuse_older_objects(InstanceState, "_modified_event", state_position=0)
_refuse_older_objects(Session, "_delete_impl", state_position=1)


@event.listens_for(Session, "before_flush")
def _note_writes(session: Session, *flush: object) -> None:
    """Remember the objects that a flush writes, in case the run is rolled back."""
    if request := current():
        written = _refuse_older(request, session).written
        written.update(dict.fromkeys(map(inspect, session.new), True))
        for instance in session.dirty:
            if session.is_modified(instance, include_collections=False):
                written.setdefault(inspect(instance), False)


@event.listens_for(Session, "after_begin")
def _note_connection(session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    """Link a connection proxy to the session that has just started to use it."""
    if request := current():
        scope = _refuse_older(request, session).scopes.get(transaction)
        pooled: object = connection.connection
        database = wrapped_database(connection.engine)
        if not database or not isinstance(pooled, PooledConnection) or transaction.nested:
            return

        # If the session checked the connection out itself, a rollback of the connection also affects the session.
        if session.bind is not connection:
            pooled.session_scope = scope

        # SQLAlchemy commits the connection just before it calls the session's after_commit listeners, so that is the
        # moment to postpone them.
        if database.delay_commit_listeners is not False:
            on_loop, declared = not database.blocks, bool(database.delay_commit_listeners)
            pooled.after_commit[session] = lambda: _sessions(request).begun[session].intercept(on_loop, declared)


@event.listens_for(Session, "after_attach", raw=True)
def _refuse_undone(session: Session, state: InstanceState[Any]) -> None:
    if request := current():
        _refuse_older(request, session)
        # Reject an object whose write was rolled back with an earlier run. SQLAlchemy still considers it saved, and
        # would not write it again.
        if state.has_identity and state in _undone:
            raise request.state.forbid(
                Problem(
                    "cannot-retry",
                    f"a failed run already wrote this {state.class_.__name__}, so SQLAlchemy would not write it again: "
                    "create or load it inside the transaction function",
                )
            )


@event.listens_for(Engine, "do_execute")
@event.listens_for(Engine, "do_executemany")
@event.listens_for(Engine, "do_execute_no_params")
def _refuse_bypass(cursor: object, sql: str, *parameters_and_context: Any) -> None:
    """Fail the run if a statement bypasses the library's cursors, because it would commit outside the branch."""
    if isinstance(cursor, Cursor):
        return
    request, execution = current(), parameters_and_context[-1]
    if not request:
        if active_handover():
            check_statement(sql, postgres=execution.dialect.name not in ("mysql", "mariadb"))
        return

    connection: Connection = execution.root_connection
    if not wrapped_database(connection.engine):
        advice = "pass its engine to concordat.sqlalchemy.wrap"
    elif request.in_test_mode and _sessions(request).join_test(connection):
        return
    else:
        advice = _OLDER
    raise request.state.forbid(
        Problem(
            "not-wrapped",
            f"this connection would commit outside the run: {advice}; or do the work in concordat.outside() if it may "
            "commit independently",
        )
    )
