"""What an ORM's adapter does before a statement outside any transaction. Most of them pay for a substring test."""

from collections.abc import Callable
from typing import Any

from ..branch.dialect import UNSUPPORTED, Dialect
from ..branch.driver import driver_of
from ..branch.session_locks import marked_connections, names_session_lock
from ..context import context
from ..localtx.ordinary_waits import OrdinaryRequest
from ..request import testmode
from ..request.surveyed import record_statement


def note_ordinary(dialect: Dialect, sql: str, connection: Callable[[], Any]) -> OrdinaryRequest | None:
    """Record a statement, and return the request whose ``before`` it must pass, if any."""
    if names_session_lock(sql) and dialect is not UNSUPPORTED:
        marked_connections.add(driver_of(connection()))
    if testmode.active:
        record_statement(sql, dialect.has_postgres_syntax)
    request = context.get()
    return request if isinstance(request, OrdinaryRequest) else None
