"""In PostgreSQL, plain reads outside a local transaction share one savepoint until the branch's first write.

A savepoint costs a round trip. But a read may write after all, as through a view, and if a later read then fails, the
rollback undoes a write that the application believes committed. Only the database can rule that out, and only in a
branch that has not written otherwise.
"""

from __future__ import annotations

import enum
from contextlib import suppress

from ..branch.branch import Branch
from ..branch.statement import Statement


class Written(enum.Enum):
    """Whether a branch has written, in any of its calls."""

    NO = enum.auto()  # unless a plain read outside a local transaction has
    UNKNOWN = enum.auto()
    YES = enum.auto()


class SharedReads:
    """The savepoint concordat_0 while it stays open after a plain read. One object serves all calls of a branch."""

    def __init__(self) -> None:
        self._written = Written.NO
        self._reads = 0  # that have succeeded in the open savepoint; 0 if none is open
        self.is_driver_exposed = False  # the application may send statements that the library does not see

    def note_statement(self, statement: Statement, in_local_transaction: bool) -> None:
        """Record whether a statement has written or may have, because sharing ends with the first write."""
        if "write" in statement.traits:
            self._written = Written.YES
        elif in_local_transaction or not statement.is_plain_read:  # a read that writes is advised to run there
            self.note_doubt()

    def note_doubt(self) -> None:
        """Note a statement that may have written: one that has failed, or that may call a function."""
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
        if reads == 1:
            branch.restore_settings()
        else:  # the later reads would have inherited a changed setting, so it is too late to restore one
            branch.end_shared_reads()

    def check_rollback(self, branch: Branch) -> None:
        """Fail the run if rolling back a failed read has also undone a write by an earlier read."""
        earlier_reads, self._reads = self._reads, 0
        if not earlier_reads or not branch.running:
            return

        with suppress(Exception):  # the branch is then broken, and cannot commit
            self._ask(branch)
        if self._written is Written.YES:
            raise branch.state.forbid(
                "a read has written, as through a view, and that was undone when a later read failed in the savepoint "
                "that they shared: run the read that writes in a local transaction of its own"
            )

    def _ask(self, branch: Branch) -> None:
        with branch.fragile():
            has_written = branch.has_ever_written()
        self._written = Written.YES if has_written else Written.NO
