"""The DB-API connection and cursor proxies that an ORM receives during a distributed transaction.

All of a request's work in one database runs in one real transaction, the branch, which must stay open until it is
prepared. The proxies therefore turn the application's own (*local*) transactions into savepoints. They inspect every
statement, and reject SQL that would end the branch or prevent it from being prepared. Several proxies may share the
real connection, so each statement waits until the Scheduler lets it run.
"""

import functools
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

from ..branch.carrier import Carrier, can_carry
from ..branch.dialect import UNSUPPORTED
from ..branch.driver import UNBOUND
from ..branch.isolation import Isolation, parse_level
from ..branch.sql_error import error_code
from ..branch.statement import Statement, Trait
from ..context import context
from ..localtx.overlap import Scheduler
from ..localtx.scope import Scope
from ..localtx.sqltext.quoting import select_mode
from ..localtx.sqltext.sqltext import analyze
from ..localtx.stream import Stream
from ..localtx.transaction import Checkout, LocalTransaction
from ..request.request import Request
from ..request.surveyed import record_statement
from ..wire.errors import Error
from ..wire.problem import Problem
from .buffering import asks_to_stream, buffered_cursor, note_buffered
from .call_site import call_site
from .streaming import OpenServerCursor, can_stream, cursor_name

CursorCall = tuple[str, tuple[Any, ...], dict[str, Any]]  # the name of a method, and its arguments

# The drivers' methods that would end the branch, or change it for every checkout.
_REFUSED_METHODS = {
    *("change_user", "connect", "executescript", "lobject", "pipeline", "reset", "transaction"),
    *("set_autocommit", "set_isolation_level", "set_read_only", "set_session"),
    *("tpc_begin", "tpc_commit", "tpc_prepare", "tpc_recover", "tpc_rollback"),
}
_RAW_METHODS = {"query", "run_async"}  # these send SQL that the library cannot inspect
_SESSION_METHODS = {"select_db", "set_character_set", "set_charset", "set_client_encoding"}
_COPY_METHODS = {"copy_expert", "copy_from", "copy_to"}

_SET_TRANSACTION = re.compile(
    r"set transaction (isolation level (?P<level>serializable|\w+ \w+) |read (?P<access>only|write) |, )+"
)
_UNSEEN = Statement({"write"})  # stands for driver operations whose SQL the library cannot inspect

_LOST_BATCH = Problem(
    "ignored-error",
    "executemany failed in autocommit mode, and the rows before the error were rolled back, although psycopg2 "
    "would have kept them: put a local transaction around it, or execute each row separately",
)

# The kinds of statement that cannot run in a branch, with the error message for each.
_REFUSALS: dict[Trait, Problem] = {
    "control": (
        Problem(
            "transaction-control",
            "a statement such as BEGIN, COMMIT, ROLLBACK or RESET ALL would split the transaction, so the SQL was not "
            "sent: begin and end local transactions through the ORM, and reset settings by name",
        )
    ),
    "untracked-savepoint": (
        Problem(
            "transaction-control",
            "a savepoint command has a parameter or is embedded in a longer SQL string, so it was not sent: send "
            "SAVEPOINT, RELEASE and ROLLBACK TO as separate statements, with the name in their text",
        )
    ),
    "notify": (
        Problem(
            "cannot-prepare",
            "PostgreSQL cannot prepare NOTIFY or LISTEN: have the receiver poll a table instead, as described in "
            "docs/guides/job-queues.md for job queues",
        )
    ),
    "session-lock": (
        Problem(
            "session-lock",
            "this session lock would be released before the global commit, and so would protect nothing: use a row "
            "lock (SELECT ... FOR UPDATE). In PostgreSQL, you can also send the lock and the unlock as separate "
            "statements",
        )
    ),
}


def sql_text(query: Any, driver: Any) -> str:
    """Return the SQL of a query. ``driver`` is the connection or cursor that will send it."""
    if hasattr(query, "as_string"):  # built with psycopg's sql module
        return str(query.as_string(driver))
    if hasattr(query, "interpolations") and "psycopg.sql" in sys.modules:  # a template string
        return str(sys.modules["psycopg.sql"].as_string(query, driver))
    return query.decode(errors="replace") if isinstance(query, bytes | bytearray) else str(query)


