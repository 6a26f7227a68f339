"""Lets a branch borrow the database connection of the current Django thread.

A *run* is one execution of the caller's transaction function, and a *branch* is its transaction in one database.
``django.db.connections`` gives each thread a DatabaseWrapper, on which extensions may store a tenant or a schema. A run
therefore uses that same wrapper, and swaps out only its driver connection and its transaction state:

- The wrapper *lends* its driver connection, including the session's settings, to the branch, and gets it back
  afterwards.
- Inside a run, attributes such as ``in_atomic_block`` have separate values, and transactions become savepoints.
- Other work on the thread, such as code in ``concordat.outside()``, sees the original state, and opens another
  connection if it needs one.

A lent connection is not tied to any thread. A loan can also be *detached*, which means that the wrapper will not get
the connection back. The branch carries on, and the connection is closed when the branch ends. This happens in two
cases:

- The wrapper is closed during the loan.
- The branch stays open between calls (a *hold*). The loan is then detached from the start, because the thread serves
  other requests between those calls.

Django's only supported way to customize a wrapper is to name a custom backend in the ENGINE setting, but extensions
such as django-tenants already use that setting. The library instead adds a mixin to each wrapper's class.
"""

import functools
import inspect
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext, suppress
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import close_old_connections, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from ...branch.dialect import UNSUPPORTED, Dialect
from ...branch.driver import Lease, PoolTimeoutError
from ...branch.mysql import MYSQL
from ...branch.pool import Database
from ...branch.postgres import POSTGRES
from ...branch.session_locks import marked_connections
from ...branch.tracked_settings import SettingsList
from ...context import OUTSIDE, Bound, context
from ...request import testmode
from ...request.callback import orm_hooks
from ...request.context import check_strict, current
from ...request.handover import active_handover, check_handover, check_statement
from ...request.request import Request, callback_decorators, has_wrapped
from ...runtime import Callback, thread_cleanups
from ...wire.problem import Problem
from .. import drivers, versions
from ..call_site import call_site
from ..dbapi import Connection, sql_text
from ..ordinary import note_ordinary
from ..overrides import overridden
from .callbacks import with_request_settings
from .rollback import RollbackHooks
from .session import FirstSession, SessionChanges

_DIALECTS: dict[str, Dialect] = {"postgresql": POSTGRES, "mysql": MYSQL}
# A key in a wrapper's per-run state. True if the application asked for a rollback with ``set_rollback``.
_ROLLBACK_IS_WANTED = "rollback_is_wanted"


def install() -> None:
    """Patch Django's existing and future database wrappers, and register this adapter's hooks with the library."""
    has_wrapped.set()
    drivers.exemptions.append(_belongs_to_excluded_alias)
    create = overridden(connections, "create_connection")
    vars(connections)["create_connection"] = lambda alias: _extend(create(alias))
    for wrapper in connections.all(initialized_only=True) if settings.configured else ():
        _extend(wrapper)

    callback_decorators.extend([with_request_settings, _with_wrappers_of_this_thread])
    thread_cleanups.append(close_old_connections)
    orm_hooks.append(_follow_atomic)
    _watch_atomic_blocks()


def check_databases() -> None:
    """Raise ImproperlyConfigured if a database has invalid options or, except in test mode, is unsupported."""
    for alias, entry in connections.settings.items():
        if entry.get("CONCORDAT", {}).get("OUTSIDE") or entry["ENGINE"] == "django.db.backends.dummy":
            continue

        # Use a throwaway wrapper that never connects. The server may still fork or switch to greenlets, and its workers
        # must not inherit a wrapper or connection from startup.
        wrapper: Any = connections.create_connection(alias)
        try:
            database = _Alias(wrapper)
        except ValueError as error:
            raise ImproperlyConfigured(f"database {alias!r}: {error}") from None

        if database.dialect is UNSUPPORTED and not testmode.active:
            raise ImproperlyConfigured(_refusal(alias))


