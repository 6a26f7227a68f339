"""How the kinds of databases differ. Other code asks a dialect what its database does, and never which one it is.

The SQL that begins and prepares a branch is in the subclasses of Branch, because test mode replaces it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from .driver import Lease
from .isolation import Isolation
from .statement import UNKNOWN, Statement

Query = Callable[[str], list[tuple[Any, ...]]]


class Dialect:
    """These defaults describe SQLite, which works only in test mode."""

    has_postgres_syntax = True
    """Which of its two grammars the scanner uses."""

    error_aborts_transaction = False
    """After a failed statement, the database refuses all others until a rollback."""

    read_only = ""
    """The statement that makes a savepoint read-only. Without it, the library can only check afterwards."""

    read_only_by_default = ""
    """The same, if the session's default is read-only. That applies when a transaction begins, not to a savepoint."""

    set_may_read = True
    """A SET statement may have a subquery."""

    set_transaction_applies_to_next = False
    """Outside a transaction, SET TRANSACTION applies to the next one. Otherwise the database ignores it."""

    has_late_results = False
    """A write may have further results, which the driver reads when its cursor is closed."""

    destination = ""
    """The query for the server, database and user that a connection has reached."""

    def session_level(self, lease: Lease, query: Query) -> Isolation | None:
        """Return the isolation level of a transaction that names none."""
        return "SERIALIZABLE"

    def prevents_lost_updates(self, level: Isolation | None, query: Query) -> bool:
        return level not in ("READ UNCOMMITTED", "READ COMMITTED")

    def may_change_read_only(self, statement: Statement) -> bool:
        """Return whether a statement that changes the session may change its read-only default."""
        return not {"default_transaction_read_only", UNKNOWN}.isdisjoint([*statement.session, *statement.local])

    def setting_values(self, names: list[str], query: Query) -> object:
        """Return something that is equal as long as these settings are, or None if that cannot be asked."""
        return None

    def begin_ordinary(self, lease: Lease, isolation: Isolation | None) -> list[str]:
        """Return the statements that begin a transaction in test mode."""
        return [] if lease.setting("in_transaction") else ["BEGIN"]  # sqlite3 with autocommit=False always has one

    def interrupter(self, connection: Any) -> Callable[[], object] | None:
        """Return what lets another thread end a statement of a blocking driver, if the driver can."""
        return None

    def is_in_transaction(self, connection: Any) -> bool:
        """Return True if a blocking driver knows, without a round trip, that it has an open transaction."""
        return False


UNSUPPORTED: Final = Dialect()
