"""Waits in MariaDB and MySQL until no undecided branch has locked the rows of a read (L20)."""

import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from .driver import query
from .pool import Database
from .sql_error import ROWS_LOCKED, error_code

_PAUSE = 0.01  # seconds between two probes


def locking_clause(database: Database) -> str:
    return "LOCK IN SHARE MODE NOWAIT" if database.is_mariadb else "FOR SHARE NOWAIT"


@dataclass
class LockProbe:
    """A read with a locking clause. Only a rollback releases its locks, so it runs in a transaction of its own."""

    database: Database
    connection: Any
    sql: str
    parameters: object
    begin: str  # the statement that precedes it, if any
    rollback: str = "ROLLBACK"

    def wait(
        self,
        seconds: float,
        awaited: Callable[[set[str]], set[str]] = set,
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> set[str]:
        """Probe until the rows are free, or the time is up. In that case, return the branches that may lock them.

        ``awaited`` chooses among all undecided branches.
        """
        deadline = time.monotonic() + seconds
        while self._is_locked():
            rows = query(self.connection, self.database.call("undecided_branches()"))
            undecided = awaited({str(row[0]) for row in rows})
            if not undecided or time.monotonic() >= deadline or not is_wanted():
                return undecided
            self.database.wait(Future(), _PAUSE)
        return set()

    def _is_locked(self) -> bool:
        if self.begin:
            query(self.connection, self.begin)
        try:
            query(self.connection, self.sql, self.parameters)
        except Exception as error:  # if the read itself is at fault, it will say so
            return error_code(error) in ROWS_LOCKED
        finally:
            query(self.connection, self.rollback)
        return False
