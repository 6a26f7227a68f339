"""Lets consecutive autocommit reads share one PostgreSQL savepoint, until the branch first writes.

Every autocommit statement needs a savepoint, because an error would otherwise abort the whole branch. Each savepoint
costs a round trip, so *plain reads* share one. A plain read is a query that takes no row locks and calls only
well-known built-in functions.

Sharing carries a risk. Suppose that the first read selects from a view whose function inserts an audit row, and the
second read fails. Rolling back the shared savepoint also removes the audit row, which the application believes is
committed. After such a rollback, the library therefore asks the database whether the branch has ever written, and fails
the run if it has. An earlier, unrelated write would also trigger this check, so reads no longer share a savepoint once
the branch is known to have written.
"""

import enum
from contextlib import suppress

from ..branch.branch import Branch
from ..branch.statement import Statement


class Written(enum.Enum):
    """Whether a branch has written, in any of its calls."""

    # The branch has made no writes, unless a plain read wrote as a side effect.
    NO = enum.auto()

    # The branch may have written, for example because a query called a stored function. The library must ask the
    # database before it shares a savepoint again.
    UNKNOWN = enum.auto()
    YES = enum.auto()


class SharedReads:
    """Keeps the savepoint concordat_0 open between plain reads. One instance serves all calls on a branch."""

    def __init__(self) -> None:
        self._written = Written.NO
        self._reads = 0  # the number of successful reads in the open savepoint; 0 if none is open
        self.is_driver_exposed = False  # the application has the raw connection, and could write undetected

    def note_statement(self, statement: Statement, in_local_transaction: bool) -> None:
        """Record any definite or possible write by a statement, because sharing ends with the first write."""
        if "write" in statement.traits:
            self._written = Written.YES
        elif in_local_transaction or not statement.is_plain_read:
            # Inside a local transaction, even a plain read counts as a possible write, because that is where users are
            # told to put reads with side effects (see the error in check_rollback).
            #
            # Suppose that such a read inserts an audit row through a view. If we ignored it, later autocommit reads
            # would still share a savepoint. If one of them failed, check_rollback would find that the branch had
            # written, and would fail the run even though the audit row was intact.
            self.note_possible_write()

    def note_possible_write(self) -> None:
        """Record that the branch may have written, because a statement failed or may have called a function."""
        if self._written is Written.NO:
            self._written = Written.UNKNOWN

    def can_reuse(self, branch: Branch) -> bool:
        """Return whether the next plain read may run in the open savepoint."""
        if not self._reads or self.is_driver_exposed:
            return False

        if self._written is Written.UNKNOWN:
            self._ask(branch)
        return self._written is Written.NO

    def keep_open(self) -> None:
        """Count a successful plain read, and leave its savepoint open for the next one."""
        self._reads += 1

    def release(self, branch: Branch) -> None:
        """Release the shared savepoint. Call this before any statement other than a plain read."""
        reads, self._reads = self._reads, 0
        if not reads:
            return

        branch.defer("RELEASE SAVEPOINT concordat_0")

        # A read can change a database setting, for example through a view that calls set_config. If there was only one
        # read in the savepoint, no other read has seen the change, so it is enough to restore the old value.
        if reads == 1:
            branch.restore_settings()
        else:  # fail if a setting has changed, because the later reads may have run with the wrong value
            branch.end_shared_reads()

    def check_rollback(self, branch: Branch) -> None:
        """Fail the run if rolling back a failed read has also undone a write by an earlier read."""
        earlier_reads, self._reads = self._reads, 0
        if not earlier_reads or not branch.running:
            return

        with suppress(Exception):  # an error marks the branch as broken, so it cannot commit
            self._ask(branch)
        if self._written is Written.YES:
            raise branch.state.forbid(
                "a read had a side effect, such as a write through a view, which was undone when a later read failed "
                "in the savepoint that they shared: run the read with the side effect in its own local transaction"
            )

    def _ask(self, branch: Branch) -> None:
        """Ask the database whether the branch has written. If the query fails, the branch is marked as broken."""
        with branch.breaking_on_error():
            has_written = branch.has_ever_written()
        self._written = Written.YES if has_written else Written.NO
