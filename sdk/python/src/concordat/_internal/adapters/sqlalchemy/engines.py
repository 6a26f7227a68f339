"""Makes a SQLAlchemy engine participate in distributed transactions.

All of a request's work in one database must run in one database transaction, the branch. Every checkout from a wrapped
engine therefore returns a proxy for the same connection. In a *hold*, that connection even serves several consecutive
calls to the service. Applications often set a tenant in pool listeners, so the library fires the pool's events for each
checkout, as if the connection had really come from the pool.

SQLAlchemy's events can observe a checkout but cannot replace it. The library therefore replaces the pool's class with a
subclass that relies on SQLAlchemy internals.
"""

import asyncio
import copy
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import sqlalchemy.pool
from sqlalchemy import Engine, NullPool, Pool, PoolResetState, QueuePool, exc, util

from ...branch.dialect import UNSUPPORTED, Dialect
from ...branch.driver import Lease, PoolTimeoutError, query
from ...branch.mysql import MYSQL
from ...branch.pool import Database
from ...branch.postgres import POSTGRES
from ...branch.scope import RunState
from ...branch.statement import Statement
from ...context import OUTSIDE, Bound
from ...localtx.overlap import Scheduler
from ...localtx.scope import Scope
from ...localtx.transaction import LocalTransaction
from ...request import testmode
from ...request.context import check_strict, current
from ...request.handover import check_handover
from ...request.request import Request, has_wrapped
from ...runtime import Asyncio, Runtime
from ...wire.errors import Error
from ...wire.problem import Problem, problem_of
from .. import versions
from ..dbapi import Connection, Cursor, CursorCall
from ..ordinary import note_ordinary
from ..overrides import overridden
from . import survey

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine


# The supported drivers. The library depends on how each one reports errors and manages transactions.
_DRIVERS: dict[str, Dialect] = {
    "psycopg": POSTGRES,
    "psycopg2": POSTGRES,
    "asyncpg": POSTGRES,
    "mysqldb": MYSQL,
    "pymysql": MYSQL,
    "aiomysql": MYSQL,
    "asyncmy": MYSQL,
}


# The time limit, in seconds, for the library's current pool checkout.
_pool_wait: ContextVar[float] = ContextVar("concordat_pool_wait", default=float("inf"))


def wrap[EngineT: (Engine, AsyncEngine)](
    engine: EngineT, *, participant: str | None = None, strict: bool = False, delay_commit_listeners: bool | None = None
) -> EngineT:
    """Make an engine participate in transactions, and return it. Outside a transaction, it works as before.

    Args:
        engine: An Engine or AsyncEngine for PostgreSQL, MySQL or MariaDB (experimental). Test mode accepts other
            databases too.
        participant: The participant's name. Required only if the database has several participants.
        strict: Reject work that is neither in a transaction nor inside ``concordat.outside()``, so that code which has
            lost its context cannot commit separately.
        delay_commit_listeners: How to treat a session's ``after_commit`` listeners in a transaction. By default,
            committing a session that has listeners fails the transaction. If True, the listeners run after the global
            commit, and must keep their data on the session, for example in ``session.info``. If False, they run at the
            local commit, and must defer their side effects with ``concordat.after_commit``.

    Raises:
        ValueError: The driver is not supported, or the engine is already wrapped.
    """
    sync = engine if isinstance(engine, Engine) else engine.sync_engine
    if wrapped_database(sync):
        raise ValueError(Problem("cannot-wrap", "the engine or its pool is already wrapped"))
    if sync.driver not in _DRIVERS and not testmode.active:
        raise ValueError(_refusal(sync))
    _check_internals(sync)
    has_wrapped.set()
    if testmode.survey_file():
        survey.install()

    dialect: Any = sync.dialect
    database = (_AsyncEngine if dialect.is_async else _Engine)(sync, participant, delay_commit_listeners)
    sync.pool.__class__ = _joining(type(sync.pool), database, strict)  # Engine.dispose reuses this class

    _intercept(dialect, "do_begin", _begin)
    _intercept(dialect, "set_isolation_level", _set_isolation_level)
    if database.dialect.read_only:
        _intercept(dialect, "set_readonly", _set_readonly)
    for name in "do_execute", "do_execute_no_params", "do_executemany":
        _watch_ordinary(dialect, name, database)
    _allow_streaming(dialect)
    return engine


