"""Rejects a write that a request sends on a driver's connection of its own, where it would commit separately.

Reads are allowed, as they are on a replica. The drivers offer no hook, so this module patches their public methods.
Work that a request has handed over follows the stricter rule of ``request.handover``.
"""

import functools
import inspect
from collections.abc import Callable
from typing import Any

from ..localtx.sqltext.sqltext import certainly_writes, only_reads
from ..request.context import current
from ..request.handover import check_handover, responsible_request
from ..request.request import Request
from ..wire.problem import Problem
from .call_site import call_site
from .dbapi import sql_text
from .imports import Guards

# Functions with which an ORM's adapter lets a request write on a connection that is not one of its branches.
exemptions: list[Callable[[Request, object], bool]] = []

ANY_WRITE = "INSERT INTO a_table VALUES (0)"  # stands for an operation that writes, and has no SQL of its own


def leads_to(candidate: object, connection: object) -> bool:
    """Return whether ``candidate`` is a driver's connection, or a proxy for it such as a tracer's or a pool's."""
    # A proxy forwards these attributes of the drivers, which differ for each connection.
    return candidate is connection or any(
        (value := getattr(candidate, name, None)) is not None and value == getattr(connection, name, None)
        for name in ("pgconn", "pgconn_ptr", "_protocol", "thread_id")
    )


def _is_branch(request: Request, connection: object) -> bool:
    return any(branch.connected and leads_to(branch.lease.driver, connection) for branch in request.branches)


def _check(request: Request, connection: object, sql: Callable[[], str], postgres: bool) -> None:
    if request.state.ended and current():  # the pools are resetting the request's connections
        return
    if _is_branch(request, connection):
        return
    is_allowed = not certainly_writes(sql(), postgres) if current() else only_reads(sql(), postgres)
    if is_allowed or any(is_exempt(request, connection) for is_exempt in exemptions):
        return

    if not current():
        check_handover()
        return
    raise request.state.forbid(
        Problem(
            "not-wrapped",
            f"the write at {call_site()} uses a driver's own connection, and would commit outside the run: send it "
            "through a wrapped SQLAlchemy engine or Django; or do the work in concordat.outside() if it may commit "
            "independently",
        )
    )


def guard_method(
    owner: type,
    name: str,
    sql_of: Callable[..., str],
    postgres: bool,
    connection_of: Callable[[Any], object] = lambda self: self,
) -> None:
    """Patch a method that sends SQL. ``sql_of`` returns that SQL, given the method's arguments."""
    original = getattr(owner, name, None)
    if not original:  # an older version of the driver lacks the method
        return

    def check(request: Request, self: object, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        _check(request, connection_of(self), lambda: sql_of(self, *args, **options), postgres)

    def blocking(self: object, /, *args: Any, **options: Any) -> Any:
        if request := responsible_request():
            check(request, self, args, options)
        return original(self, *args, **options)

    async def asynchronous(self: object, /, *args: Any, **options: Any) -> Any:
        if request := responsible_request():
            check(request, self, args, options)
        return await original(self, *args, **options)

    setattr(owner, name, functools.wraps(original)(asynchronous if inspect.iscoroutinefunction(original) else blocking))


def first_argument(self: object, /, *args: Any, **options: Any) -> str:
    """Return the SQL that a method got as its first argument, which the drivers name differently."""
    named = (options[name] for name in ("query", "sql", "statement", "command") if name in options)
    return sql_text(args[0] if args else next(named, ""), self)


def _guard_psycopg(psycopg: Any) -> None:
    for cursor_class in psycopg.Cursor, psycopg.AsyncCursor:
        for name in "execute", "executemany", "stream", "copy":
            guard_method(cursor_class, name, first_argument, True, lambda cursor: cursor.connection)
    for cursor_class in psycopg.ServerCursor, psycopg.AsyncServerCursor:
        guard_method(cursor_class, "execute", first_argument, True, lambda cursor: cursor.connection)


def _guard_asyncpg(asyncpg: Any) -> None:
    for name in "execute", "executemany", "fetch", "fetchmany", "fetchrow", "fetchval", "cursor":
        guard_method(asyncpg.Connection, name, first_argument, postgres=True)
    for name in "copy_to_table", "copy_records_to_table":
        guard_method(asyncpg.Connection, name, lambda *args, **options: ANY_WRITE, postgres=True)

    def prepared_sql(statement: Any, *args: Any, **options: Any) -> str:
        return str(statement.get_query())

    for name in "executemany", "fetch", "fetchmany", "fetchrow", "fetchval", "cursor":
        guard_method(asyncpg.prepared_stmt.PreparedStatement, name, prepared_sql, True, lambda each: each._connection)


def _guard_mysql(driver: Any) -> None:
    """Guard PyMySQL, aiomysql or mysqlclient, whose cursors send every statement through the connection's ``query``."""
    guard_method(driver.Connection, "query", first_argument, postgres=False)


def _guard_asyncmy(asyncmy: Any) -> None:
    """Guard asyncmy, which bypasses ``query`` for cached statements, and is far slower if that method is patched.

    A request therefore gets cursors of a guarded subclass. An older cursor is checked where it sends plain text.
    """
    sends_text = "_execute_text_cursor" if hasattr(asyncmy.Connection, "_execute_text_cursor") else "query"
    for name in sends_text, "prepare":
        guard_method(asyncmy.Connection, name, first_argument, postgres=False)

    @functools.lru_cache(maxsize=256)
    def guarded(kind: type) -> type:
        subclass = type(kind.__name__, (kind,), {"__module__": kind.__module__})
        for name in "execute", "executemany":
            guard_method(subclass, name, first_argument, False, lambda cursor: cursor.connection)
        guard_method(subclass, "callproc", lambda *args, **options: ANY_WRITE, False, lambda cursor: cursor.connection)
        return subclass

    open_cursor = asyncmy.Connection.cursor

    @functools.wraps(open_cursor)
    def cursor(self: object, cursor: type | None = None) -> Any:
        usual = open_cursor(self, cursor)
        if not (request := responsible_request()) or _is_branch(request, self):
            return usual
        return open_cursor(self, guarded(usual.__class__))

    asyncmy.Connection.cursor = cursor


GUARDS: Guards = {
    "psycopg": _guard_psycopg,
    "asyncpg": _guard_asyncpg,
    "asyncmy": _guard_asyncmy,
    **dict.fromkeys(["pymysql", "aiomysql", "MySQLdb.connections"], _guard_mysql),
}
