"""Prevents a local transaction in MariaDB or MySQL from silently inheriting an earlier transaction's snapshot.

The application's own (*local*) transactions would normally get a snapshot each. Inside a distributed transaction, they
are savepoints in one real transaction, the branch, and so share its snapshot. A later local transaction could then miss
rows that it would normally see.
"""

from __future__ import annotations

from ..branch.branch import Branch
from ..branch.isolation import Isolation
from ..branch.statement import Statement
from .transaction import LocalTransaction


class Snapshot:
    """Tracks which local transaction established a branch's snapshot, across all calls."""

    def __init__(self) -> None:
        self._first_reader: LocalTransaction | None = None  # the transaction that may have taken the snapshot
        self._known_level: Isolation | None = None

    def check(self, branch: Branch, transaction: LocalTransaction, statement: Statement) -> None:
        """Fail the run if the transaction would read from an older transaction's snapshot.

        At REPEATABLE READ, which is the default, the first non-locking read fixes the snapshot for the whole branch.
        Suppose a handler looks up its user, and then begins a transaction that locks a flight and counts its bookings.
        The count would miss any bookings that were committed since the lookup, despite the lock.

        The library cannot tell whether the code depends on a fresh snapshot, so the application must choose. Declaring
        READ COMMITTED gives every read current data, and declaring REPEATABLE READ accepts the shared snapshot.
        """
        only_sets = "write" not in statement.traits and statement.outline.startswith(("set ", "use "))
        if only_sets or not branch.keeps_first_snapshot:
            return

        # Writes and locking reads work on the latest rows, so they do not establish the snapshot.
        if not self._first_reader:
            if not statement.is_dml and not statement.is_locking_read:
                self._first_reader = transaction
            return

        # Autocommit statements, which have no ``scope``, are not checked.
        inherits_snapshot = transaction.scope and transaction is not self._first_reader
        if not inherits_snapshot or branch.state.isolation == "REPEATABLE READ":
            return

        # The application has not accepted a shared snapshot, so find out which level is actually in effect.
        self._known_level = self._known_level or branch.level()
        if self._known_level == "REPEATABLE READ":
            owner = "the whole service" if branch.held else "the route or transaction"
            raise branch.state.forbid(
                "at REPEATABLE READ, this local transaction would use the snapshot of an earlier read, and miss what "
                f'was committed since: give {owner} the option isolation="READ COMMITTED", or "REPEATABLE READ" to '
                "share that snapshot"
            )
