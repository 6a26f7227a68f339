"""Describes how the supported databases differ, so that other code can test for a behavior instead of a product.

The SQL that begins and prepares a branch is in the subclasses of Branch, because test mode uses different SQL for the
same database.
"""

from collections.abc import Callable
from typing import Any, Final

from .driver import Lease
from .isolation import Isolation
from .statement import UNKNOWN, Statement

Query = Callable[[str], list[tuple[Any, ...]]]


class Dialect:
    """The behavior of one kind of database. The defaults describe SQLite, which is supported only in test mode."""

    has_postgres_syntax = True
    """Whether the SQL scanner uses PostgreSQL's grammar rather than MySQL's."""

    error_aborts_transaction = False
    """Whether a failed statement makes the database reject all further statements until a rollback."""

    read_only = ""
    """The statement that makes a savepoint read-only. If empty, the library can only detect writes afterwards."""

    read_only_by_default = ""
    """Like ``read_only``, but effective only if the session defaults to read-only.

    The database applies that default when a transaction begins, but not when a savepoint is set.
    """

    set_may_read = True
    """Whether a SET statement can contain a subquery."""

    set_transaction_applies_to_next = False
    """Whether SET TRANSACTION outside a transaction applies to the next transaction, instead of being ignored."""

    replaces_savepoints = False
    """Whether a savepoint removes an older one with the same name, instead of hiding it."""

    has_late_results = False
    """Whether a write can return additional results, which the driver reads only when the cursor is closed."""

    destination = ""
    """A query that identifies a connection's server, database and user."""

    def session_level(self, lease: Lease, query: Query) -> Isolation | None:
        """Return the session's default isolation level."""
        return "SERIALIZABLE"

    def prevents_lost_updates(self, level: Isolation | None, query: Query) -> bool:
        return level not in ("READ UNCOMMITTED", "READ COMMITTED")

    def may_change_read_only(self, statement: Statement) -> bool:
        """Return whether a statement that changes the session may change its read-only default."""
        return not {"default_transaction_read_only", UNKNOWN}.isdisjoint([*statement.session, *statement.local])

    def setting_values(self, names: list[str], query: Query) -> object:
        """Return a comparable snapshot of the named settings, or None if the database cannot provide one."""
        return None

    def begin_ordinary(self, lease: Lease, isolation: Isolation | None) -> list[str]:
        """Return the statements that begin a transaction in test mode."""
        # With autocommit=False, sqlite3 always has an open transaction.
        return [] if lease.setting("in_transaction") else ["BEGIN"]

    def interrupter(self, connection: Any) -> Callable[[], object] | None:
        """Return a function that cancels the running statement from another thread, or None if unsupported."""
        return None

    def is_in_transaction(self, connection: Any) -> bool:
        """Return True if a blocking driver knows, without a round trip, that it has an open transaction."""
        return False


UNSUPPORTED: Final = Dialect()
