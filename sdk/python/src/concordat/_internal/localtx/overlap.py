"""Schedules overlapping local transactions on a branch's single connection.

A *local* transaction is one that the application begins itself. It appears to have its own connection, but is really a
savepoint in the branch, the request's one real transaction in that database. See rule L1 in
docs/design/libraries/localtx.md.

Locks do not isolate two local transactions that share a connection, and rolling back one could undo the other's work.
Therefore only one of them, the *current* transaction, has savepoints. For example, with two open transactions A and B:

1. A reads, and becomes current.
2. B updates a row. A has nothing to undo, so A is *suspended*: its savepoints are released, and will be set again if it
   continues. B becomes current.
3. A tries to read again. B has written, so it cannot be suspended, and A must wait.
4. B commits or rolls back, and A becomes current again.

Waiting does not always work: A and B may run on the same thread or task, or the wait may time out. A's read then runs
inside B's savepoint, where it sees B's uncommitted update. This is called reading *beside* B. If B later rolls back, A
has made a dirty read, so the run cannot commit. Only reads can run beside B; a write would fail the run.
"""

import functools
import itertools
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from ..branch.branch import Branch, FirstStatement
from ..branch.carrier import Carrier
from ..branch.driver import UNBOUND
from ..branch.scope import RunState
from ..branch.sql_error import READ_ONLY_VIOLATION, error_code
from ..branch.statement import Access, Statement
from ..runtime import WaitQueue
from ..wire.errors import ConflictError, Error
from ..wire.failure import LOCK_TIMEOUT, Failure
from ..wire.problem import Problem
from .last_values import LastValues
from .read_waits import ReadWaits, Wait
from .savepoint import Savepoints
from .settings import Settings
from .shared_reads import SharedReads
from .snapshot import Snapshot
from .sqltext.stored_code import accesses_with
from .stream import Stream
from .transaction import LEFT_OPEN, Checkout, LocalTransaction, describe_overlap, forbid_overlap

_RECHECK = 0.1  # seconds between checks for a failed run while waiting for a writer


def _can_run_beside(statement: Statement) -> bool:
    """Return whether a statement changes nothing, and so can safely run in another transaction's savepoint."""
    return "write" not in statement.traits and "session" not in statement.traits


@dataclass
class _History:
    """The state that carries over to the next call, if the branch is *held* open for several calls."""

    shared_reads: SharedReads = field(default_factory=SharedReads)
    read_waits: ReadWaits = field(default_factory=ReadWaits)
    snapshot: Snapshot = field(default_factory=Snapshot)