def _belongs_to_excluded_alias(request: Request, driver: object) -> bool:
    """Return whether a driver's connection is that of a database with the option OUTSIDE."""
    wrappers: Sequence[Any] = connections.all(initialized_only=True) if settings.configured else []
    return any(not isinstance(each, _Mixin) and drivers.leads_to(each.connection, driver) for each in wrappers)


def _refusal(alias: str) -> Problem:
    return Problem(
        "cannot-wrap",
        f"the database {alias!r} is not PostgreSQL, MariaDB or MySQL, and cannot take part: use one of those. In a "
        "test, call concordat.testing.start() in the settings. If all its writes may commit independently, keep it out "
        'with "CONCORDAT": {"OUTSIDE": True} in DATABASES',
    )


def _follow_atomic(callback: Callable[[], None], on_rollback: bool) -> bool:
    """Outside a run, attach a callback to the enclosing atomic block. Return False if there is no such block.

    If blocks are open on several databases, the callback waits for the transaction that began last.
    """
    wrappers: Sequence[Any] = connections.all(initialized_only=True) if settings.configured else []
    in_atomic = [wrapper for wrapper in wrappers if isinstance(wrapper, _Mixin) and wrapper.in_atomic_block]
    if not in_atomic:
        return False

    wrapper = max(in_atomic, key=lambda each: each._rollback_hooks.position)
    if on_rollback:
        wrapper._rollback_hooks.add(callback, wrapper.savepoint_ids)
    else:
        wrapper.on_commit(callback)
    return True


def _watch_atomic_blocks() -> None:
    """Patch ``atomic`` to detect silent rollbacks, and to record where a durable block begins.

    If code inside a block catches an ORM error and carries on, Django rolls the block back on exit without raising. The
    handler then reports success, and the rest of the distributed transaction would commit without those writes.
    """
    enter, original = transaction.Atomic.__enter__, transaction.Atomic.__exit__

    @functools.wraps(enter)
    def enter_block(self: Any) -> None:
        if self.durable and (request := current()):
            request.storage[self] = call_site()
        enter(self)

    @functools.wraps(original)
    def exit_block(self: Any, exc_type: Any, exc_value: Any, traceback: Any) -> None:
        if current() and isinstance(wrapper := transaction.get_connection(self.using), _Mixin):
            wrapper._before_block_ends(raised=exc_type is not None)
        original(self, exc_type, exc_value, traceback)

    transaction.Atomic.__enter__ = enter_block  # type: ignore[method-assign]
    transaction.Atomic.__exit__ = exit_block  # type: ignore[method-assign]


def _extend(wrapper: Any) -> Any:
    """Add the mixin to a wrapper, unless its database is configured to stay outside all transactions."""
    options = wrapper.settings_dict.get("CONCORDAT", {})
    known = {"PARTICIPANT", "STRICT", "OUTSIDE"}
    if misplaced := sorted(wrapper.settings_dict.keys() & known):
        raise ImproperlyConfigured(f"database {wrapper.alias!r}: move {misplaced} into its CONCORDAT dictionary")
    if unknown := options.keys() - known:
        raise ImproperlyConfigured(f"database {wrapper.alias!r}: CONCORDAT has the unknown keys {sorted(unknown)}")
    if options.get("OUTSIDE"):
        return wrapper

    if missing := [name for name in (*_blank_state(), "_close", "_set_autocommit") if not hasattr(wrapper, name)]:
        raise ImproperlyConfigured(
            Problem("unsupported-framework", f"{versions.needs('django')}, whose DatabaseWrapper lacks {missing}")
        )
    wrapper.__class__ = _with_mixin(wrapper.__class__)
    wrapper._init_mixin()
    return wrapper


@functools.cache
def _with_mixin(backend: Any) -> Any:
    """Return a subclass of ``backend`` whose transaction attributes have separate values inside and outside a run."""
    members = {name: _state_property(name) for name in _blank_state()}
    return type(backend.__name__, (_Mixin, backend), {**members, "__module__": backend.__module__})


def _blank_state() -> dict[str, Any]:
    """Return the attributes of a wrapper that describe its connection and its transaction."""
    return {
        "connection": None,
        "autocommit": False,
        "in_atomic_block": False,
        "atomic_blocks": [],
        "savepoint_ids": [],
        "commit_on_exit": True,
        "needs_rollback": False,
        "rollback_exc": None,
        "closed_in_transaction": False,
        "run_on_commit": [],
        "run_commit_hooks_on_set_autocommit_on": False,
    }