def wrapped_database(engine: Engine) -> _Engine | None:
    return getattr(engine.pool, "_concordat", None)


def _refusal(engine: Engine) -> Problem:
    return Problem(
        "cannot-wrap",
        f"{engine.name}+{engine.driver} cannot take part: use PostgreSQL, MariaDB or MySQL with one of "
        f"{', '.join(_DRIVERS)}. In a test, turn on concordat.testing before the engine is wrapped. If all its writes "
        "may commit independently, do not wrap this engine, and use it in concordat.outside()",
    )


def _check_internals(engine: Engine) -> None:
    """Raise RuntimeError if this version of SQLAlchemy lacks a private attribute that the adapter relies on."""
    fairy = getattr(sqlalchemy.pool, "_ConnectionFairy", None)
    parts = [(engine.dialect, "_on_connect_isolation_level"), (fairy, "_close_special"), (fairy, "_connection_record")]
    parts.append((engine.pool, "_creator"))
    if isinstance(engine.pool, QueuePool):
        parts += [(engine.pool, "_timeout"), (engine.pool, "_max_overflow")]

    if missing := [name for owner, name in parts if not hasattr(owner, name)]:
        raise RuntimeError(Problem("unsupported-framework", f"{versions.needs('sqlalchemy')}, which lacks {missing}"))


class _Engine(Database):
    """The library's view of a wrapped engine with a blocking driver."""

    def __init__(self, engine: Engine, participant: str | None, delay_commit_listeners: bool | None) -> None:
        super().__init__(_DRIVERS.get(engine.driver, UNSUPPORTED), participant, _refusal(engine))
        self.engine = engine
        self.delay_commit_listeners = delay_commit_listeners
        # The server, database and user of the first connection. If checkouts can reach different databases (see
        # ``may_route``), later connections are checked against this value. Otherwise it stays None.
        self._destination: object = None
        if engine.url.database:
            self.address = "sqlalchemy", engine.url.host, engine.url.port, engine.url.database

    def explain_twin(self, other: Database) -> Problem:
        return Problem(
            "second-call",
            f"two engines reach the database {self.engine.url.database!r}, where they cannot share a transaction. Use "
            "only one engine while concordat.in_transaction() is true. As a last resort, use a replica in "
            "concordat.outside(): it then misses the writes of the transaction, its own writes commit independently, "
            "and a serializable transaction does not validate its reads",
        )

    @property
    def may_route(self) -> bool:
        """Whether different checkouts may lead to different databases.

        Multi-tenant applications route checkouts by using a NullPool, which opens a new connection each time. A
        ``creator`` function or ``do_connect`` listener then picks the tenant's database.
        """
        pool = self.engine.pool
        if not isinstance(pool, NullPool) or not self.dialect.destination:
            return False
        has_creator = getattr(pool._creator, "__module__", None) != sqlalchemy.create_engine.__module__
        return has_creator or bool(self.engine.dialect.dispatch.do_connect)

    def pool_size(self) -> int | None:
        pool = self.engine.pool
        if isinstance(pool, QueuePool):
            return pool.size() + pool._max_overflow if pool._max_overflow >= 0 else None
        # These pools share a single connection between requests.
        return 1 if isinstance(pool, sqlalchemy.StaticPool | sqlalchemy.SingletonThreadPool) else None

    def lease(self, wait: float) -> Lease:
        token = _pool_wait.set(wait)
        try:
            pooled = self.engine.pool.connect()
        except exc.TimeoutError as error:
            raise PoolTimeoutError from error
        finally:
            _pool_wait.reset(token)

        lease = Lease(pooled.dbapi_connection, pooled.close, pooled.invalidate, pooled, set_aside=pooled.close)
        if self.may_route:
            try:
                self._check_destination(lease.connection)
            except BaseException:
                lease.discard()
                raise
        return lease

    def _check_destination(self, connection: Any) -> None:
        destination = query(connection, self.dialect.destination)
        self._destination = self._destination or destination
        if destination != self._destination:
            raise Error(
                Problem(
                    "tenant-changed",
                    "the engine's creator or do_connect listener chose a different database, user or schema, but a "
                    "request has one connection for each engine: use one engine for each",
                )
            )


