"""Determines whether a request's local transactions have committed a write (L19).

A request that fails is rolled back as a whole, including the local transactions that its handler has committed. Its
caller must know whether that discards a write. The database alone cannot tell, because it also counts row locks and
writes that were rolled back. This module therefore follows each statement until its local transaction commits.
"""

from ..branch.branch import Branch
from ..branch.statement import Statement
from ..wire import survey
from .transaction import LocalTransaction, Work


class CommitLog:
    """Describes the statements that one request has sent in a branch. Its methods need the branch's lock."""

    def __init__(self, branch: Branch) -> None:
        self._branch = branch
        self._committed = Work()
        self._sent = 0  # the statements that may have written or locked rows, whatever became of them
        self.failed = False  # a statement has failed, so the database may refuse further queries

    def count(self, transaction: LocalTransaction, statement: Statement, rows: int) -> None:
        """Add a successful statement to its transaction's work. ``rows`` is the driver's count, or -1 if unknown."""
        writes = "write" in statement.traits
        if writes and not statement.is_locking_read and not (statement.is_dml and rows == 0):
            sites = [survey.site()] if self._branch.scope.is_surveyed else []
            transaction.work += Work(writes=1, sites=frozenset(sites))
        elif writes or "generates-id" in statement.traits:
            pass  # PostgreSQL can report a row lock or a sequence's next value as a write
        elif statement.is_plain_read or statement.savepoint or statement.outline.startswith(("set ", "reset ")):
            return
        else:
            transaction.work += Work(queries=1)
        self._sent += 1

    def commit(self, transaction: LocalTransaction) -> None:
        self._committed += transaction.work

    @property
    def write_sites(self) -> frozenset[str]:
        """In a survey, the application's lines whose writes have committed."""
        return self._committed.sites

    def has_write(self) -> bool:
        """Return whether a local transaction has written and committed. This may query the database."""
        branch = self._branch
        seems = self._committed.writes > 0

        # PostgreSQL can clear a statement that only looked like a write. It can also reveal a function's write,
        # provided that no other statement would explain its answer. The counters of MySQL include the temporary tables
        # of a read.
        only_queries = 0 < self._sent == self._committed.queries
        can_ask = branch.reports_writes and not self.failed and branch.running
        if not can_ask or not (seems or only_queries):
            return seems

        try:
            with branch.breaking_on_error():
                return branch.call_has_written()
        except Exception:
            return True
