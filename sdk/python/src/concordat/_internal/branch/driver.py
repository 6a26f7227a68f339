"""Sends the library's own statements on a DB-API connection.

An ORM adapter takes a connection from the application's pool and wraps it in a Lease. The library uses the lease for
statements such as SAVEPOINT and PREPARE TRANSACTION, without going through the ORM.

All operations here block. SQLAlchemy's asyncio drivers provide the same blocking interface inside a greenlet.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

UNBOUND: Final = object()  # stands for the parameters of a statement that cannot be sent a second time


class PoolTimeoutError(Exception):
    """No pooled connection became available in time. ``__cause__`` is the pool's original error."""


def driver_of(connection: Any) -> Any:
    """Return the underlying driver connection, without SQLAlchemy's asyncio adapter."""
    return getattr(connection, "driver_connection", connection)


def query(connection: Any, sql: str, parameters: object = None) -> list[tuple[Any, ...]]:
    cursor = connection.cursor()
    if hasattr(cursor, "pgresult"):  # psycopg 3, whose connection may be set to return rows of any type
        cursor.row_factory = lambda cursor: tuple
    if parameters is None:
        cursor.execute(sql)
    else:
        cursor.execute(sql, parameters)

    rows = list(cursor.fetchall()) if cursor.description else []
    cursor.close()
    return [tuple(row.values() if isinstance(row, dict) else row) for row in rows]


@dataclass
class Lease:
    """A connection reserved for one branch. Any thread may use it and return it."""

    connection: Any
    # ``release`` returns the connection to its pool for reuse, and ``discard`` closes it.
    release: Callable[[], object]
    discard: Callable[[], object]
    pooled: Any = None  # the pool's own wrapper for the connection, for use by the adapter
    # True if the caller was already using the connection before the run. It may hold session locks, which must be kept.
    borrowed: bool = False
    # True if such a connection is known to have session locks or settings, which ending its session would destroy.
    has_earlier_state: bool = False
    # Returns the connection to its pool while the begin waits. None if the connection belongs to the thread anyway.
    set_aside: Callable[[], object] | None = None
    # True if the test framework has already opened a transaction on this connection.
    in_transaction: bool = False
    # Called after ``release`` or ``discard``.
    after_return: Callable[[], object] | None = None

    def setting(self, name: str) -> object:
        """Return an attribute of the connection, or of the underlying asyncio driver."""
        return getattr(self.connection, name, None) or getattr(self.driver, name, None)

    @property
    def takes_batches(self) -> bool:
        """Whether the driver accepts several statements at once. False if psycopg is set to prepare every statement."""
        is_psycopg = "psycopg" in type(self.driver).__module__
        return self._is_asyncpg or (is_psycopg and getattr(self.driver, "prepare_threshold", None) != 0)

    def send(self, sql: str, is_batch: bool) -> list[tuple[Any, ...]]:
        """Send a statement and return its rows, or send several in one round trip. Do not rely on a batch's rows."""
        if is_batch and self._is_asyncpg:  # bypass SQLAlchemy's cursor, which would use a prepared statement
            self.connection.run_async(lambda driver: driver.execute(sql))
            return []
        return query(self.connection, sql)

    @property
    def is_closed(self) -> bool:
        """Whether a driver for PostgreSQL knows that its connection is gone."""
        return bool(self.driver.is_closed() if self._is_asyncpg else getattr(self.driver, "closed", False))

    @property
    def _is_asyncpg(self) -> bool:
        return type(self.driver).__module__.startswith("asyncpg")

    @functools.cached_property
    def driver(self) -> Any:
        return driver_of(self.connection)