def _state(wrapper: object) -> dict[str, Any]:
    """Return the wrapper's transaction state for the current run, or its original state outside a run."""
    request = context.get()
    if not isinstance(request, Request):
        return wrapper.__dict__
    state: dict[str, Any] = request.storage.get(wrapper) or request.storage.setdefault(wrapper, _blank_state())
    return state


def _state_property(name: str) -> property:
    return property(lambda self: _state(self)[name], lambda self, value: _state(self).update({name: value}))


# A stand-in base class for the type checker. At run time, super() leads to the backend's DatabaseWrapper.
_Backend: Any = object


class _Mixin(_Backend):  # type: ignore[misc]
    """Added to each DatabaseWrapper. Outside a run, its methods behave like the backend's own."""

    connection: Any

    def __init__(self, *args: Any, **options: Any) -> None:  # called by DatabaseWrapper.copy, for example
        with Bound(OUTSIDE):
            super().__init__(*args, **options)
        self._init_mixin()

    def _init_mixin(self) -> None:
        self._concordat_dialect = _DIALECTS.get(self.vendor, UNSUPPORTED)
        # The outstanding loan of this wrapper's connection, or None if nothing is lent or the loan was detached.
        self._loan: _Loan | None = None
        self._loan_lock = threading.RLock()  # another thread may return the lent connection
        self._last_request: Request | None = None  # the library's Request that last used this wrapper, if any
        # The SET statements that ran on the wrapper's own connection outside a run. In a hold, later calls use the
        # first call's connection instead of their own, so the library must know which settings each call expects.
        self._session_changes = SessionChanges()
        # While ``_connect_within`` is running, the pool checkout timeout in seconds.
        self._pool_wait: float | None = None
        self._rollback_hooks = RollbackHooks()
        self.execute_wrappers.insert(0, _guard)

    def ensure_connection(self) -> None:
        # During a loan, outside work may open a second connection. Take the lock so that the lent connection is not
        # returned while the second one is being opened.
        with self._loan_lock if self._loan and not current() else nullcontext():
            super().ensure_connection()

    def connect(self) -> None:
        """Inside a run, connect the wrapper to the request's branch instead of opening a database connection."""
        request = current()
        if not request:
            self._session_changes = SessionChanges()
            super().connect()
            return

        request.state.check()

        # Leave the run's context temporarily, so that the attributes show the wrapper's original state.
        with Bound(OUTSIDE):
            _refuse_open_transaction(self, request)
            autocommit = self.settings_dict["AUTOCOMMIT"]
            if self.connection is not None and not self.in_atomic_block:
                autocommit = self.autocommit
            database = _database(self)

        scheduler = request.join(database, lambda wait: _Loan(self, database, request, wait).lease)
        branch = scheduler.branch

        # All calls in a hold share the first call's connection, but a later call may expect different settings, such as
        # another tenant. Once per call, copy the settings from this thread's own connection to the shared one.
        # ``lease.pooled`` is a FirstSession, which records how the first call set up the connection.
        if branch.has_earlier_calls and branch not in request.storage:
            request.storage[branch] = held = Connection(request, scheduler, autocommit=True)
            try:
                branch.lease.pooled.adapt(held, self)
            except Exception as error:  # fail the run, or the handler could continue with the first call's tenant
                raise request.state.forbid(
                    Problem("tenant-changed", f"the held session could not be given this call's settings: {error}"),
                    error,
                ) from error
            finally:
                held.close()

        _state(self).update(
            _blank_state(), connection=Connection(request, scheduler, autocommit), autocommit=autocommit
        )
        self._notice_other_session()  # connecting may have cached session state from outside the run

    def close(self) -> None:
        if not current():
            self._detach()
            super().close()
            return

        super().close()
        # The call above closed only the run's connection proxy. An exiting thread calls ``close`` only once, so also
        # close the connection that the wrapper uses outside the run.
        with Bound(OUTSIDE):
            if not self.in_atomic_block:
                self.close()

    def close_if_unusable_or_obsolete(self) -> None:
        if not current():  # Django calls this between requests
            self._detach()
            super().close_if_unusable_or_obsolete()

    def _detach(self) -> None:
        with self._loan_lock:
            self._loan = None

    def close_if_health_check_failed(self) -> None:
        if not current():
            super().close_if_health_check_failed()

    def _close(self) -> None:
        if current():
            self.connection.close()
        else:
            super()._close()

    def temporary_connection(self) -> Any:
        if current():  # connect first, because Django closes the connection afterwards if it had to open it
            self.ensure_connection()
        return super().temporary_connection()

    def set_autocommit(self, autocommit: bool, *args: Any, **options: Any) -> None:
        if current():  # omit the other arguments, which can make SQLite (in test mode) send a real BEGIN
            super().set_autocommit(autocommit)
        else:
            # Django switches autocommit at both ends of an outermost atomic block. Start a new list of rollback hooks.
            # If a transaction has just ended, run the hooks for any work that it rolled back.
            ended, self._rollback_hooks = self._rollback_hooks, RollbackHooks()
            super().set_autocommit(autocommit, *args, **options)
            ended.run()

    def rollback(self) -> None:
        super().rollback()
        if not current():
            self._rollback_hooks.note_rollback()

    def savepoint_rollback(self, sid: str) -> None:
        super().savepoint_rollback(sid)
        if not current():
            self._rollback_hooks.note_rollback(sid)

    def set_rollback(self, rollback: bool) -> None:
        super().set_rollback(rollback)
        if current():
            _state(self)[_ROLLBACK_IS_WANTED] = rollback

    def _before_block_ends(self, raised: bool) -> None:
        """Tell the library if Django is about to roll back an atomic block that the application expects to commit."""
        is_outermost = not self.savepoint_ids
        savepoint = None if is_outermost else self.savepoint_ids[-1]
        if not is_outermost and not savepoint:  # a block without a savepoint leaves the rollback to an outer block
            return

        is_wanted = _state(self).pop(_ROLLBACK_IS_WANTED, False)
        if self.needs_rollback and not raised and not is_wanted and self.connection is not None:
            self.connection.note_silent_rollback(savepoint)

    def _set_autocommit(self, autocommit: bool) -> None:
        if not current():
            super()._set_autocommit(autocommit)
            return

        self.connection.autocommit = autocommit
        if not autocommit:
            self.connection.begin()

    def cursor(self, *args: Any, **options: Any) -> Any:
        self._notice_other_session()
        return super().cursor(*args, **options)

    def chunked_cursor(self) -> Any:
        if current():  # the proxy decides for each query whether it may stream
            cursor = self.cursor()
            if self.vendor == "postgresql" and getattr(cursor, "concordat_joined", False):  # Django streams only there
                cursor.expect_streaming(self._open_server_cursor)
            return cursor
        self._notice_other_session()
        return super().chunked_cursor()

    def _open_server_cursor(self, driver: Any, name: str) -> Any:
        """Let the backend make its usual cursor, which it does not always request from the connection."""
        proxy, self.connection = self.connection, driver
        try:
            return self.create_cursor(name)
        finally:
            self.connection = proxy

    def _notice_other_session(self) -> None:
        """Clear the backend's cached session state whenever the thread switches between a run and other work.

        For example, django-tenants remembers that it has set the search path, and does not set it again. After a
        switch, however, the wrapper may have a different connection, or the SET may have been rolled back. Backends
        clear such caches in ``close``, so this method calls it with ``connection`` temporarily set to None, which
        leaves the real connection open.
        """
        request = current()
        if request is self._last_request:
            return
        self._last_request = request

        with self._loan_lock:
            state, blank = _state(self), _blank_state()
            saved = {name: state[name] for name in blank}
            state.update(blank)
            try:
                super().close()
            finally:
                state.update(saved)

    def on_commit(self, func: Callable[[], object], robust: bool = False) -> None:
        """Inside a run, defer the hook until the global commit, rather than the end of the atomic block."""
        if (request := current()) and callable(func):
            super().on_commit(lambda: request.add_callback(func))  # Django drops it if its block rolls back
        else:
            super().on_commit(func, robust)

    @property
    def pool(self) -> Any:
        pool = super().pool
        return _ImpatientPool(pool, self._pool_wait) if pool and self._pool_wait else pool

    def _connect_within(self, seconds: float) -> None:
        self._pool_wait = seconds
        try:
            self.close_if_health_check_failed()
            self.ensure_connection()
        finally:
            self._pool_wait = None


