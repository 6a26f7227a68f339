"""Lets consecutive autocommit reads share one PostgreSQL savepoint.

Every autocommit statement needs a savepoint, because an error would otherwise abort the whole branch. Each savepoint
costs a round trip, so *plain reads* share one. A plain read is a query that takes no row locks and calls only
well-known built-in functions.

Sharing carries a risk. Suppose that the first read selects from a view whose function inserts an audit row, and the
second read fails. Rolling back the shared savepoint also removes the audit row, which the application believes is
committed. After such a rollback, the library therefore asks the database whether the reads had written, and fails the
run if they had.

The database can tell that for the first savepoint of a call. Any other needs a baseline, which one or two reads should
not pay for. The third read in a row therefore takes the baseline, and sets the savepoint that later ones share.
"""

from contextlib import suppress

from ..branch.branch import Branch
from ..wire.problem import Problem

_READS_BEFORE_BASELINE = 2
_MAX_TEXT = 1 << 20  # after reads of this length in total, the next one gets a new savepoint


class SharedReads:
    """Keeps the savepoint concordat_0 open between plain reads. One instance serves all calls on a branch."""

    def __init__(self) -> None:
        # The texts of the successful reads in the open savepoint, if any, and their total length. They tell the
        # database what a rollback may have undone.
        self._reads: list[str] = []
        self._length = 0
        self._next = ""  # the text of the statement in progress
        self._earlier_reads = 0  # the reads in a row before the open savepoint, each of which had its own
        self._is_checkable = False  # after a rollback, the database can tell whether those reads wrote
        self._is_first = True  # the call has set no savepoint yet
        self.is_driver_exposed = False  # the application has the raw connection, and could write undetected

    def begin_call(self) -> None:
        """Record that a hold's next call has taken over the branch."""
        self._is_first = True

    def join(self, branch: Branch, text: str, is_plain_read: bool) -> bool:
        """Return whether a statement may run in the open savepoint. If not, prepare for a new one."""
        self._next = text
        has_room = bool(self._reads) and self._length < _MAX_TEXT
        follows_read = is_plain_read and has_room and not self.is_driver_exposed and branch.settings.shares_reads
        if follows_read and self._is_checkable:
            return True

        self.release(branch)
        self._earlier_reads = self._earlier_reads + 1 if follows_read else 0
        takes_baseline = self._earlier_reads == _READS_BEFORE_BASELINE
        if takes_baseline:
            branch.begin_shared_reads()
        self._is_checkable, self._is_first = takes_baseline or self._is_first, False
        return False

    def keep_open(self) -> None:
        """Count a successful plain read, and leave its savepoint open for the next one."""
        self._reads.append(self._next)
        self._length += len(self._next)

    def _take_reads(self) -> list[str]:
        reads, self._reads, self._length = self._reads, [], 0
        return reads

    def release(self, branch: Branch) -> None:
        """Release the shared savepoint. Call this before any statement other than a plain read."""
        reads = self._take_reads()
        if not reads:
            return

        branch.defer("RELEASE SAVEPOINT concordat_0")

        # A read can change a database setting, for example through a view that calls set_config. If there was only one
        # read in the savepoint, no other read has seen the change, so it is enough to restore the old value.
        if len(reads) == 1:
            branch.restore_settings()
        else:  # fail if a setting has changed, because the later reads may have run with the wrong value
            branch.end_shared_reads()

    def check_rollback(self, branch: Branch) -> None:
        """Fail the run if rolling back a failed read has also undone a write by an earlier read."""
        earlier_reads = self._take_reads()
        if not earlier_reads or not branch.running:
            return

        have_written = False
        # An error marks the branch as broken, so it cannot commit.
        with suppress(Exception), branch.breaking_on_error():
            have_written = branch.shared_reads_have_written("\n".join(earlier_reads))
        if have_written:
            raise branch.scope.forbid(
                Problem(
                    "read-with-side-effects",
                    "a read had a side effect, such as a write through a view, which was undone when a later read "
                    "failed in the savepoint that they shared: run the read with the side effect in its own local "
                    "transaction",
                )
            )