def _parameters(query: Any, args: tuple[Any, ...], options: dict[str, Any]) -> object:
    """Return the parameters that follow a query, which the drivers name differently."""
    if hasattr(query, "interpolations"):  # ``sql_text`` has filled them in
        return None
    named = (options[name] for name in ("params", "vars", "args", "parameters") if name in options)
    return args[0] if args else next(named, None)


def _driver_setting(name: str) -> Any:
    """Return a property for a setting that affects no results, so that all checkouts can share it."""

    def assign(self: Connection, value: object) -> None:
        if self.branch.connected:  # otherwise another request may be using the driver's connection
            setattr(self._driver, name, value)

    return property(lambda self: getattr(self._driver, name), assign)


class Connection:
    """One checkout of the branch's connection, which looks like a private connection to the application."""

    prepare_threshold = _driver_setting("prepare_threshold")
    prepared_max = _driver_setting("prepared_max")

    def __init__(self, request: Request, scheduler: Scheduler, autocommit: bool) -> None:
        self.request = request
        self.branch = scheduler.branch
        self._scheduler = scheduler
        self._follow_branch()
        if not self.branch.has_begun:
            self.branch.call.after_reconnect.append(self._follow_branch)
        self._transaction: LocalTransaction | None = None
        self._checkout = Checkout(opened_after=scheduler.last_values.statements)
        scheduler.checkouts.add(self._checkout)
        # Called after each successful statement.
        self.on_statement: Callable[[Statement, CursorCall], None] | None = None

        # As in psycopg, these attributes apply to the next transaction.
        self.autocommit = autocommit
        self.isolation_level: object = None
        self.read_only = False

        # In MariaDB and MySQL, SET TRANSACTION outside a transaction sets the level of the next one.
        self._next_isolation: Isolation | None = None

    def _follow_branch(self) -> None:
        """Use the branch's present connection, which changes if its begin has to wait for maintenance."""
        self._driver = self.branch.lease.connection

    def __getattr__(self, name: str) -> Any:
        """Forward other attributes to the driver's connection, but keep their SQL from escaping the branch."""
        attribute = getattr(self._driver, name)
        if name in _REFUSED_METHODS:
            raise Error(
                Problem(
                    "unsupported-driver-feature",
                    f"the driver's {name} cannot be part of a run: use an ordinary ORM transaction",
                )
            )

        if name in _RAW_METHODS:
            self.lend_driver()
        elif name in _SESSION_METHODS:
            self.lend(Statement({"session"}))
        else:
            return attribute
        return getattr(self._driver, name)  # the begin may have replaced the connection

    @property
    def readonly(self) -> bool:
        """psycopg2's name for ``read_only``."""
        return self.read_only

    @readonly.setter
    def readonly(self, value: bool) -> None:
        self.read_only = value

    def lend(self, statement: Statement = _UNSEEN) -> None:
        """Get ready for a driver operation that bypasses this proxy.

        Normally, the first statement sent through the proxy begins the branch and sets the local transaction's
        savepoint. A driver operation that came first would run outside the branch and commit immediately. This method
        therefore performs the same setup as if ``statement`` were about to run.
        """
        # With asyncpg, SQLAlchemy delays BEGIN until it runs the transaction's first statement. If the application uses
        # the driver directly before that statement, the operation normally runs in autocommit mode. To match that
        # behavior, keep such an operation out of the open local transaction.
        is_unused = not (self._transaction and self._transaction.last_statement)
        with self.statement(statement, autocommit=is_unused and "asyncpg" in type(self._driver).__name__):
            pass

    def lend_driver(self) -> None:
        """Call ``lend``, and record that the application is about to send SQL that the library cannot inspect.

        That SQL might change the session. If the branch is kept open in a hold, the next call to the service will fail
        rather than inherit unknown settings.
        """
        self.lend()
        self.branch.unrestorable_session = (
            "that call used the underlying driver connection, where the library cannot see a SET: send its statements "
            "through the ORM's connection, or make it the last call to this service"
        )

    def for_cursor(self, driver: Callable[[], Any], is_used: bool) -> Any:
        """Return the value of ``cursor.connection``: the real connection (``driver()``) if that is safe, or this proxy.

        ``is_used`` says whether the cursor has executed a statement.
        """
        # Reading ``cursor.connection`` before the first statement suggests that the application wants to send SQL
        # directly. Later accesses usually come from the ORM, which only collects the server's notices.
        if not is_used:
            self.lend()
        if self.request.hold:
            # The branch stays open for later calls, which would inherit any SET sent on the raw connection.
            return self

        self._scheduler.note_exposed_driver()
        return driver()

    def cursor(self, *args: Any, **options: Any) -> Cursor:
        if not self.branch.connected:  # another request may be using the driver's connection by now
            self.request.state.check()

        # With an asyncio driver, a positional argument can only ask SQLAlchemy for a server-side cursor.
        blocks = self.branch.database.blocks
        reopen = functools.partial(self._open_cursor, args if blocks else (), options)
        cursor = reopen()

        psycopg2 = sys.modules.get("psycopg2.extensions")
        kind = _psycopg2_cursor_class(psycopg2.cursor) if psycopg2 and isinstance(cursor, psycopg2.cursor) else Cursor
        proxy = kind(self, cursor, reopen)
        if (any(args) and not blocks) or asks_to_stream(
            self._driver, args or (vars(self).get("cursorclass"),), options
        ):
            proxy.expect_streaming()
        return proxy

    def _open_cursor(self, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Open a driver's cursor, of the kind that the application has set on this checkout, if any.

        Those settings stay on this proxy, because on the driver they would change the rows of other checkouts.
        """
        own = vars(self)
        if own.get("cursorclass") and not (args or options):
            args = (own["cursorclass"],)
        if own.get("row_factory"):
            options = {"row_factory": own["row_factory"], **options}

        factory = own.get("cursor_factory")
        if factory and not hasattr(self._driver, "row_factory"):  # psycopg2
            return buffered_cursor(
                self._driver, args, options if len(args) > 1 else {"cursor_factory": factory, **options}
            )

        cursor = buffered_cursor(self._driver, args, options)
        if factory:  # psycopg's ``cursor`` does not take a factory
            usual, cursor = cursor, factory(self._driver, row_factory=cursor.row_factory)
            cursor.format = usual.format
        return cursor

    def execute(self, *args: Any, **options: Any) -> Cursor:
        cursor = self.cursor()
        cursor.execute(*args, **options)
        return cursor

    def begin(self) -> LocalTransaction:
        """Return the open local transaction, or a new one. Nothing is sent until its first statement."""
        self._transaction = self._transaction or self._new_transaction(Scope(self.request.open_scopes))
        return self._transaction

    def commit(self) -> None:
        self._end(commit=True)

    def rollback(self) -> None:
        self._end(commit=False)

    def note_silent_rollback(self, savepoint: str | None) -> None:
        """Record that the ORM is about to roll back a transaction or savepoint without telling the application."""
        if transaction := self._transaction:
            by_name = {each.name.strip('"`'): each for each in transaction.savepoints}
            to = by_name.get(savepoint or "")
            self._scheduler.savepoints.note_silent_rollback(transaction, to)

    def note_failed_batch(self) -> None:
        """Record that the database has rejected a row in psycopg2's ``executemany``.

        In autocommit mode, that driver commits each row. Here all rows share a savepoint, so the earlier ones are lost.
        """
        if self._commits_each_statement:
            state = self.request.state
            state.before_vote.append(lambda: state.forbid(_LOST_BATCH))

    def close(self) -> None:
        self._scheduler.checkouts.discard(self._checkout)
        self.rollback()

    def _new_transaction(self, scope: Scope | None) -> LocalTransaction:
        isolation = self._next_isolation or parse_level(self.isolation_level)
        self._next_isolation = None

        # psycopg and asyncpg request read-only mode in BEGIN, which an autocommit statement (no scope) does not have.
        read_only = self.read_only and (scope is not None or self._is_psycopg2)
        return LocalTransaction(self._checkout, scope, isolation, read_only)

    @property
    def _is_psycopg2(self) -> bool:
        psycopg2 = sys.modules.get("psycopg2.extensions")
        return psycopg2 is not None and isinstance(self._driver, psycopg2.connection)

    def _end(self, commit: bool) -> None:
        transaction, self._transaction = self._transaction, None
        if transaction:
            self._scheduler.savepoints.end(transaction, commit)

    @property
    def _commits_each_statement(self) -> bool:
        return self.autocommit and not self._transaction

    def statement(
        self,
        statement: Statement,
        autocommit: bool = False,
        rows: Callable[[], int] = lambda: -1,
        parameters: object = UNBOUND,
        carrier: Carrier | None = None,
    ) -> AbstractContextManager[None]:
        """Return a context manager in which the driver may run a statement. Raise if the statement is forbidden.

        With ``autocommit``, the statement runs in a local transaction of its own, whatever the connection's mode.
        ``rows`` returns the driver's row count afterwards. ``parameters`` are needed for a read to wait. If
        there is a ``carrier``, the block must run the statement through it.
        """
        request = self.request
        request.state.check()

        # Reject use from another request or from inside ``outside()``: the statement would wrongly join this run.
        if context.get() not in (request, None):
            raise Error(
                Problem(
                    "connection-shared", "this session or connection takes part in a run: open another for other work"
                ),
                request.id,
            )
        for trait, refusal in _REFUSALS.items():
            if trait in statement.traits:
                raise request.state.forbid(refusal)

        transaction = self._new_transaction(None) if autocommit or self._commits_each_statement else self.begin()
        if transaction.scope:
            transaction.scope.enter()
        return self._scheduler.statement(transaction, statement, rows, parameters, carrier)

    def stream(self, statement: Statement, execute: Callable[[Any], Any]) -> Stream | None:
        """Stream a query's rows if it runs in its own local transaction's savepoint. Call this inside ``statement``.

        ``execute`` runs the query on the driver's connection, and returns its server-side cursor.
        """
        transaction = self._transaction
        has_own_factory = vars(self).get("row_factory") or vars(self).get("cursor_factory")
        if not transaction or transaction is not self._scheduler.savepoints.current or has_own_factory:
            return None

        on_buffered = functools.partial(note_buffered, id=self.request.id, place=call_site())
        return self._scheduler.stream(transaction, statement, execute(self._driver), on_buffered)

    def ask_mode(self) -> str | None:
        """Return the session's mode for strings. If it cannot answer, the next statement will report the problem."""
        with self.branch.lock:
            self.request.state.check()
            self.branch.check()
            self.branch.flush()
            try:
                return str(self.branch.query(select_mode(self.branch.dialect.has_postgres_syntax))[0][0])
            except Exception:  # as in an aborted transaction
                return None

    def control(self, statement: Statement) -> bool:
        """Emulate a transaction control statement. Return False if it must be sent to the database instead."""
        if modes := _SET_TRANSACTION.fullmatch(statement.outline):
            return self._set_transaction(parse_level(modes["level"]), modes["access"])
        if self._commits_each_statement:
            # MariaDB and MySQL forget such a savepoint at once. In the branch, it would stay.
            return statement.outline.startswith("savepoint ") and self.branch.dialect.replaces_savepoints
        if statement.outline == "begin ":  # sent by SQLAlchemy's documented workaround for SQLite
            return not self.begin().last_statement
        return statement.savepoint is not None and self._savepoint(*statement.savepoint)

    def _set_transaction(self, isolation: Isolation | None, access: str | None) -> bool:
        """Emulate SET TRANSACTION. Return False if the statement must also be sent to the database.

        ``access`` is "only" for READ ONLY, "write" for READ WRITE, or None if the statement specifies neither.
        """
        # Outside a transaction, PostgreSQL ignores the command, while MariaDB and MySQL apply it to the next
        # transaction.
        if self._commits_each_statement:
            if not self.branch.dialect.set_transaction_applies_to_next:
                return True
            self._next_isolation = isolation
            return not access

        transaction = self.begin()
        transaction.isolation = isolation or transaction.isolation

        # The library applies READ ONLY or READ WRITE just before the transaction's first statement. A change after that
        # point must be sent to the database.
        if access and transaction.last_statement:
            return False
        if access:
            transaction.read_only, transaction.read_write = access == "only", access == "write"
        return True

    def _savepoint(self, verb: str, name: str) -> bool:
        """Emulate SAVEPOINT, RELEASE or ROLLBACK TO. Return False if the database should reject it instead."""
        savepoints, transaction = self._scheduler.savepoints, self.begin()
        savepoints.streams.finish()
        if transaction.aborted and verb != "rollback":
            return False  # let PostgreSQL report the error
        if verb == "savepoint":
            savepoints.set_savepoint(transaction, name)
            return True

        indexes = [i for i, savepoint in enumerate(transaction.savepoints) if savepoint.name == name]
        if not indexes:
            return False  # let the database report the unknown savepoint
        (savepoints.release_savepoint if verb == "release" else savepoints.roll_back_to)(transaction, indexes[-1])
        return True


class Cursor:
    """Wraps a driver's cursor, so that every statement goes through ``Connection.statement``."""

    # Lets the Django adapter recognize this proxy. isinstance would not work, because Django wraps the cursor again.
    concordat_joined = True
    _connection: Connection
    _cursor: Any
    _last: Statement | None
    _should_stream: bool
    _open_server_cursor: OpenServerCursor | None
    _stream: Stream | None  # the latest result, if it was streamed
    # What is needed to open the cursor again, if the begin replaces its connection.
    _driver: Any
    _reopen: Callable[[], Any]
    _assigned: dict[str, object]

    def __init__(self, connection: Connection, cursor: Any, reopen: Callable[[], Any]) -> None:
        # Bypass __setattr__, which forwards to the driver's cursor.
        vars(self).update(_connection=connection, _cursor=cursor, _last=None, _should_stream=False)
        vars(self).update(_driver=connection._driver, _reopen=reopen, _assigned={})
        vars(self).update(_open_server_cursor=None, _stream=None)

    def _current(self) -> Any:
        """Return the driver's cursor, after moving it to the branch's present connection."""
        if self._driver is not self._connection._driver:
            vars(self).update(_cursor=self._configure(self._reopen()), _driver=self._connection._driver)
        return self._cursor

    def _configure(self, cursor: Any) -> Any:
        for name, value in self._assigned.items():
            setattr(cursor, name, value)
        return cursor

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._stream or self._cursor, name)
        if name == "adapters":  # another cursor would lack those that the application registers
            vars(self)["_open_server_cursor"] = None
        if name == "connection":
            return self._connection.for_cursor(lambda: self._current().connection, is_used=self._last is not None)
        if name in _COPY_METHODS:
            return lambda *args, **options: self._run(_UNSEEN, name, *args, **options)
        if name == "callproc":
            return self._call_procedure
        return attribute

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._cursor, name, value)
        self._assigned[name] = value

    def __iter__(self) -> Iterator[Any]:
        yield from self._stream or self._cursor

    def __next__(self) -> Any:
        return next(self._stream or self._cursor)

    def __enter__(self) -> Cursor:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def expect_streaming(self, open_server_cursor: OpenServerCursor | None = None) -> None:
        """Record that the application has asked for a cursor that streams its rows. Only an ORM's cursors really do."""
        vars(self).update(_should_stream=True, _open_server_cursor=open_server_cursor)

    def execute(self, query: Any, *args: Any, **options: Any) -> Any:
        statement = vars(self)["_last"] = self._analyze(query, args[0] if args else options.get("params"))
        if self._connection.control(statement):
            self._connection.branch.database.note_unsent_statement()
            return None
        return self._run(statement, "execute", query, *args, **options)

    def executemany(self, query: Any, *args: Any, **options: Any) -> Any:
        return self._run(self._analyze(query), "executemany", query, *args, **options)

    def _call_procedure(self, procname: str, *args: Any, **options: Any) -> Any:
        return self._run(self._analyze(f"CALL {procname}()"), "callproc", procname, *args, **options)

    def stream(self, query: Any, *args: Any, **options: Any) -> Iterator[Any]:
        # Fetch all rows now, because an unfinished stream would block the request's other statements.
        with self._connection.statement(self._analyze(query), parameters=_parameters(query, args, options)):
            rows = list(self._current().stream(query, *args, **options))
        note_buffered(len(rows), self._connection.request.id)
        return iter(rows)

    @contextmanager
    def copy(self, *args: Any, **options: Any) -> Iterator[Any]:
        with self._connection.statement(_UNSEEN), self._current().copy(*args, **options) as copy:
            yield copy

    def close(self) -> None:
        self._close_stream()
        branch = self._connection.branch
        may_have_more_results = branch.dialect.has_late_results and self._last and "write" in self._last.traits
        if not may_have_more_results:
            self._cursor.close()
            return

        # In MariaDB and MySQL, a statement such as CALL can return several results. The driver reads any unread results
        # when the cursor is closed. If one of them is an error, the ORM would swallow it, so the library must fail the
        # run itself.
        #
        # With an async driver, skip the branch's lock. The lock would have to be awaited, and SQLAlchemy may close the
        # cursor from code that cannot await.
        with branch.lock if branch.database.blocks else nullcontext():
            try:
                self._cursor.close()
            except Exception as error:
                branch.notice(error, "statement")
                branch.notice_loss(error)
                raise branch.scope.forbid(
                    Problem("ignored-error", f"a statement failed after its first result: {error}"), error
                ) from error

    def _close_stream(self) -> None:
        if self._stream:
            self._stream.close()
            vars(self)["_stream"] = None

    def _analyze(self, query: Any, parameters: object = None) -> Statement:
        sql, dialect = sql_text(query, self._cursor), self._connection.branch.dialect
        record_statement(sql, dialect.has_postgres_syntax)
        statement = analyze(sql, dialect, parameters)
        return analyze(sql, dialect, parameters, self._connection.ask_mode()) if statement.needs_mode else statement

    def _changed_rows(self) -> int:
        """Return the last statement's row count, or -1 if it is unknown."""
        # SQLite, which only test mode accepts, counts the rows of a RETURNING clause as they are fetched.
        if self._connection.branch.dialect is UNSUPPORTED and self._cursor.description:
            return -1
        return getattr(self._cursor, "rowcount", -1)

    def _run(self, statement: Statement, method: str, /, *args: Any, **options: Any) -> Any:
        vars(self)["_last"] = statement
        parameters = _parameters(args[0], args[1:], options) if method == "execute" else UNBOUND

        def call() -> object:
            return getattr(self._current(), method)(*args, **options)

        def call_on_server(driver: Any) -> Any:
            assert self._open_server_cursor
            cursor = self._configure(self._open_server_cursor(driver, cursor_name()))
            try:
                cursor.execute(*args, **options)
            except Exception:
                with suppress(Exception):
                    cursor.close()
                raise
            return cursor

        self._close_stream()
        may_stream = self._open_server_cursor and method == "execute" and can_stream(self._driver, statement)
        carrier = Carrier(call) if not may_stream and can_carry(self._cursor, statement, parameters) else None
        with self._connection.statement(statement, rows=self._changed_rows, parameters=parameters, carrier=carrier):
            if may_stream and (stream := self._connection.stream(statement, call_on_server)):
                vars(self)["_stream"], result = stream, self._cursor
            else:
                result = carrier.finish() if carrier else call()

        if self._should_stream and not self._stream:
            note_buffered(self._changed_rows(), self._connection.request.id)
        if self._connection.on_statement:
            self._connection.on_statement(statement, (method, args, options))
        return self if result is self._cursor else result