class _AsyncEngine(_Engine):
    """An engine with an asyncio driver. Its blocking-style code runs in SQLAlchemy's greenlets."""

    blocks = False

    def new_lock(self, state: RunState) -> AbstractContextManager[object]:
        if not isinstance(state.runtime, Asyncio) or state.runtime.loop is not asyncio.get_running_loop():
            raise state.forbid(
                Problem(
                    "wrong-context",
                    "an asyncio engine needs the ASGI middleware or an async transaction function on its loop",
                )
            )
        return _GreenletLock()

    def worker(self) -> object:
        return asyncio.current_task()

    def wait(self, future: Future[None], seconds: float) -> None:
        util.await_only(asyncio.wait([asyncio.wrap_future(future)], timeout=seconds))

    def note_unsent_statement(self) -> None:
        util.await_only(asyncio.sleep(0))  # SQLAlchemy raises AwaitRequired if a statement never awaits

    def interrupter(self, connection: Any) -> Callable[[], object] | None:
        task = asyncio.current_task()
        return task.cancel if task else None

    async def run[T](self, runtime: Runtime, function: Callable[[], T]) -> T:
        return await util.greenlet_spawn(function)


class _GreenletLock(AbstractContextManager[None]):
    """An asyncio lock that blocking-style code can acquire from inside a SQLAlchemy greenlet."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    def __enter__(self) -> None:
        util.await_only(self._lock.acquire())

    def __exit__(self, *exception: object) -> None:
        self._lock.release()


def _joining(base: type[Pool], database: _Engine, strict: bool) -> type[Pool]:
    """Return a pool subclass that hands out the branch's connection during a transaction."""

    def connect(pool: Pool) -> Any:
        if request := current():
            return _check_out(pool, database, request)
        if strict:
            check_handover()  # this also fails the run
            check_strict()
        return base.connect(pool)

    members = {"connect": connect, "_concordat": database, "__module__": base.__module__}

    # QueuePool has no per-checkout timeout, so make its pool-wide timeout respect ``_pool_wait``.
    if issubclass(base, QueuePool):
        members["_timeout"] = property(
            lambda pool: None if (t := vars(pool)["_timeout"]) is None else min(t, _pool_wait.get()),
            lambda pool, timeout: vars(pool).update(_timeout=timeout),
        )
    return type(base.__name__, (base,), members)


def _check_out(pool: Pool, database: _Engine, request: Request) -> PooledConnection:
    """Return a new proxy for the request's branch, acquiring the real connection on first use."""
    if database.may_route:
        # This engine may route each tenant to a different database. The ``database`` object records the destination of
        # its first connection. Different requests may serve different tenants, so give each request or hold its own
        # copy of that object.
        #
        # Later checkouts reuse the first connection, which would be wrong if the application had switched tenants in
        # the meantime. To detect a switch, open a trial connection and let ``lease`` verify that it reaches the same
        # database.
        database = (request.hold or request).storage.setdefault(database, copy.copy(database))
        if database._destination:
            try:
                with Bound(OUTSIDE):
                    database.lease(request.state.remaining()).release()  # checks where this checkout would be routed
            except Error as error:
                raise request.state.forbid(problem_of(error)) from None

    connection = PooledConnection(request, request.join(database, database.lease), autocommit=True)
    branch = connection.branch

    # Pool listeners may set a tenant on every checkout, but only the request's first checkout reaches the real pool.
    # For later ones, fire the events as if the connection had been returned and checked out again.
    is_first = request.storage.setdefault(branch, connection) is connection
    try:
        if request.hold:
            _check_out_in_hold(pool, connection, is_first)
        elif not is_first:
            record = branch.lease.pooled._connection_record
            pool.dispatch.checkin(connection, record)
            pool.dispatch.checkout(connection, record, connection)
    except BaseException:
        connection.close()
        raise

    # Honor create_engine(isolation_level="AUTOCOMMIT").
    connection.autocommit = getattr(database.engine.dialect, "_on_connect_isolation_level", None) == "AUTOCOMMIT"
    return connection