def _refuse_open_transaction(wrapper: _Mixin, request: Request) -> None:
    """Fail the run if the wrapper is already in a transaction.

    The branch would be a separate database transaction. It would not see the open transaction's writes, could block on
    its locks, and would not roll back with it.
    """
    is_open = wrapper.in_atomic_block
    if wrapper.connection is not None:
        is_open = is_open or wrapper._concordat_dialect.is_in_transaction(wrapper.connection)

    if request.in_test_mode:
        # Allow the atomic blocks that Django's TestCase opens around each test. Reject a block that the application
        # opened inside them, because the same code would fail in production.
        from_test_case = [getattr(block, "_from_testcase", False) for block in wrapper.atomic_blocks]
        is_open = any(from_test_case) and not from_test_case[-1]

    if is_open:
        raise request.state.forbid(
            Problem(
                "connection-shared",
                f"an atomic block on {wrapper.alias!r} is older than the transaction, which cannot commit inside it: "
                "move the block into the transaction function. With ATOMIC_REQUESTS, mark the view with "
                "non_atomic_requests",
            )
        )


def _guard(execute: Callable[..., Any], sql: str, params: Any, many: bool, details: dict[str, Any]) -> Any:
    """Reject a statement that would commit earlier or later than the application expects.

    This is installed as an execute wrapper, so Django calls it for every statement. Outside a run, it also records
    changes to the session, and lets a deciding read wait.
    """
    wrapper, request = details["connection"], current()
    if not request:
        is_strict = wrapper.settings_dict.get("CONCORDAT", {}).get("STRICT")
        if active_handover() and not hasattr(details["cursor"], "concordat_joined"):
            if is_strict:
                check_handover()  # this also fails the run
            check_statement(sql_text(sql, details["cursor"].cursor), postgres=wrapper.vendor != "mysql")
        if is_strict:
            check_strict()
        if not hasattr(details["cursor"], "concordat_joined"):
            _before_ordinary(wrapper, sql_text(sql, wrapper.connection), params, many)
    elif not hasattr(details["cursor"], "concordat_joined"):
        raise request.state.forbid(
            Problem(
                "connection-shared",
                f"this cursor of {wrapper.alias!r} is older than the transaction, and would commit outside it: open a "
                "cursor inside the transaction, or both open and use it in concordat.outside() if its work may commit "
                "independently",
            )
        )
    elif wrapper.atomic_blocks and wrapper.atomic_blocks[0].durable and not request.defers_durable_blocks:
        raise request.state.forbid(
            Problem(
                "early-side-effect",
                f"atomic(durable=True) at {request.storage.get(wrapper.atomic_blocks[0])} promises a commit at its "
                "end, but the transaction commits later: move the work that relies on the commit into a job, as "
                "described in docs/guides/job-queues.md, or to on_commit if it may be lost. Then remove durable, or "
                "give the service's route defer_durable_blocks=True",
            )
        )
    return execute(sql, params, many, details)