class Scheduler:
    """Decides which local transaction of a request may use a branch's connection."""

    def __init__(self, branch: Branch, history: _History | None = None) -> None:
        self.branch = branch
        self._state = branch.scope
        self._dialect = branch.dialect
        self._history = history or _History()

        self.checkouts: set[Checkout] = set()  # the connections that the application has not closed yet
        self._settings = Settings(branch, self.checkouts)
        self.last_values = LastValues(branch, self.checkouts)
        self.savepoints = Savepoints(branch, self._settings, self._history.shared_reads)
        self._sending: set[LocalTransaction] = set()  # transactions with a statement that is running or waiting
        self._waiting = WaitQueue()  # the statements that wait for a writer
        self._numbers = itertools.count(1)

    def hand_over(self, state: RunState, step: int | None = None) -> Scheduler:
        """Return a new scheduler that takes over the held branch. See ``Branch.hand_over``."""
        self._history.shared_reads.begin_call()
        return Scheduler(self.branch.hand_over(state, step), self._history)

    def note_exposed_driver(self) -> None:
        """Stop consecutive reads from sharing a savepoint, because the application now has the raw connection.

        Reads normally share a savepoint to save round trips. On the raw connection, the application can take a lock or
        change a setting without the library's knowledge. If the next read failed, rolling back to the shared savepoint
        would silently undo that work.
        """
        self._history.shared_reads.is_driver_exposed = True

    @contextmanager
    def statement(
        self,
        transaction: LocalTransaction,
        statement: Statement,
        rows: Callable[[], int],
        parameters: object = UNBOUND,
        carrier: Carrier | None = None,
    ) -> Iterator[None]:
        """Return a context manager in which the driver may execute one application statement.

        It waits for the connection, checks that the statement is allowed, and sets the right savepoint. An autocommit
        statement arrives as a transaction whose ``scope`` is None, and is committed on exit. ``rows`` then returns
        the number of rows that the statement changed, or -1 if that is unknown. ``parameters`` are those that the
        driver will get. A ``carrier`` may have run by the time that the block is entered.
        """
        with self._exclusive_use(transaction, statement):
            self._check_not_ended()  # the request may have ended during the wait
            if transaction.aborted and transaction.stream:  # its error says more than PostgreSQL's refusal would
                transaction.stream.raise_unseen_error()
            self._settings.check(transaction, self.savepoints.open)

            is_current = transaction is self.savepoints.current

            # After an error, PostgreSQL normally rejects all further statements in the transaction. That does not
            # happen if the failed statement ran in ``_beside``, which clears the error by rolling back to a savepoint.
            # Emulate PostgreSQL's behavior for that case.
            if transaction.aborted and not is_current:
                raise Error(
                    Problem("ignored-error", "current transaction is aborted: roll it back first"), self._state.id
                )

            wait = None
            if transaction.aborted:
                carrier = None
            else:
                wait = self._history.read_waits.plan(self.branch, statement, parameters)
                if wait or not self.branch.accepts_carriers:
                    carrier = None
                self._begin_branch(transaction, statement, wait, carrier)
            self._check_allowed(transaction, statement)

            # If another transaction is still current after the wait, it must have uncommitted writes. This statement
            # can then run only inside that writer's savepoint, and only if it is a read.
            writer = None if is_current else self.savepoints.current
            if writer and (writer.aborted or not _can_run_beside(statement)):
                problem = (
                    "one is still open after an error"
                    if writer.aborted
                    else "one is still open with uncommitted writes"
                )
                raise forbid_overlap(self._state, f"{problem}, and cannot end while the other waits")

            if "advisory-lock" in statement.traits:
                self._note_session_lock(transaction.checkout)

            self._record_statement(transaction, statement)
            if writer:
                savepoint = self._beside(writer, transaction, statement)
            else:
                savepoint = self.savepoints.inside(transaction, statement, carrier)

            try:
                with savepoint:
                    self.last_values.check(transaction.checkout, statement)
                    if wait and not self.branch.keeps_first_snapshot:
                        self._history.read_waits.await_writers(self.branch, wait)
                    yield
                self.savepoints.commits.count(transaction, statement, rows())
            except Exception:
                self.savepoints.commits.failed = True
                raise
            finally:
                if not transaction.scope:
                    self.savepoints.finish(transaction, commit=True)

    def stream(
        self, transaction: LocalTransaction, statement: Statement, cursor: Any, on_buffered: Callable[[int], None]
    ) -> Stream:
        """Leave the rows of the current transaction's query on the server. Call this inside ``statement``."""
        fetching = functools.partial(self._fetching, transaction, statement)
        transaction.stream = Stream(self.branch, cursor, fetching, on_buffered)
        self.savepoints.streams.add(transaction.stream)
        return transaction.stream

    @contextmanager
    def _fetching(self, transaction: LocalTransaction, statement: Statement) -> Iterator[None]:
        """Continue a statement that streams. Nothing else has used the connection since it began."""
        self.branch.check()
        self._check_not_ended()
        try:
            with self.savepoints.inside(transaction, statement, None):
                yield
        except Exception:
            self.savepoints.commits.failed = True
            raise

    def _check_not_ended(self) -> None:
        if self.savepoints.finished or not self.branch.connected:
            self._state.check()

    @contextmanager
    def ending_transactions(self, succeeded: bool = True) -> Iterator[None]:
        """End the request's local transactions, and give the enclosed block exclusive use of the connection.

        This precedes the prepare. If the request succeeded, first wait for any transaction that has a statement in
        progress. A transaction that is still open after that is rolled back, and the run fails if this discards any
        writes.
        """
        for transaction in self._sending.copy() if succeeded else ():
            self._await_end(transaction, time.monotonic() + self._state.connection_timeout)

        with self.savepoints.streams.exclusive():
            self.branch.check()
            self.savepoints.finished = True
            if left_open := self.savepoints.current:
                if succeeded and self.branch.running and self.savepoints.has_written(left_open):
                    raise self._state.forbid(LEFT_OPEN)
                self.savepoints.finish(left_open, commit=False)
            self._history.shared_reads.release(self.branch)
            yield

    def has_committed_write(self) -> bool:
        """Return whether a local transaction of this request has written and committed. This may query the database."""
        with self.savepoints.streams.exclusive():
            return self.savepoints.commits.has_write()

    def end_call(self, succeeded: bool) -> bool:
        """Leave a held branch ready for the next call, and return whether this call wrote."""
        return self.branch.end_call(self.ending_transactions(succeeded), succeeded)

    # Waiting for the connection.

    @contextmanager
    def _exclusive_use(self, transaction: LocalTransaction, statement: Statement) -> Iterator[None]:
        """Wait until no writer blocks the statement, and then hold the branch's lock for the enclosed block."""
        self._sending.add(transaction)
        place: Future[None] | None = None
        try:
            while True:
                with self.savepoints.streams.exclusive():
                    if not (writer := self._writer_to_await(transaction, statement)):
                        if place:
                            self._waiting.leave(place)
                        yield
                        return

                # Only the first statement in the queue watches the writer, so that a commit does not wake them all.
                deadline = time.monotonic() + self._state.connection_timeout
                place = place or self._waiting.join()
                if not place.done():
                    self.branch.database.wait(place, self._state.connection_timeout)

                writer.overdue = not self._await_end(writer, deadline)
                if writer.overdue and not _can_run_beside(statement):
                    problem = (
                        f"one had uncommitted writes and did not end within {self._state.connection_timeout:.1f} s"
                    )
                    raise self._state.fail(Failure(ConflictError, describe_overlap(problem), None, LOCK_TIMEOUT))
        finally:
            self._sending.discard(transaction)
            if place:
                self._waiting.leave(place)

    def _writer_to_await(self, transaction: LocalTransaction, statement: Statement) -> LocalTransaction | None:
        """Return the transaction to wait for, if any. Suspend the current transaction if it has not written."""
        self.branch.check()
        other = self.savepoints.current
        if not other or other is transaction or not self.branch.running:
            return None
        if not self.savepoints.has_written(other):
            self.savepoints.suspend(other)
            return None

        # Waiting is pointless if the writer runs on this very thread or task. A read also skips the wait if another
        # statement has already timed out waiting for the same writer.
        cannot_end_first = other.worker is self.branch.database.worker()
        return None if cannot_end_first or (other.overdue and _can_run_beside(statement)) else other

    def _await_end(self, writer: LocalTransaction, deadline: float) -> bool:
        """Wait for a writer to end. Return False if it is still the current transaction at the deadline."""
        while True:
            with self.savepoints.streams.exclusive():
                self.branch.check()
                if not self.savepoints.has_savepoints(writer) or not self.savepoints.has_written(writer):
                    return True
                if time.monotonic() >= deadline:
                    return False
                ended = writer.ended = writer.ended or Future()
            self.branch.database.wait(ended, _RECHECK)

    # Checks and bookkeeping before each statement.

    def _begin_branch(
        self, transaction: LocalTransaction, statement: Statement, wait: Wait | None, carrier: Carrier | None
    ) -> None:
        """Begin the branch. In MariaDB and MySQL, start it again if the statement needs a new snapshot or must wait."""
        branch, snapshot, read_waits = self.branch, self._history.snapshot, self._history.read_waits

        def before_start() -> list[Access]:
            if wait:
                read_waits.probe(branch, wait)
            return accesses_with(branch.stored_code, statement)

        # The access mode and the application's savepoints are queued later, and must precede the statement too.
        follows_begin = not (transaction.read_only or transaction.savepoints)
        first = FirstStatement(not transaction.scope, before_start, carrier if follows_begin else None)
        was_open = branch.is_open
        self.savepoints.begin_branch(transaction, first)
        if not (was_open and branch.keeps_first_snapshot and self.savepoints.open <= {transaction}):
            return

        must_wait = wait is not None and read_waits.can_probe(branch, wait)
        is_useful = must_wait or snapshot.needs_new(branch, transaction, accesses_with(branch.stored_code, statement))
        if is_useful and snapshot.may_be_dropped(branch, transaction):
            snapshot.forget()
            self.savepoints.start_again(transaction, first)

    def _check_allowed(self, transaction: LocalTransaction, statement: Statement) -> None:
        """Raise if the statement must not run, for example because it writes in a read-only transaction."""
        branch = self.branch
        transaction.locked_rows |= statement.is_locking_read
        transaction.changed_rows |= "write" in statement.traits and not statement.is_locking_read
        branch.admit(transaction.changed_rows)

        # MariaDB and MySQL cannot make a savepoint read-only, so the library enforces that mode. At its first
        # statement, a transaction adopts the session's default mode, unless it asked for READ WRITE.
        if not self._dialect.read_only:
            if branch.settings.read_only_may_differ and not (transaction.last_statement or transaction.read_write):
                transaction.read_only |= branch.is_read_only_by_default()
            if transaction.read_only and statement.is_dml:
                raise Error(
                    Problem("read-with-side-effects", "cannot write in a read-only transaction"), self._state.id
                )

        if branch.keeps_first_snapshot:
            self._history.snapshot.check(branch, transaction, statement, accesses_with(branch.stored_code, statement))

    def _record_statement(self, transaction: LocalTransaction, statement: Statement) -> None:
        """Number the statement, so that a committing writer can tell which open transactions have read stale data."""
        self.savepoints.open.add(transaction)
        transaction.worker = self.branch.database.worker()
        transaction.last_statement = next(self._numbers)

        only_sets = not self._dialect.set_may_read and statement.outline.startswith("set ")
        if not transaction.first_read and not only_sets:
            transaction.first_read = transaction.last_statement

    def _note_session_lock(self, checkout: Checkout) -> None:
        """Fail the run if two of the application's open connections (checkouts) take session-level advisory locks.

        The application expects the second connection to wait for the first. In reality they share one database session,
        so both would get the lock.
        """
        if any(other.took_session_lock for other in self.checkouts - {checkout}):
            raise forbid_overlap(self._state, "both take session locks, which would not block each other")
        checkout.took_session_lock = True

    # Reading inside another transaction's savepoint.

    @contextmanager
    def _beside(self, writer: LocalTransaction, reader: LocalTransaction, statement: Statement) -> Iterator[None]:
        """Run a read inside the writer's savepoint.

        The writer's rollback would undo this statement too, so the database must confirm that the statement does not
        write.
        """
        branch = self.branch
        hidden_write = "one is still open with uncommitted writes, and the other calls a function that writes"
        writer.read_beside = True

        # In MariaDB and MySQL, a write is detected afterwards, by comparing the session's counts of written rows.
        # In PostgreSQL, writes are prevented by a temporary read-only savepoint, in which the reader's SET LOCAL values
        # replace the writer's.
        counters = branch.write_counters()
        if self._dialect.read_only:
            forbid_writes = None if reader.read_only else branch.forbid_writes
            branch.defer("SAVEPOINT concordat_read", forbid_writes or self._dialect.read_only)
            branch.hide_settings()
            self._settings.resume(reader)
            branch.keep_locks(statement)
            self._settings.before_change(reader, statement)

        try:
            with branch.executing(statement):
                yield
            if branch.check_no_writes:
                branch.defer(branch.check_no_writes)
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
