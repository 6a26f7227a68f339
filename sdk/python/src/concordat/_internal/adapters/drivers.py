"""Rejects a write that a request sends on a driver's connection of its own, where it would commit separately.

Reads are allowed, as they are on a replica. The drivers offer no hook, so this module patches their public methods.
The cursors of psycopg2 and asyncmy are compiled, and cannot be patched.
"""

import functools
import inspect
from collections.abc import Callable
from typing import Any

from ..localtx.sqltext.sqltext import certainly_writes
from ..request.context import current
from ..request.handover import active_handover, check_handover
from ..request.request import Request
from .call_site import call_site
from .imports import Guards

# Functions with which an ORM's adapter lets a request write on a connection that is not one of its branches.
exemptions: list[Callable[[Request, object], bool]] = []

# Given the arguments of a driver's method, returns whether it writes.
_Writes = Callable[..., bool]


def leads_to(candidate: object, connection: object) -> bool:
    """Return whether ``candidate`` is a driver's connection, or a proxy for it such as a tracer's or a pool's."""
    # A proxy forwards these attributes of psycopg, asyncpg and MySQL's drivers, which differ for each connection.
    return candidate is connection or any(
        (value := getattr(candidate, name, None)) is not None and value == getattr(connection, name, None)
        for name in ("pgconn", "_protocol", "thread_id")
    )


def _refuse(request: Request, connection: object, writes: Callable[[], bool]) -> None:
    if request.state.ended and current():  # the pools are resetting the request's connections
        return
    if any(branch.connected and leads_to(branch.lease.driver, connection) for branch in request.branches):
        return
    if not writes() or any(is_exempt(request, connection) for is_exempt in exemptions):
        return

    check_handover()
    raise request.state.forbid(
        f"the write at {call_site()} uses a driver's own connection, and would commit outside the run: send it through "
        "a wrapped SQLAlchemy engine or Django; or do the work in concordat.outside() if it may commit "
        "independently [not-wrapped]"
    )


def _guard(owner: type, name: str, writes: _Writes, connection_of: Callable[[Any], object] = lambda self: self) -> None:
    original = getattr(owner, name, None)
    if not original:  # an older version of the driver lacks the method
        return

    def check(self: object, args: tuple[Any, ...], options: dict[str, Any]) -> None:
        if request := current() or ((mark := active_handover()) and mark.request):
            _refuse(request, connection_of(self), lambda: writes(self, *args, **options))

    def blocking(self: object, /, *args: Any, **options: Any) -> Any:
        check(self, args, options)
        return original(self, *args, **options)

    async def asynchronous(self: object, /, *args: Any, **options: Any) -> Any:
        check(self, args, options)
        return await original(self, *args, **options)

    setattr(owner, name, functools.wraps(original)(asynchronous if inspect.iscoroutinefunction(original) else blocking))


def _text(sql: str | bytes) -> str:
    return sql if isinstance(sql, str) else sql.decode(errors="replace")


def _guard_psycopg(psycopg: Any) -> None:
    def writes(cursor: object, query: Any = None, *args: Any, statement: Any = None, **options: Any) -> bool:
        sql = query or statement or ""
        if hasattr(sql, "as_string"):  # composed with psycopg.sql
            sql = sql.as_string(cursor)
        elif hasattr(sql, "strings"):  # a template string
            sql = " ? ".join(sql.strings)
        return certainly_writes(_text(sql), postgres=True)

    for cursor_class in psycopg.Cursor, psycopg.AsyncCursor:
        for name in "execute", "executemany", "stream", "copy":
            _guard(cursor_class, name, writes, lambda cursor: cursor.connection)


def _guard_asyncpg(asyncpg: Any) -> None:
    def writes(connection: object, query: str = "", *args: Any, command: str = "", **options: Any) -> bool:
        return certainly_writes(query or command, postgres=True)

    for name in "execute", "executemany", "fetch", "fetchmany", "fetchrow", "fetchval", "cursor":
        _guard(asyncpg.Connection, name, writes)
    for name in "copy_to_table", "copy_records_to_table":
        _guard(asyncpg.Connection, name, lambda *args, **options: True)

    def is_prepared_write(statement: Any, *args: Any, **options: Any) -> bool:
        return certainly_writes(statement.get_query(), postgres=True)

    for name in "executemany", "fetch", "fetchmany", "fetchrow", "fetchval", "cursor":
        _guard(asyncpg.prepared_stmt.PreparedStatement, name, is_prepared_write, lambda each: each._connection)


def _guard_mysql(driver: Any) -> None:
    """Guard PyMySQL, aiomysql or mysqlclient, whose cursors send every statement through the connection's ``query``."""
    _guard(driver.Connection, "query", lambda self, sql, *args, **options: certainly_writes(_text(sql), postgres=False))


GUARDS: Guards = {
    "psycopg": _guard_psycopg,
    "asyncpg": _guard_asyncpg,
    **dict.fromkeys(["pymysql", "aiomysql", "MySQLdb.connections"], _guard_mysql),
}
