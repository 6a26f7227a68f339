"""Local transactions that overlap take turns on the branch's connection (L1).

Two transactions on one connection do not lock each other out, and the rollback of one would undo the other. So only
one, the *current* one, has savepoints. When another sends a statement, it depends on the current one what happens:

- If it has not written, it is suspended: its savepoints are released, and set again if it continues.
- If it has written and can end meanwhile, the statement waits for that.
- Otherwise a read runs *beside* it, and anything else fails the run.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field

from ..branch.branch import Branch
from ..branch.sqlerror import READ_ONLY_VIOLATION, error_code
from ..branch.state import RunState
from ..branch.statement import Statement
from ..wire.errors import ConflictError, Error
from ..wire.failure import LOCK_TIMEOUT, Failure
from .savepoint import Savepoints
from .settings import Settings
from .shared_reads import SharedReads
from .snapshot import Snapshot
from .transaction import LEFT_OPEN, Checkout, LocalTransaction, describe_overlap, forbid_overlap

_RECHECK = 0.1  # how often those who wait for a writer look for a failure of the run, in seconds


def _can_run_beside(statement: Statement) -> bool:
    return "write" not in statement.traits and "session" not in statement.traits


@dataclass
class _History:
    """What the local transactions of a held branch must know about those of its earlier calls."""

    shared_reads: SharedReads = field(default_factory=SharedReads)
    snapshot: Snapshot = field(default_factory=Snapshot)
    subtransactions: int = 0  # the transactions that have sent a write


class Scheduler:
    """Decides which local transaction of a request may use a branch's connection."""

    def __init__(self, branch: Branch, history: _History | None = None) -> None:
        self.branch = branch
        self._state = branch.state
        self._dialect = branch.dialect
        self._history = history or _History()

        self.checkouts: set[Checkout] = set()  # that the application has not closed
        self._settings = Settings(branch, self.checkouts)
        self.savepoints = Savepoints(branch, self._settings, self._history.shared_reads)
        self._sending: set[LocalTransaction] = set()  # whose statement is in progress, or waits for its turn
        self._numbers = itertools.count(1)

    def hand_over(self, state: RunState, step: int | None = None) -> Scheduler:
        """Return the scheduler that continues a held branch, as in Branch.hand_over."""
        return Scheduler(self.branch.hand_over(state, step), self._history)

    def note_exposed_driver(self) -> None:
        """Stop sharing savepoints: a failed read would undo a lock or a setting that the library has not seen."""
        self._history.shared_reads.is_driver_exposed = True

    @contextmanager
    def statement(self, transaction: LocalTransaction, statement: Statement) -> Iterator[None]:
        """Surround a statement of the application."""
        with self._turn(transaction, statement):
            if self.savepoints.finished or not self.branch.connected:
                self._state.check()
            self._settings.check(transaction, self.savepoints.open)

            is_current = transaction is self.savepoints.current
            if transaction.aborted and not is_current:  # its read beside a writer has failed
                raise Error("current transaction is aborted: roll it back first", self._state.id)

            if not transaction.aborted:
                self.savepoints.begin_branch(transaction)
            self._admit(transaction, statement)

            writer = None if is_current else self.savepoints.current
            if writer and (writer.aborted or not _can_run_beside(statement)):
                problem = "one has failed and is still open" if writer.aborted else "one has written and is still open"
                raise forbid_overlap(self._state, f"{problem}, and cannot end while the other waits")

            if "advisory-lock" in statement.traits:
                self._note_session_lock(transaction.checkout)

            self._count(transaction, statement)
            self._history.shared_reads.note_statement(statement, in_local_transaction=transaction.scope is not None)
            if writer:
                place = self._beside(writer, transaction, statement)
            else:
                place = self.savepoints.inside(transaction, statement)

            try:
                with place:
                    yield
            except Exception:
                self._history.shared_reads.note_doubt()
                raise
            finally:
                if not transaction.scope:
                    self.savepoints.finish(transaction, commit=True)

    @contextmanager
    def last_turn(self, succeeded: bool = True) -> Iterator[None]:
        """Surround the end of the request. A success waits for the transactions whose statement is in progress."""
        for transaction in self._sending.copy() if succeeded else ():
            self._await_end(transaction)

        with self.branch.lock:
            self.branch.check()
            self.savepoints.finished = True
            if left_open := self.savepoints.current:
                if succeeded and self.branch.running and self.savepoints.has_written(left_open):
                    raise self._state.forbid(LEFT_OPEN)
                self.savepoints.finish(left_open, commit=False)
            self._history.shared_reads.release(self.branch)
            yield

    def end_call(self, succeeded: bool) -> bool:
        """End a call of a hold, as in Branch.end_call."""
        wrote = self.branch.end_call(self.last_turn(succeeded), succeeded)

        # A view's write must not be blamed on the reads of a later call. The database also remembers an undone one.
        if wrote or not succeeded:
            self._history.shared_reads.note_doubt()
        return wrote

    # Taking turns.

    @contextmanager
    def _turn(self, transaction: LocalTransaction, statement: Statement) -> Iterator[None]:
        """Hold the branch's lock, once no writer is left to wait for."""
        self._sending.add(transaction)
        try:
            while True:
                with self.branch.lock:
                    if not (writer := self._writer_to_await(transaction, statement)):
                        yield
                        return

                writer.overdue = not self._await_end(writer)
                if writer.overdue and not _can_run_beside(statement):
                    problem = f"one has written and did not end within {self._state.connection_timeout:.1f} s"
                    raise self._state.fail(Failure(ConflictError, describe_overlap(problem), None, LOCK_TIMEOUT))
        finally:
            self._sending.discard(transaction)

    def _writer_to_await(self, transaction: LocalTransaction, statement: Statement) -> LocalTransaction | None:
        self.branch.check()
        other = self.savepoints.current
        if not other or other is transaction or not self.branch.running:
            return None
        if not self.savepoints.has_written(other):
            self.savepoints.suspend(other)
            return None

        cannot_end_first = other.worker is self.branch.database.worker()
        return None if cannot_end_first or (other.overdue and _can_run_beside(statement)) else other

    def _await_end(self, writer: LocalTransaction) -> bool:
        """Wait for a transaction as for a lock. Return False if it is still the current one after the lock timeout."""
        deadline = time.monotonic() + self._state.connection_timeout
        while True:
            with self.branch.lock:
                self.branch.check()
                if not self.savepoints.has_savepoints(writer) or not self.savepoints.has_written(writer):
                    return True
                if time.monotonic() >= deadline:
                    return False
                ended = writer.ended = writer.ended or Future()
            self.branch.database.wait(ended, _RECHECK)

    # Before each statement.

    def _admit(self, transaction: LocalTransaction, statement: Statement) -> None:
        branch = self.branch
        transaction.locked_rows |= statement.is_locking_read
        transaction.changed_rows |= "write" in statement.traits and not statement.is_locking_read
        branch.admit(transaction.changed_rows)

        if not self._dialect.read_only:  # the database cannot refuse the write itself
            if branch.read_only_may_differ and not (transaction.last_statement or transaction.read_write):
                transaction.read_only |= branch.is_read_only_by_default()
            if transaction.read_only and statement.is_dml:
                raise Error("cannot write in a read-only transaction", self._state.id)

        self._history.snapshot.check(branch, transaction, statement)

    def _count(self, transaction: LocalTransaction, statement: Statement) -> None:
        self.savepoints.open.add(transaction)
        transaction.worker = self.branch.database.worker()
        transaction.last_statement = next(self._numbers)

        only_sets = not self._dialect.set_may_read and statement.outline.startswith("set ")
        if not transaction.first_read and not only_sets:
            transaction.first_read = transaction.last_statement

        if "write" in statement.traits and not transaction.sent_write:
            transaction.sent_write = True
            self._history.subtransactions += 1
            if self._history.subtransactions == self.branch.cached_subtransactions:
                self._state.has_many_subtransactions = True

    def _note_session_lock(self, checkout: Checkout) -> None:
        """A session gets a lock that it has already, so one connection would not wait for the other."""
        if any(other.took_session_lock for other in self.checkouts - {checkout}):
            raise forbid_overlap(self._state, "both take session locks, which would not exclude each other")
        checkout.took_session_lock = True

    # A read beside a writer.

    @contextmanager
    def _beside(self, writer: LocalTransaction, reader: LocalTransaction, statement: Statement) -> Iterator[None]:
        """The writer's rollback would undo this statement too, so the database must confirm that it only reads."""
        branch = self.branch
        hidden_write = "one has written and is still open, and the other calls a function that writes"
        writer.read_beside = True

        counters = branch.write_counters()
        if self._dialect.read_only:
            branch.defer("SAVEPOINT concordat_read", self._dialect.read_only)
            branch.hide_settings()
            self._settings.resume(reader)
            branch.keep_locks(statement)
            self._settings.before_change(reader, statement)

        try:
            with branch.executing(statement):
                yield
            self._settings.suspend(reader)
        except Exception as error:
            reader.aborted = self._dialect.error_aborts_transaction
            if error_code(error) == READ_ONLY_VIOLATION and not reader.read_only:
                raise forbid_overlap(self._state, hidden_write) from error
            raise
        finally:
            if branch.running and self._dialect.read_only:
                branch.defer("ROLLBACK TO SAVEPOINT concordat_read", "RELEASE SAVEPOINT concordat_read")
                branch.flush()
            elif branch.running and branch.has_written(counters):
                raise forbid_overlap(self._state, hidden_write)