@functools.cache
def _psycopg2_cursor_class(base: Any) -> type[Cursor]:
    """Return a Cursor class that also inherits from psycopg2's cursor, as psycopg2's C functions require.

    Those functions use the cursor to quote identifiers in composed SQL, and to register types. Everything else is
    delegated to the wrapped cursor.
    """
    own = {*vars(Cursor), *Cursor.__annotations__, *vars(object)}

    class Psycopg2Cursor(Cursor, base):  # type: ignore[misc]
        def __init__(self, connection: Connection, cursor: Any, reopen: Callable[[], Any]) -> None:
            Cursor.__init__(self, connection, cursor, reopen)
            base.__init__(self, cursor.connection)

            # register_type adds converters to this object. Share them with the wrapped cursor, which reads the rows.
            if cursor.string_types is None:
                cursor.string_types = {}
            base.string_types.__set__(self, cursor.string_types)
            self._assigned["string_types"] = cursor.string_types

        def executemany(self, query: Any, *args: Any, **options: Any) -> Any:
            try:
                return Cursor.executemany(self, query, *args, **options)
            except Exception as error:
                if error_code(error):
                    self._connection.note_failed_batch()
                raise

        def __getattribute__(self, name: str) -> Any:
            return object.__getattribute__(self, name) if name in own else self.__getattr__(name)

    return Psycopg2Cursor
