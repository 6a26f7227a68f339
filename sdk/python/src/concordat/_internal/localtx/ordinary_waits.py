"""Lets a request outside any transaction wait before a deciding read, because it can share a handler's mutex (L20).

The wait is short, and none of its errors reaches the application.
"""

import time
from contextlib import suppress
from typing import Any, Final

from ..branch.await_writers import await_writers
from ..branch.driver import driver_of, query
from ..branch.lock_probe import LockProbe, locking_clause
from ..branch.pool import Database
from ..branch.sql_error import MISSING_ROUTINE, error_code
from ..wire.names import milliseconds
from .deciding_reads import DecidingReads
from .sqltext.sqltext import analyze
from .sqltext.tables import locking_form

MAX_WAIT: Final = 1.0  # seconds, for all reads of a request together


class OrdinaryRequest:
    """The context of such a request, if its method is not GET or HEAD."""

    def __init__(self) -> None:
        self.time_left = MAX_WAIT
        # In MariaDB and MySQL, by the id of a connection: the ORM's transaction that last sent a statement on it, and
        # a SET TRANSACTION that has yet to apply.
        self._used_by: dict[int, object] = {}
        self._modes: dict[int, str] = {}

    def end(self) -> None:
        """Stop the waits of any work that outlives the response."""
        self.time_left = 0

    def before(self, database: Database, connection: Any, transaction: object, sql: str, parameters: object) -> None:
        """Wait if ``sql`` is a deciding read. ``transaction`` is any object that lasts as long as the ORM's does."""
        memory = DecidingReads.of(database)
        postgres = database.dialect.has_postgres_syntax
        is_first, modes = (True, "") if postgres else self._note(connection, transaction, sql)
        if not memory.has_any or self.time_left <= 0:
            return

        read = analyze(sql, database.dialect).read
        targets = list(memory.targets((read.shape, False))) if read else []
        if not (read and targets):
            return

        since = time.monotonic()
        try:
            if postgres:
                limit = milliseconds(self.time_left)
                memory.abandon(_wait_in_postgres(connection, sql[: read.end], parameters, targets, limit, memory))
            elif is_first or driver_of(connection).get_autocommit():
                probe = locking_form(sql, locking_clause(database))
                memory.abandon(self._wait_in_mysql(database, connection, probe, parameters, modes))
        except Exception as error:
            if error_code(error) in MISSING_ROUTINE:
                memory.forget()
        finally:
            self.time_left -= time.monotonic() - since

    def _note(self, connection: Any, transaction: object, sql: str) -> tuple[bool, str]:
        """Return whether a statement is its transaction's first, and the SET TRANSACTION that applies to it."""
        key, start = id(connection), sql[:40].lstrip().lower()
        if start.startswith("set transaction"):
            self._modes[key] = sql
        if start.startswith("set "):
            return False, ""

        is_first = self._used_by.get(key) is not transaction
        self._used_by[key] = transaction
        return is_first, self._modes.pop(key, "")

    def _wait_in_mysql(self, database: Database, connection: Any, sql: str, parameters: object, modes: str) -> set[str]:
        # The drivers do not know whether a transaction is in progress, and the ORM does not see every statement. The
        # server refuses SET TRANSACTION in that case, so the rollback can never undo the application's work.
        probe = LockProbe(database, connection, sql, parameters, "SET TRANSACTION READ ONLY", "ROLLBACK AND NO CHAIN")
        try:
            return probe.wait(self.time_left, DecidingReads.of(database).without_abandoned)
        finally:
            if modes:
                query(connection, modes)


def _wait_in_postgres(
    connection: Any, read: str, parameters: object, targets: list[str], limit_ms: int, memory: DecidingReads
) -> list[str]:
    """Return the branches that stayed undecided. An error leaves the application's transaction as it was."""
    driver = driver_of(connection)
    if getattr(getattr(driver, "pgconn", None), "pipeline_status", 0):  # psycopg would report an error too late
        return []
    has_work = driver.is_in_transaction() if hasattr(driver, "is_in_transaction") else driver.info.transaction_status
    if has_work:
        query(connection, "SAVEPOINT concordat_wait")
    try:
        rows = await_writers(connection, read, parameters, targets, limit_ms, memory.abandoned)
    except Exception:
        with suppress(Exception):
            if has_work:
                query(connection, "ROLLBACK TO SAVEPOINT concordat_wait")
                query(connection, "RELEASE SAVEPOINT concordat_wait")
            else:
                connection.rollback()  # the driver begins the same kind of transaction again for the read
        raise

    if has_work:
        query(connection, "RELEASE SAVEPOINT concordat_wait")
    return [str(branch) for branch, _ in rows]