@dataclass
class _ListenerState:
    """A snapshot of the state that pool listeners saw when they configured a held connection."""

    variables: Context
    info: dict[Any, Any]
    record_info: dict[Any, Any]

    @staticmethod
    def of(connection: PooledConnection) -> _ListenerState:
        return _ListenerState(copy_context(), dict(connection.info), dict(connection.record_info))


def _check_out_in_hold(pool: Pool, connection: PooledConnection, begins_call: bool) -> None:
    """Fire the pool's events on a held connection. ``begins_call`` is True for the first checkout of a call.

    The connection does not return to the pool between calls. To let the listeners remove one call's tenant and set the
    next call's, this function simulates a checkin followed by a checkout.
    """
    branch, request = connection.branch, connection.request
    assert request.hold
    states, record = request.hold.storage, branch.lease.pooled._connection_record

    # On the hold's very first checkout, the real pool has already called the listeners, so no events are needed.
    #
    # With a NullPool, the listeners expect a new connection for every checkout. They cannot reconfigure this connection
    # for another call, so set ``unrestorable_session`` to make the hold's next call fail.
    if begins_call and not branch.has_earlier_calls:

        def remember() -> None:
            states[branch.lease.pooled._connection_record] = _ListenerState.of(connection)

        remember()
        branch.call.after_reconnect.append(remember)
        if _configures_new_connections(pool):
            branch.unrestorable_session = (
                "the listeners of its NullPool expect a new connection for each use: set the tenant with SET LOCAL in "
                "the session's after_begin event, or use a QueuePool with a checkin listener that resets it"
            )
        return

    def check_in() -> None:
        with Bound(request):
            pool.dispatch.reset(connection, record, PoolResetState(True, False, True))
            pool.dispatch.checkin(connection, record)

    # In PostgreSQL, the library restores the session's settings after each call, using the values from the first
    # checkout. A listener may have noted in ``connection.info`` which tenant it last set, in order to skip a redundant
    # SET. Reset ``info`` and ``record_info`` too, or the listener could skip a SET that is now needed.
    state, restores_settings = states[record], branch.saves_settings
    if begins_call and restores_settings:
        for actual, saved in (connection.info, state.info), (connection.record_info, state.record_info):
            actual.clear()
            actual.update(saved)

    unrestorable = branch.unrestorable_session
    try:
        with nullcontext() if restores_settings else _keeping_user_variables(connection, begins_call):
            # Run the checkin listeners with the context variables of the request that configured the session, because a
            # listener might skip its cleanup unless it finds a tenant in those variables.
            (state.variables.copy() if begins_call else copy_context()).run(check_in)
            pool.dispatch.checkout(connection, record, connection)
    except Exception as error:  # fail the run, or the handler could catch the error and use the wrong tenant
        raise request.state.forbid(
            Problem("tenant-changed", f"a pool listener failed on the held session: {error}"), error
        ) from error

    # In MariaDB and MySQL, a SET normally makes the hold's next call fail, because the library cannot undo the change.
    # The listeners' statements are exempt, since the listeners undo their own changes, as they do between any two
    # requests.
    if not restores_settings:
        branch.unrestorable_session, states[record] = unrestorable, _ListenerState.of(connection)


