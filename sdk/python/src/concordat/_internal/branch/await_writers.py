"""Calls PostgreSQL's routine await_writers, with the parameters of the application's read (L20)."""

import itertools
import re
from collections.abc import Mapping, Sequence
from typing import Any

from .driver import UNBOUND, query
from .sql_error import error_code

_PLACEHOLDER = re.compile(r"%(?:\((?P<name>[^)]+)\))?(?P<format>.)")  # psycopg finds these even in a string
_MAX_PARAMETERS = 30_000  # asyncpg takes 32,767


def await_writers(
    connection: Any, read: str, parameters: object, tables: Sequence[str], limit_ms: int, skipped: Sequence[str] = ()
) -> list[tuple[Any, ...]]:
    """Wait until a read's result is current, and return the branch and table of each writer that is still undecided.

    ``read`` has the driver's placeholders and no final semicolon. Empty ``tables`` stand for all that it reads.
    """
    cursor = connection.cursor()
    driver_cursor = getattr(cursor, "_cursor", cursor)  # without SQLAlchemy's asyncio adapter
    has_numbered_placeholders = "asyncpg" in type(cursor).__name__ or "RawCursor" in type(driver_cursor).__name__

    def call(text: str | None, placeholders: Sequence[str], values: Sequence[object]) -> list[tuple[Any, ...]]:
        own = [f"${len(values) + i}" if has_numbered_placeholders else "%s" for i in (1, 2, 3)]
        casts = ", ".join(f"CAST({placeholder} AS pg_catalog.text)" for placeholder in placeholders)
        array = f"ARRAY[{casts}]" if casts else "'{}'"
        sql = (
            f"SELECT branch, table_name FROM concordat.await_writers({own[0]}, {array}, {own[1]}, {limit_ms}, {own[2]})"
        )
        if has_numbered_placeholders and values:  # the server infers the parameters' types from the read
            sql = f"WITH concordat_read AS ({text}\n) {sql}"
        leading = [*values, text] if has_numbered_placeholders else [text, *values]
        return query(connection, sql, [*leading, list(tables) or None, list(skipped)])

    try:
        return call(*_bind(driver_cursor, has_numbered_placeholders, read, parameters))
    except Exception as error:
        if error_code(error):
            raise
    finally:
        cursor.close()

    # The driver cannot bind the parameters here, perhaps because only the application's cursor has an adapter for them.
    return call(None, (), ()) if tables else []


def _bind(cursor: Any, is_numbered: bool, read: str, parameters: Any) -> tuple[str, list[str], list[object]]:
    """Return the read in the server's syntax, and the driver's placeholder and the value for each of its parameters."""
    if parameters is None:
        return read, [], []
    if parameters is UNBOUND or not isinstance(parameters, Sequence | Mapping) or len(parameters) > _MAX_PARAMETERS:
        raise ValueError("the parameters cannot be bound twice")
    if is_numbered:
        return read, [f"${i + 1}" for i in range(len(parameters))], list(parameters)
    if hasattr(cursor, "mogrify"):  # the server never sees placeholders, which may therefore stand for any SQL
        text = cursor.mogrify(read, parameters)
        return text if isinstance(text, str) else text.decode(), [], []

    positions = itertools.count()
    placeholders: dict[object, tuple[int, str]] = {}

    def number(match: re.Match[str]) -> str:
        if match[0] == "%%":
            return "%"
        key = match["name"] or next(positions)
        return f"${placeholders.setdefault(key, (len(placeholders) + 1, '%' + match['format']))[0]}"

    text = _PLACEHOLDER.sub(number, read)
    values: Any = parameters
    return text, [placeholder for _, placeholder in placeholders.values()], [values[key] for key in placeholders]
