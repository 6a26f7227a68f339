"""Decides which of an ORM's queries get the server-side cursor that they ask for. The others are buffered.

Only psycopg and psycopg2 stream. docs/design/libraries/localtx.md gives the reasons for the other drivers.
"""

import itertools
import sys
from collections.abc import Callable
from typing import Any, Final

from ..branch.carrier import is_untraced
from ..branch.statement import Statement

# Opens a server-side cursor as the ORM would, given the driver's connection and a name.
type OpenServerCursor = Callable[[Any, str], Any]

_numbers: Final = itertools.count(1)


def can_stream(driver: Any, statement: Statement) -> bool:
    """Return whether a cursor can be declared for a statement, which needs nothing else from the library."""
    is_query = statement.outline.lstrip("( ").startswith(("select ", "with ", "values ", "table "))
    is_simple = not (statement.traits or statement.local or statement.names_transaction_lock)
    return is_query and is_simple and _has_server_cursors(driver)


def _has_server_cursors(driver: Any) -> bool:
    psycopg, psycopg2 = sys.modules.get("psycopg"), sys.modules.get("psycopg2.extensions")
    connection = getattr(driver, "driver_connection", driver)  # SQLAlchemy adapts an asyncio driver
    if psycopg and isinstance(connection, psycopg.Connection | psycopg.AsyncConnection):
        return is_untraced(connection.cursor_factory.execute)  # that factory does not make server-side cursors
    return psycopg2 is not None and isinstance(connection, psycopg2.connection)


def cursor_name() -> str:
    return f"concordat_cursor_{next(_numbers)}"