@contextmanager
def _keeping_user_variables(connection: PooledConnection, begins_call: bool) -> Iterator[None]:
    """Preserve the MariaDB or MySQL user variables set by pool listeners from one call to the next.

    At the end of each call, the library resets user variables to the values that they had at the first checkout. The
    listeners are unaware of this reset, which could cause the following bug:

    1. A listener sets @tenant for call 1.
    2. The listener clears @tenant for call 2.
    3. After call 2, the library resets @tenant to call 1's tenant.
    4. The listener assumes that @tenant is still clear, so call 3 runs as the wrong tenant.

    To prevent this, the library records the listeners' statements and replays them at the start of each call.
    """
    branch = connection.branch
    assert connection.request.hold
    sent: list[CursorCall] = connection.request.hold.storage.setdefault(branch.lease.pooled, [])

    for method, args, options in sent if begins_call else ():
        with connection.cursor() as cursor:
            getattr(cursor, method)(*args, **options)

    def remember(statement: Statement, call: CursorCall) -> None:
        """Record a statement that may change the session. A repeated statement moves to the end of the list."""
        may_call_function = "( " in statement.outline
        if (statement.traits or may_call_function) and not statement.is_dml:
            sent[:] = [*(earlier for earlier in sent if earlier != call), call]
            branch.settings.changed_session = True  # discard the connection later: its variables may be stale

    connection.on_statement = remember
    try:
        yield
    finally:
        connection.on_statement = None


def _configures_new_connections(pool: Pool) -> bool:
    """Return whether the pool is a NullPool with application listeners, which expect a fresh session every time."""
    listeners = [*pool.dispatch.connect, *pool.dispatch.checkout] if isinstance(pool, NullPool) else []
    return any(not getattr(listener, "__module__", "").startswith("sqlalchemy.") for listener in listeners)


class PooledConnection(Connection):
    """A connection proxy that also implements SQLAlchemy's PoolProxiedConnection interface."""

    is_detached = False

    def __init__(self, request: Request, scheduler: Scheduler, autocommit: bool) -> None:
        super().__init__(request, scheduler, autocommit)
        self.is_valid = True
        self.session_scope: Scope | None = None  # tracks the calls made in the owning ORM session's transaction
        # For each session that has used this connection, the function that postpones its commit listeners. All are
        # called after each local commit.
        self.after_commit: dict[object, Callable[[], None]] = {}
        # The transaction that the latest ``rollback`` ended, for ``_close_special``.
        self._rolled_back: LocalTransaction | None = None

    def _follow_branch(self) -> None:
        super()._follow_branch()
        self._pooled = pooled = self.branch.lease.pooled
        self.info, self.record_info = pooled.info, pooled.record_info
        # SQLAlchemy registers finalize callbacks to reset connection options at checkin. They need not run, because the
        # options are set on this proxy and discarded with it.
        self._connection_record = SimpleNamespace(finalize_callback=[], starttime=pooled._connection_record.starttime)

    @property
    def dbapi_connection(self) -> Connection:
        return self

    @property
    def driver_connection(self) -> Any:
        self.lend_driver()
        return self._pooled.driver_connection

    def invalidate(self, e: BaseException | None = None, soft: bool = False) -> None:
        if not soft:
            self.is_valid = False
            self.close()

    def commit(self) -> None:
        super().commit()
        for postpone_listeners in list(self.after_commit.values()):
            postpone_listeners()

    def rollback(self) -> None:
        """Roll back the local transaction, and record whether the rollback affects calls to other services.

        Suppose that the application calls a service during a local transaction, and the service writes data. Rolling
        back the local transaction cannot undo that write, so the run must fail. To detect this, each local transaction
        has a Scope object with two flags: ``has_remote_writes`` and ``rolled_back``. The run fails if both are set.

        There is one exception. SQLAlchemy also rolls back when a session is simply closed. If that session has written
        nothing, the rollback must not fail the run.
        """
        transaction = self._rolled_back = self._transaction
        if not (transaction and transaction.scope and self.session_scope):
            super().rollback()
            return

        # An ORM session's transaction can begin before the session checks out a connection, and the application may
        # call services in between. Those calls are tracked in ``session_scope``, so there are two scopes to update.
        # Mark them as rolled back only if the local transaction wrote data. An explicit session.rollback() is recorded
        # separately, in sessions.py.
        transaction.scope.has_remote_writes |= self.session_scope.has_remote_writes
        super().rollback()
        transaction.scope.rolled_back &= transaction.wrote
        self.session_scope.rolled_back |= transaction.scope.rolled_back

    def _close_special(self, transaction_reset: bool = False) -> None:
        """Close the proxy. ``transaction_reset`` is True if SQLAlchemy has rolled back as part of closing.

        As in ``rollback``, such an implicit rollback is recorded only if the transaction wrote.
        """
        if transaction_reset and self._rolled_back and self._rolled_back.scope:
            self._rolled_back.scope.rolled_back &= self._rolled_back.wrote
        self.close()

    def detach(self) -> None:
        raise Error(
            Problem(
                "unsupported-driver-feature",
                "a connection that takes part in a run cannot be detached: if its work may commit independently, open "
                "it in concordat.outside()",
            )
        )