def _before_ordinary(wrapper: _Mixin, sql: str, params: Any, many: bool) -> None:
    wrapper._session_changes.note(sql, params, wrapper)
    request = note_ordinary(wrapper._concordat_dialect, sql, lambda: wrapper.connection)
    if request and not many and wrapper.connection and (database := _aliases.get(_key(wrapper))):
        request.before(database, wrapper.connection, wrapper._rollback_hooks, sql, params)  # one for each transaction


class _Loan:
    """The loan of a wrapper's driver connection to a branch. Its methods run outside the run's context."""

    def __init__(self, wrapper: _Mixin, database: _Alias, request: Request, wait: float) -> None:
        self._wrapper, self._database, self._request = wrapper, database, request
        self._thread = threading.current_thread()

        was_open = wrapper.connection is not None
        wrapper._connect_within(wait)
        connection, self._session_changes = wrapper.connection, wrapper._session_changes

        if request.in_test_mode and (wrapper.in_atomic_block or database.dialect is UNSUPPORTED):
            # Let the wrapper keep using the connection during the loan. A second connection would not see the test's
            # uncommitted data or in-memory database.
            self.lease = Lease(connection, lambda: None, lambda: None, in_transaction=wrapper.in_atomic_block)
            return

        # ``borrowed`` means that the caller was already using this connection, so it may have locks and settings that
        # must survive the run.
        self.lease = Lease(connection, self._give_back, self._discard, borrowed=request.is_caller and was_open)
        changes = self._session_changes
        self.lease.has_earlier_state = self.lease.borrowed and (bool(changes) or connection in marked_connections)
        if not was_open and database.settings["OPTIONS"].get("pool"):
            self.lease.set_aside = self._return_to_pool
        if request.hold:
            self.lease.pooled = FirstSession(wrapper, was_open)
            # If the application has run a SET on this connection, it will probably reset the setting when the request
            # ends. By then the connection belongs to the hold, so the reset will run on a different connection. Discard
            # this one when the hold ends, so that the setting does not leak to another request.
            if self._session_changes:
                self.lease.release = self._discard

        with wrapper._loan_lock:
            wrapper.connection = None
            wrapper._loan = None if request.hold else self

    def _give_back(self) -> None:
        """Return the connection to its wrapper if the wrapper can take it, and close any surplus connection."""
        wrapper, spare = self._wrapper, self.lease.connection

        # Do not block. If the lock is taken, the wrapper is connecting, and may be waiting for this very connection to
        # return to the pool.
        if wrapper._loan_lock.acquire(blocking=False):
            try:
                # Outside work may have opened a second connection during the loan. The lent connection can replace it,
                # but only if the second connection is idle. We can be sure of that only when we are on the wrapper's
                # own thread and no transaction is open.
                is_idle = threading.current_thread() is self._thread and wrapper.autocommit
                if wrapper._loan is self and (wrapper.connection is None or is_idle):
                    wrapper.connection, spare = spare, wrapper.connection
                    wrapper._loan, wrapper._last_request = None, self._request
                    wrapper._session_changes = self._session_changes
            finally:
                wrapper._loan_lock.release()

        if spare is self.lease.connection:
            self._note_loss()
        if spare is not None:
            self._database.close(spare)

    def _return_to_pool(self) -> None:
        self._wrapper._detach()
        self._database.close(self.lease.connection)

    def _discard(self) -> None:
        self._note_loss()
        self._database.discard(self.lease.connection)

    def _note_loss(self) -> None:
        """Disable retries if the caller's connection is lost, and a new one would lack its settings or locks."""
        # In a database that lists settings, a stored function may have changed one without a SET that the library saw.
        lists_settings = self._database.known_settings.case is not SettingsList.NONE
        may_have_hidden_settings = self.lease.borrowed and lists_settings and self._session_changes.has_called_routine
        if self.lease.has_earlier_state or may_have_hidden_settings:
            self._request.retry_obstacle = "the thread's connection was closed, and its session's settings are lost"


