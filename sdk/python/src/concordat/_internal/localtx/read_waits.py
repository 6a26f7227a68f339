"""Decides which reads of a branch wait for the undecided branches of other runs (L20).

A handler takes a mutex, uses the last coupon, commits and releases the mutex. Its branch is still undecided when the
next request takes the mutex, so that request's check would find the coupon unused. The check therefore waits. A read
does so if the pool has seen a write follow it, or has not seen it often enough to tell.
"""

from collections import OrderedDict
from dataclasses import dataclass

from ..branch.await_writers import await_writers
from ..branch.branch import Branch
from ..branch.driver import UNBOUND
from ..branch.lock_probe import locking_clause
from ..branch.statement import Read, Statement
from ..branch.stored_code import matches
from ..wire.errors import ConflictError
from ..wire.failure import LOCK_TIMEOUT, Failure
from ..wire.names import milliseconds
from ..wire.problem import Problem
from .deciding_reads import DecidingReads, Key
from .sqltext.tables import locking_form

_MAX_RECENT = 256


@dataclass(frozen=True)
class Wait:
    """A read that is about to wait."""

    text: str
    read: Read
    parameters: object
    targets: dict[str, str]  # as in Statement; empty for all of the read's tables


class ReadWaits:
    """Follows the reads and writes of one branch, across all calls."""

    def __init__(self) -> None:
        self._recent: OrderedDict[Key, frozenset[str]] = OrderedDict()  # the names in the latest shapes
        self._learned: set[str] = set()  # the targets that have been compared with all of those
        self._stale: set[str] = set()  # the tables for which a wait has ended undecided

    def plan(self, branch: Branch, statement: Statement, parameters: object) -> Wait | None:
        """Record a statement, and return the wait that it needs. Fail the run if it writes after a stale read."""
        state = branch.scope
        for table in self._stale.intersection(statement.targets.values()):
            message = (
                f"this request has read {table} while an earlier transaction's changes to it were undecided, and must "
                "not write to it now: run the transaction again"
            )
            branch.fail(Failure(ConflictError, Problem("stale-read", message), None, LOCK_TIMEOUT))
            state.check_failure()

        if not (branch.can_wait_for_writers and state.read_waits) or state.header.serializable:
            return None
        memory = DecidingReads.of(branch.database)
        self._learn(memory, statement)

        read = statement.read
        if not read:
            return None
        key = read.shape, state.has_safe_method
        self._remember(key, read)
        is_new, targets = memory.count_run(key), memory.targets(key)
        return Wait(statement.text, read, parameters, targets) if targets or (is_new and read.has_from) else None

    def _remember(self, key: Key, read: Read) -> None:
        if key in self._recent:
            self._recent.move_to_end(key)
            return
        self._recent[key] = read.names
        self._learned.clear()
        if len(self._recent) > _MAX_RECENT:
            self._recent.popitem(last=False)

    def _learn(self, memory: DecidingReads, statement: Statement) -> None:
        for target, table in statement.targets.items():
            if target not in self._learned:
                self._learned.add(target)
                for key, names in self._recent.items():
                    if table in names:
                        memory.learn(key, target, table)

    def await_writers(self, branch: Branch, wait: Wait) -> None:
        """Wait in PostgreSQL, inside the read's savepoint."""
        if branch.isolation.level in ("REPEATABLE READ", "SERIALIZABLE"):  # the snapshot exists already
            return
        with branch.excusing_time():
            read, limit = wait.text[: wait.read.end], branch.scope.header.lock_timeout_ms
            undecided = await_writers(branch.lease.connection, read, wait.parameters, list(wait.targets), limit)
        self._stale.update(str(table).lower() for _, table in undecided)

    def can_probe(self, branch: Branch, wait: Wait) -> bool:
        """Return whether ``probe`` would do anything. A lock could be that of an independent branch's own run."""
        is_plain = not matches(branch.stored_code.locking, wait.text)
        return is_plain and wait.parameters is not UNBOUND and not branch.scope.independent

    def probe(self, branch: Branch, wait: Wait) -> None:
        """Wait in MariaDB or MySQL, while the branch has no transaction."""
        if not self.can_probe(branch, wait):
            return
        limit = min(branch.scope.header.lock_timeout_ms, milliseconds(branch.scope.remaining()))
        if branch.await_unlocked(locking_form(wait.text, locking_clause(branch.database)), wait.parameters, limit):
            self._stale.update(wait.targets.values() or wait.read.names)