def _intercept(dialect: object, name: str, in_run: Callable[..., None]) -> None:
    """Override a method of SQLAlchemy's dialect, so that ``in_run`` handles it for the library's connection proxies."""
    original = overridden(dialect, name)

    def method(*args: Any, **options: Any) -> None:
        is_proxy = any(isinstance(arg, Connection) for arg in (*args, *options.values()))
        (in_run if is_proxy else original)(*args, **options)

    vars(dialect)[name] = method


def _watch_ordinary(dialect: object, name: str, database: _Engine) -> None:
    """Override a method that executes statements. An event listener would cost every statement more."""
    original = overridden(dialect, name)

    def method(cursor: Any, statement: str, *args: Any, **options: Any) -> Any:
        # The parameters, if any, are followed by the execution's context. A dialect's own queries may have none.
        execution = options.get("context", args[-1] if args else None)
        if not isinstance(cursor, Cursor) and (connection := getattr(execution, "root_connection", None)):
            request = note_ordinary(database.dialect, statement, lambda: connection.connection.dbapi_connection)
            if request and name != "do_executemany":
                parameters = args[0] if args and name == "do_execute" else options.get("parameters")
                driver = connection.connection.dbapi_connection
                request.before(database, driver, connection.get_transaction(), statement, parameters)
        return original(cursor, statement, *args, **options)

    vars(dialect)[name] = method


def _allow_streaming(dialect: Any) -> None:
    """Tell the library's cursors how to stream the results of ``stream_results`` and ``yield_per``."""
    base = dialect.execution_ctx_cls
    # The branch's connection is in autocommit mode, in which psycopg2 refuses any other server-side cursor.
    options = {"withhold": True} if dialect.driver == "psycopg2" else {}

    def create_server_side_cursor(execution: Any) -> Any:
        cursor = base.create_server_side_cursor(execution)
        if isinstance(cursor, Cursor):
            cursor.expect_streaming(lambda driver, name: driver.cursor(name, **options))
        return cursor

    members = {"create_server_side_cursor": create_server_side_cursor, "__module__": base.__module__}
    dialect.execution_ctx_cls = type(base.__name__, (base,), members)


def _begin(connection: Connection) -> None:
    if not connection.autocommit:
        connection.begin()


def _set_isolation_level(connection: Connection, level: str) -> None:
    connection.autocommit = level == "AUTOCOMMIT"
    connection.isolation_level = level


def _set_readonly(connection: Connection, value: bool) -> None:
    connection.read_only = value