class _Alias(Database):
    """The Database for one entry in Django's DATABASES setting."""

    def __init__(self, wrapper: _Mixin) -> None:
        super().__init__(
            wrapper._concordat_dialect,
            wrapper.settings_dict.get("CONCORDAT", {}).get("PARTICIPANT"),
            _refusal(wrapper.alias),
        )
        self._backend, self._alias = type(wrapper), wrapper.alias
        self.settings = dict(wrapper.settings_dict)
        if self.settings["NAME"]:
            self.address = "django", *(str(self.settings[name]) for name in ("HOST", "PORT", "NAME"))

    def explain_twin(self, other: Database) -> Problem:
        assert isinstance(other, _Alias)
        return Problem(
            "second-call",
            f"the aliases {other._alias!r} and {self._alias!r} refer to the same database, where they cannot share a "
            "transaction. Use only one alias while concordat.in_transaction() is true. As a last resort, give a "
            'replica "CONCORDAT": {"OUTSIDE": True} in DATABASES: it then misses the writes of the transaction, its '
            "own writes commit independently, and a serializable transaction does not validate its reads",
        )

    def pool_size(self) -> int | None:
        if not self.settings["OPTIONS"].get("pool"):
            return None
        with Bound(OUTSIDE):
            return int(self._new_wrapper().pool.max_size)

    def lease(self, wait: float) -> Lease:
        wrapper = self._new_wrapper()
        wrapper._connect_within(wait)
        return Lease(wrapper.connection, wrapper.close, functools.partial(self.discard, wrapper.connection))

    def close(self, connection: Any) -> None:
        """Close a connection as the backend does, which may return it to a pool."""
        wrapper = self._new_wrapper()
        wrapper.connection = connection
        wrapper.close()

    def discard(self, connection: Any) -> None:
        with suppress(Exception):
            connection.close()
        with suppress(Exception):  # the pool must be notified, but the driver may reject a second close
            self.close(connection)

    def _new_wrapper(self) -> _Mixin:
        return self._backend(dict(self.settings), self._alias)


