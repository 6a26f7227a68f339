"""Ensures that a statement in MariaDB or MySQL sees the rows that it would see outside a distributed transaction.

At REPEATABLE READ, the default, the application expects a fresh snapshot for each of its own (*local*) transactions and
each autocommit statement. A branch has only one, and its level cannot change. Unless the application has declared a
level, the first statement therefore decides:

- In autocommit mode, it begins the branch at READ COMMITTED, where every statement gets a fresh snapshot. Work that
  needs the snapshot or the gap locks of REPEATABLE READ is then refused.
- In a local transaction, it leaves the level as it is. Only that transaction may then read from the snapshot.

A branch that has sent only plain reads has nothing to lose. It *starts again* instead, and its next statement decides.
"""

from collections.abc import Sequence

from ..branch.branch import Branch
from ..branch.isolation import Isolation
from ..branch.statement import Access, Statement
from ..wire.errors import Error
from ..wire.problem import Problem
from .transaction import LocalTransaction

_WEAK_LEVELS = ("READ UNCOMMITTED", "READ COMMITTED")


class Snapshot:
    """Tracks which local transaction may have taken a branch's snapshot, across all calls."""

    def __init__(self) -> None:
        self._has_only_plain_reads = True
        self.forget()

    def forget(self) -> None:
        """Record that the branch has no snapshot."""
        self._has_accessed = False
        self._first: LocalTransaction | None = None  # the first transaction that accessed rows
        self._is_shared = False  # another one has done so too
        self._reader: LocalTransaction | None = None  # the first transaction that read from the snapshot
        self._known_level: Isolation | None = None

    def needs_new(self, branch: Branch, transaction: LocalTransaction, accesses: Sequence[Access]) -> bool:
        """Return whether a statement, or a later one of its transaction, could be refused for what came before."""
        if not accesses or transaction.has_accessed:
            return False
        if branch.isolation.runs_read_committed:
            is_content = branch.scope.isolation or transaction.isolation in _WEAK_LEVELS
            return not is_content and (bool(transaction.scope) or "join" in accesses)
        would_inherit = self._reader is not None and (bool(transaction.scope) or "read" in accesses)
        return (
            would_inherit and branch.scope.isolation != "REPEATABLE READ" and self._level(branch) == "REPEATABLE READ"
        )

    def may_be_dropped(self, branch: Branch, transaction: LocalTransaction) -> bool:
        """Return whether nothing that the branch has done depends on its snapshot or its locks. This may query it."""
        if not self._has_accessed:
            return self._has_only_plain_reads and not branch.has_earlier_calls
        if not self._may_start_again(branch):
            return False
        if self._level(branch) == "SERIALIZABLE":
            return False
        expects_snapshot = (
            transaction.has_accessed and (transaction.isolation or self._level(branch)) not in _WEAK_LEVELS
        )
        return not expects_snapshot and branch.has_only_read()

    def _may_start_again(self, branch: Branch) -> bool:
        is_declared = branch.scope.isolation in ("REPEATABLE READ", "SERIALIZABLE")
        return self._has_only_plain_reads and not is_declared and branch.step is None and not branch.has_earlier_calls

    def _note(self, branch: Branch, statement: Statement, accesses: Sequence[Access]) -> None:
        """Record what a new start would lose once the statement has run."""
        changes_defaults = "session" in statement.traits and (
            statement.mentions_isolation or statement.mentions_read_only
        )
        if accesses or changes_defaults or "write" in statement.traits:
            self._has_only_plain_reads &= statement.read is not None and len(accesses) == 1
        self._has_accessed |= bool(accesses)

        state = branch.scope
        may_need_start = not state.isolation or (state.read_waits and not state.has_safe_method)
        if (
            statement.read
            and statement.read.may_use_temporary_table
            and may_need_start
            and self._may_start_again(branch)
        ):
            branch.before_temporary_table()

    def _level(self, branch: Branch) -> Isolation | None:
        self._known_level = self._known_level or branch.level()
        return self._known_level

    def check(
        self, branch: Branch, transaction: LocalTransaction, statement: Statement, accesses: Sequence[Access]
    ) -> None:
        """Fail the run if the statement could see other rows than it would outside a branch."""
        self._note(branch, statement, accesses)
        transaction.has_accessed |= bool(accesses)

        declared = branch.scope.isolation
        for access in accesses:
            if branch.isolation.runs_read_committed:
                if declared == "REPEATABLE READ" or (not declared and _needs_repeatable_read(transaction, access)):
                    raise _require_declared_level(
                        branch,
                        "this statement needs the locks or the snapshot of REPEATABLE READ, but an earlier autocommit "
                        "statement began the branch at READ COMMITTED",
                    )
                continue

            is_inherited = self._is_inherited(transaction, access) and declared != "REPEATABLE READ"
            if is_inherited and self._level(branch) == "REPEATABLE READ":
                raise _require_declared_level(
                    branch,
                    "at REPEATABLE READ, this statement could use the snapshot of an earlier one, and miss what was "
                    "committed since",
                )

    def _is_inherited(self, transaction: LocalTransaction, access: Access) -> bool:
        """Record an access, and return whether it could use a snapshot that another transaction took."""
        self._first = self._first or transaction
        self._is_shared |= transaction is not self._first

        if access == "read" and not self._reader:
            self._reader = transaction
            return self._is_shared  # even a write can take the snapshot, through a trigger
        return self._reader not in (None, transaction) and (access == "read" or bool(transaction.scope))


def _needs_repeatable_read(transaction: LocalTransaction, access: Access) -> bool:
    """Record an access, and return whether it could behave differently at READ COMMITTED."""
    if transaction.isolation in _WEAK_LEVELS:
        return False
    if not transaction.scope:  # an autocommit statement
        return access == "join"

    relies_on_gaps = access in ("join", "lock") or "search" in transaction.accesses
    reads_again = access == "read" and access in transaction.accesses
    transaction.accesses.add(access)
    return relies_on_gaps or reads_again


def _require_declared_level(branch: Branch, problem: str) -> Error:
    owner = "the whole service" if branch.has_earlier_calls else "the route or transaction"
    return branch.scope.forbid(
        Problem(
            "isolation-not-declared",
            f"{problem}: check the code as docs/guides/mysql.md describes, and then give {owner} the option "
            'isolation="READ COMMITTED" or "REPEATABLE READ"',
        )
    )
