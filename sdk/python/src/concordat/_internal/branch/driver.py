"""A connection of a DB-API driver, as the library uses it for its own statements.

Everything that uses one blocks. SQLAlchemy's asyncio drivers offer the same interface inside a greenlet.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


class PoolTimeoutError(Exception):
    """No connection became free. The cause is the pool's own error."""


def query(connection: Any, sql: str) -> list[tuple[Any, ...]]:
    cursor = connection.cursor()
    cursor.execute(sql)
    return _read_rows(cursor)


def _read_rows(cursor: Any) -> list[tuple[Any, ...]]:
    rows = list(cursor.fetchall()) if cursor.description else []
    cursor.close()
    return [tuple(row.values() if isinstance(row, dict) else row) for row in rows]


@dataclass
class Lease:
    """A connection that a branch has for itself. Any thread may use and return it."""

    connection: Any
    release: Callable[[], object]
    discard: Callable[[], object]
    pooled: Any = None  # what the adapter has got from the pool
    borrowed: bool = False  # the caller had it before the run, and may hold session locks around the transaction
    in_transaction: bool = False  # that of a test
    after_return: Callable[[], object] | None = None  # follows release or discard

    def setting(self, name: str) -> object:
        """Return a setting of the connection, or of the asyncio driver behind it."""
        return getattr(self.connection, name, None) or getattr(self.driver, name, None)

    @property
    def takes_batches(self) -> bool:
        """Whether ``send_batch`` works. It does not if psycopg prepares every text."""
        is_psycopg = "psycopg" in type(self.driver).__module__
        return self._is_asyncpg or (is_psycopg and getattr(self.driver, "prepare_threshold", None) != 0)

    def send_batch(self, sql: str) -> list[tuple[Any, ...]]:
        """Send a text with several statements in one round trip. A blocking driver returns the rows of the last."""
        if self._is_asyncpg:  # SQLAlchemy's cursor would prepare it
            self.connection.run_async(lambda driver: driver.execute(sql))
            return []

        cursor = self.connection.cursor()
        cursor.execute(sql)
        starts_at_first_result = hasattr(cursor, "pgresult")  # psycopg 3; psycopg2 keeps only the last
        while starts_at_first_result and cursor.nextset():
            pass
        return _read_rows(cursor)

    @property
    def _is_asyncpg(self) -> bool:
        return type(self.driver).__module__.startswith("asyncpg")

    @functools.cached_property
    def driver(self) -> Any:
        """The driver's own connection, without SQLAlchemy's adapter for asyncio."""
        return getattr(self.connection, "driver_connection", self.connection)