_aliases: dict[object, _Alias] = {}


def _key(wrapper: _Mixin) -> object:
    # Some applications switch one alias between their tenants' databases. Each database gets its own branch.
    entry = wrapper.settings_dict
    return wrapper.alias, entry["HOST"], entry["PORT"], entry["NAME"], entry["USER"]


def _database(wrapper: _Mixin) -> _Alias:
    key = _key(wrapper)
    database = _aliases.get(key) or _aliases.setdefault(key, _Alias(wrapper))
    database.settings = dict(wrapper.settings_dict)  # the password may have been rotated
    return database


class _ImpatientPool:
    """Wraps psycopg's connection pool to apply a shorter checkout timeout."""

    def __init__(self, pool: Any, wait: float) -> None:
        self._pool = pool
        self._wait = wait

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    def getconn(self) -> Any:
        from psycopg_pool import PoolTimeout

        try:
            return self._pool.getconn(timeout=min(self._wait, self._pool.timeout))
        except PoolTimeout as error:
            raise PoolTimeoutError from error


def _with_wrappers_of_this_thread(callback: Callback) -> Callback:
    """Wrap a callback so that it sees the same databases and tenant even if it runs on another thread.

    Django's wrappers are per thread, and extensions store the tenant on them. The other thread therefore temporarily
    uses copies of this thread's wrappers, which open their own connections.
    """
    thread, request = threading.current_thread(), current()
    if not settings.configured or (request and request.in_test_mode) or inspect.iscoroutinefunction(callback):
        return callback
    snapshots = [
        (type(wrapper), {**vars(wrapper), "settings_dict": dict(wrapper.settings_dict)})
        for wrapper in connections.all(initialized_only=True)
    ]

    def call() -> object:
        if threading.current_thread() is thread:
            return callback()

        with ExitStack() as stack:
            for backend, attributes in snapshots:
                wrapper = _copy(backend, attributes)
                stack.callback(connections.__setitem__, wrapper.alias, connections[wrapper.alias])
                stack.callback(wrapper.close)
                connections[wrapper.alias] = wrapper
            return callback()

    return call


def _copy(backend: Any, attributes: dict[str, Any]) -> Any:
    """Clone a wrapper without its connection, keeping any attributes that a backend or extension has added."""
    wrapper = backend.__new__(backend)
    vars(wrapper).update({name: value for name, value in attributes.items() if not inspect.isroutine(value)})
    vars(wrapper).pop("wrap_database_errors", None)  # this cached property is bound to the original wrapper

    BaseDatabaseWrapper.__init__(wrapper, attributes["settings_dict"], attributes["alias"])
    if isinstance(wrapper, _Mixin):
        wrapper._init_mixin()
    wrapper.close()  # makes the backend clear the session state that it cached for the original
    return wrapper
