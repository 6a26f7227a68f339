"""The application's own transactions, which become savepoints of a branch (L1 and L6).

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
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ._driver import error_code
from ._errors import ConflictError, Error
from ._isolation import Isolation
from ._request import LEFT_OPEN, LOCK_TIMEOUT, Failure, Scope
from ._statements import UNKNOWN, Statement

if TYPE_CHECKING:
    from ._branch import Branch

_RECHECK = 0.1  # how often those who wait for a writer look for a failure of the run, in seconds
_CACHED_SUBTRANSACTIONS = 64  # by PostgreSQL, for each session
_READ_ONLY = "SET LOCAL transaction_read_only = on"
# A session's read-only default applies when a transaction begins, and so not to a savepoint.
_READ_ONLY_BY_DEFAULT = (
    "SELECT pg_catalog.set_config('transaction_read_only', 'on', true)"
    " WHERE pg_catalog.current_setting('default_transaction_read_only')::pg_catalog.bool"
)
_RESTORE_SETTINGS = "SELECT concordat.restore_settings()"
_SUSPEND_SETTINGS = "SELECT concordat.suspend_settings()"


@dataclass(eq=False)
class Checkout:
    """A connection that the application believes it has for itself. All of a request share one session."""

    changed_session: bool = False
    disturbed: bool = False  # another has changed the session
    took_session_lock: bool = False


@dataclass
class Savepoint:
    name: str
    scope: Scope
    changed_settings: bool = False
    lost_settings: bool = False  # it was set again after those changes, so a rollback would keep them


@dataclass(eq=False)
class LocalTransaction:
    """Its own savepoint is concordat_0, and the application's nth is concordat_n."""

    checkout: Checkout
    scope: Scope | None  # None for a single statement that commits by itself
    isolation: Isolation | None = None
    read_only: bool = False
    read_write: bool = False  # it has asked for that, whatever the session's default
    savepoints: list[Savepoint] = field(default_factory=list)

    wrote: bool = False  # if not, only the database knows
    counters: object = None  # for that question
    sent_write: bool = False  # a statement has looked like a write
    shares_savepoint: bool = False  # it is a plain read, which leaves its savepoint open for the next
    aborted: bool = False  # PostgreSQL refuses statements until a rollback

    # The numbers of statements in the branch; 0 is none.
    first_read: int = 0
    last_statement: int = 0
    stale: bool = False  # another has written since its first read
    read_beside: bool = False  # another has seen its uncommitted writes

    locked_rows: bool = False  # in PostgreSQL, with a SELECT
    changed_rows: bool = False  # there, another kind of statement has looked like a write

    worker: object = None  # the thread or task of its last statement
    overdue: bool = False  # another has waited for it for the whole lock timeout
    ended: Future[None] | None = None  # set by those who wait for it

    saved_settings: bool = False
    suspended_settings: str = ""
    unknown_settings: bool = False  # it has changed one that cannot be restored


def _can_run_beside(statement: Statement) -> bool:
    return "write" not in statement.traits and "session" not in statement.traits


def _describe_overlap(problem: str) -> str:
    return (
        f"two local transactions or connections of this request overlap: {problem}. They share one connection to "
        "the database, so run them one after the other, or use one for both"
    )


class Scheduler:
    """Decides which local transaction may use a branch's connection."""

    def __init__(self, branch: Branch) -> None:
        self._branch = branch
        self._request = branch.request
        self._database = branch.database
        self._postgres = branch.database.dialect == "postgres"
        self._shared = branch.shared_reads

        self.checkouts: set[Checkout] = set()  # that the application has not closed
        self._open: set[LocalTransaction] = set()  # that have sent a statement
        self._sending: set[LocalTransaction] = set()  # whose statement is in progress, or waits for its turn
        self._current: LocalTransaction | None = None
        self._numbers = itertools.count(1)
        self._unknown_settings = False  # a committed transaction has left one behind
        self._finished = False
        self.rolled_back_locking_read = False  # with nothing else to undo, as when a session is closed after it

    @contextmanager
    def statement(self, transaction: LocalTransaction, statement: Statement) -> Iterator[None]:
        """Surround a statement of the application."""
        with self._turn(transaction, statement):
            if self._finished or not self._branch.connected:
                self._request.check()
            self._check_settings(transaction)
            if transaction.aborted and transaction is not self._current:  # its read beside a writer has failed
                raise Error("the current transaction is aborted: roll it back first", self._request.id)

            if not transaction.aborted:
                self._branch.begin(transaction.isolation, single_statement=not transaction.scope)
            self._branch.admit(transaction, statement)

            writer = self._current if self._current is not transaction else None
            if writer and (writer.aborted or not _can_run_beside(statement)):
                problem = "has failed and is not yet rolled back" if writer.aborted else "has written and is still open"
                raise self._overlap(f"one {problem}, and cannot end while the other waits")

            if "advisory-lock" in statement.traits:
                self._note_session_lock(transaction.checkout)

            self._count(transaction, statement)
            self._shared.note_statement(statement)
            try:
                with self._beside(writer, transaction, statement) if writer else self._inside(transaction, statement):
                    yield
            except Exception:
                self._shared.note_doubt()
                raise
            finally:
                if not transaction.scope:
                    self._end(transaction, commit=True)

    def set_savepoint(self, transaction: LocalTransaction, name: str) -> None:
        with self._branch.lock:
            transaction.savepoints.append(Savepoint(name, Scope(self._request)))
            if self._has_savepoints(transaction):
                self._branch.defer(f"SAVEPOINT concordat_{len(transaction.savepoints)}")

    def release_savepoint(self, transaction: LocalTransaction, index: int) -> None:
        with self._branch.lock:
            self._close_savepoints(transaction, index, rolled_back=False)
            if self._has_savepoints(transaction):
                self._branch.defer(f"RELEASE SAVEPOINT concordat_{index + 1}")

    def roll_back_to(self, transaction: LocalTransaction, index: int) -> None:
        with self._branch.lock:
            savepoint = transaction.savepoints[index]
            self._close_savepoints(transaction, index, rolled_back=not transaction.read_only)
            transaction.savepoints.append(Savepoint(savepoint.name, Scope(self._request)))
            transaction.aborted = False

            if savepoint.lost_settings:
                self._overlap("one has run while the other had a SET LOCAL in a savepoint, which cannot be undone now")
            if self._has_savepoints(transaction):
                self._undo(transaction, index + 1)

    def end(self, transaction: LocalTransaction, commit: bool) -> None:
        """Commit or roll back. A commit raises an error if the transaction's writes are lost."""
        committed = commit and not transaction.aborted  # PostgreSQL's COMMIT rolls back after an error
        if transaction.scope:
            transaction.scope.rolled_back |= not committed and not transaction.read_only
            transaction.scope.close()
        self._close_savepoints(transaction, 0, rolled_back=False)

        if self._branch.connected and transaction.last_statement:
            with self._branch.lock:
                self._end(transaction, commit)

        if commit and transaction.wrote:
            if self._finished or not self._branch.connected:
                self._request.check()
            self._branch.check()

    @contextmanager
    def last_turn(self, succeeded: bool = True) -> Iterator[None]:
        """Surround the end of the request. A success waits for the transactions whose statement is in progress."""
        for transaction in self._sending.copy() if succeeded else ():
            self._await_end(transaction)

        with self._branch.lock:
            self._branch.check()
            self._finished = True
            if left_open := self._current:
                if succeeded and self._branch.running and self._has_written(left_open):
                    raise self._request.forbid(LEFT_OPEN)
                self._end(left_open, commit=False)
            self._shared.release(self._branch)
            yield

    # Taking turns.

    @contextmanager
    def _turn(self, transaction: LocalTransaction, statement: Statement) -> Iterator[None]:
        """Hold the branch's lock, once no writer is left to wait for."""
        self._sending.add(transaction)
        try:
            while True:
                with self._branch.lock:
                    if not (writer := self._writer_to_await(transaction, statement)):
                        yield
                        return

                writer.overdue = not self._await_end(writer)
                if writer.overdue and not _can_run_beside(statement):
                    problem = f"one has written, and did not end within {self._request.connection_timeout:.1f} s"
                    raise self._request.fail(Failure(ConflictError, _describe_overlap(problem), None, LOCK_TIMEOUT))
        finally:
            self._sending.discard(transaction)

    def _writer_to_await(self, transaction: LocalTransaction, statement: Statement) -> LocalTransaction | None:
        self._branch.check()
        other = self._current
        if not other or other is transaction or not self._branch.running:
            return None
        if not self._has_written(other):
            self._suspend(other)
            return None

        cannot_end_first = other.worker is self._database.worker()
        return None if cannot_end_first or (other.overdue and _can_run_beside(statement)) else other

    def _await_end(self, writer: LocalTransaction) -> bool:
        """Wait for a transaction as for a lock. Return False if it is still the current one after the lock timeout."""
        deadline = time.monotonic() + self._request.connection_timeout
        while True:
            with self._branch.lock:
                self._branch.check()
                if not self._has_savepoints(writer) or not self._has_written(writer):
                    return True
                if time.monotonic() >= deadline:
                    return False
                ended = writer.ended = writer.ended or Future()
            self._database.wait(ended, _RECHECK)

    def _has_written(self, current: LocalTransaction) -> bool:
        if not current.wrote:
            with self._branch.fragile():
                current.wrote = self._branch.has_written(current.counters)
        return current.wrote

    def _has_savepoints(self, transaction: LocalTransaction) -> bool:
        return transaction is self._current and self._branch.running

    def _needs_savepoint(self, transaction: LocalTransaction) -> bool:
        """The other databases undo a single statement that fails, but PostgreSQL would abort the whole branch."""
        return self._postgres or transaction.scope is not None

    def _count(self, transaction: LocalTransaction, statement: Statement) -> None:
        self._open.add(transaction)
        transaction.worker = self._database.worker()
        transaction.last_statement = next(self._numbers)

        only_sets = self._postgres and statement.outline.startswith("set ")
        if not transaction.first_read and not only_sets:
            transaction.first_read = transaction.last_statement

        if "write" in statement.traits and not transaction.sent_write and self._branch.saves_settings:
            transaction.sent_write = True
            self._branch.subtransactions += 1
            self._request.has_many_subtransactions |= self._branch.subtransactions == _CACHED_SUBTRANSACTIONS

    def _note_session_lock(self, checkout: Checkout) -> None:
        """A session gets a lock that it has already, so one connection would not wait for the other."""
        if any(other.took_session_lock for other in self.checkouts - {checkout}):
            raise self._overlap("both take session locks, which would not exclude each other")
        checkout.took_session_lock = True

    def _overlap(self, problem: str) -> Error:
        return self._request.forbid(_describe_overlap(problem))

    # The current transaction.

    @contextmanager
    def _inside(self, transaction: LocalTransaction, statement: Statement) -> Iterator[None]:
        transaction.wrote |= "write" in statement.traits
        if transaction is not self._current:
            # A read-only savepoint would pass that on to the next read.
            is_alone = not transaction.scope and not transaction.read_only
            transaction.shares_savepoint = is_alone and statement.is_plain_read and self._branch.saves_settings
            self._resume(transaction)

        session = None
        if not transaction.aborted:
            self._branch.keep_locks(statement)
            self._before_change(transaction, statement)
            session = self._session_values(statement)

        try:
            with self._branch.executing(statement):
                yield
        except Exception:
            transaction.wrote = True  # the database cannot be asked now
            transaction.aborted = self._postgres
            raise

        if "session" in statement.traits:
            self._keep_settings(statement)
            if session is None or session != self._session_values(statement):
                self._note_session_change(transaction.checkout)

    def _resume(self, transaction: LocalTransaction) -> None:
        if transaction.shares_savepoint and self._shared.can_reuse(self._branch):
            self._current = transaction
            return
        self._shared.release(self._branch)

        may_be_asked = transaction.scope or transaction.read_only or len(self._open) > 1
        if may_be_asked and not transaction.wrote:
            transaction.counters = self._branch.write_counters()

        self._current = transaction
        if self._needs_savepoint(transaction):
            self._branch.defer("SAVEPOINT concordat_0")
        if transaction.read_only and self._postgres:
            self._branch.defer(_READ_ONLY)
        elif self._postgres and self._branch.read_only_may_differ and not transaction.read_write:
            self._branch.defer(_READ_ONLY_BY_DEFAULT)
        self._resume_settings(transaction)
        self._branch.defer(*(f"SAVEPOINT concordat_{i + 1}" for i in range(len(transaction.savepoints))))

    def _suspend(self, transaction: LocalTransaction) -> None:
        self._branch.defer("RELEASE SAVEPOINT concordat_0")
        self._suspend_settings(transaction)
        self._current = None

    def _end(self, transaction: LocalTransaction, commit: bool) -> None:
        self._open.discard(transaction)
        try:
            if not self._has_savepoints(transaction):
                return  # it is suspended, or the whole branch is rolled back
            if commit and not transaction.aborted:
                self._commit(transaction)
            else:
                self._roll_back(transaction)
        finally:
            if transaction is self._current:
                self._current = None
            if transaction.ended and not transaction.ended.done():
                transaction.ended.set_result(None)

    def _commit(self, transaction: LocalTransaction) -> None:
        if transaction.stale and self._has_written(transaction) and self._branch.prevents_lost_updates():
            raise self._overlap(
                "one has read, the other has written since, and the first could now lose that update, which the "
                "isolation level forbids"
            )
        if transaction.read_only and not self._postgres and self._has_written(transaction):
            raise self._request.forbid("a read-only transaction has written: make it and its session read-write")

        readers = [other for other in self._open if 0 < other.first_read < transaction.last_statement]
        if not all(reader.stale for reader in readers) and self._has_written(transaction):
            for reader in readers:
                reader.stale = True

        if transaction.shares_savepoint:
            self._shared.keep_open()
            return
        if self._needs_savepoint(transaction):
            self._branch.defer("RELEASE SAVEPOINT concordat_0")
        if self._branch.saves_settings:
            self._branch.defer(_RESTORE_SETTINGS)
        self._unknown_settings |= transaction.unknown_settings

    def _roll_back(self, transaction: LocalTransaction) -> None:
        if transaction.scope and transaction.scope.has_branches:
            with suppress(Exception):  # the branch is then broken
                self._has_written(transaction)  # closing a session that only read does not affect its calls

        only_locked = transaction.locked_rows and not transaction.changed_rows and not transaction.aborted
        self.rolled_back_locking_read |= only_locked
        self._undo(transaction, 0)
        self._branch.defer("RELEASE SAVEPOINT concordat_0")
        if transaction.shares_savepoint:
            self._shared.check_rollback(self._branch)

    def _undo(self, transaction: LocalTransaction, depth: int) -> None:
        if transaction.read_beside:
            # A request that fails anyway keeps its own error.
            self._request.before_vote.append(lambda: self._overlap("one has read what the other then rolled back"))

        self._branch.defer(f"ROLLBACK TO SAVEPOINT concordat_{depth}")
        with suppress(Exception):  # the branch is then broken, which rolls back too
            self._branch.flush()

    def _close_savepoints(self, transaction: LocalTransaction, index: int, rolled_back: bool) -> None:
        for savepoint in transaction.savepoints[index:]:
            savepoint.scope.rolled_back = rolled_back
            savepoint.scope.close()
        del transaction.savepoints[index:]

    # A read beside a writer.

    @contextmanager
    def _beside(self, writer: LocalTransaction, reader: LocalTransaction, statement: Statement) -> Iterator[None]:
        """The writer's rollback would undo this statement too, so the database must confirm that it only reads."""
        branch = self._branch
        hidden_write = "one has written and is still open, and the other calls a function that writes"
        writer.read_beside = True

        # The rollback below would release a lock that a function has taken for the reader's transaction.
        watches_locks = branch.saves_settings and reader.scope is not None and not statement.names_session_lock
        last_check = []

        counters = branch.write_counters()
        if self._postgres:
            branch.defer("SAVEPOINT concordat_read", _READ_ONLY)
            if branch.saves_settings:  # the reader must not have the writer's tenant or role
                branch.defer(_SUSPEND_SETTINGS)
            self._resume_settings(reader)
            branch.keep_locks(statement)
            self._before_change(reader, statement)
        if watches_locks:
            branch.defer("CALL concordat.remember_locks()")

        try:
            with branch.executing(statement):
                yield
            self._suspend_settings(reader)
            last_check = ["CALL concordat.refuse_new_locks()"] if watches_locks else []
        except Exception as error:
            reader.aborted = self._postgres
            if error_code(error) == "25006" and not reader.read_only:
                raise self._overlap(hidden_write) from error
            raise
        finally:
            if branch.running and self._postgres:
                branch.defer(*last_check, "ROLLBACK TO SAVEPOINT concordat_read", "RELEASE SAVEPOINT concordat_read")
                branch.flush()
            elif branch.running and branch.has_written(counters):
                raise self._overlap(hidden_write)

    # Settings. PostgreSQL keeps a SET LOCAL when its savepoint is released, so the next transaction would inherit it.
    # The routines also compare values to find what functions have changed, so they run even if no text names a setting.

    def _check_settings(self, transaction: LocalTransaction) -> None:
        own = transaction.checkout
        if own.disturbed or any(other.changed_session for other in self.checkouts - {own}):
            raise self._overlap("one has changed a setting of the session, which would also apply to the other")

        if self._unknown_settings or any(other.unknown_settings for other in self._open - {transaction}):
            raise self._request.forbid(
                "an earlier local transaction has changed a setting whose name or scope is not clear from its text, so "
                "it cannot be restored: give set_config a literal name and scope, and use one scope in each text"
            )

    def _before_change(self, transaction: LocalTransaction, statement: Statement) -> None:
        if not self._branch.saves_settings or not statement.changes_settings:
            return

        local, session = set(statement.local), set(statement.session)
        if UNKNOWN in local or local & session or (UNKNOWN in session and transaction.saved_settings):
            transaction.unknown_settings = True
        if UNKNOWN in session or transaction.unknown_settings:
            self._branch.unrestorable_session = (
                "that call has changed a setting whose name or scope is not clear from its text: give set_config a "
                "literal name and scope"
            )

        for savepoint in transaction.savepoints:
            savepoint.changed_settings = True

        transaction.saved_settings |= bool(local)
        if local or self._request.hold:  # a change for the session is undone only if another call follows
            self._branch.defer(f"CALL concordat.save_settings({_names(statement.local)}, {_names(statement.session)})")

    def _keep_settings(self, statement: Statement) -> None:
        """Without this, the comparison would take the statement's change of the session for a function's."""
        if self._branch.saves_settings and statement.session:
            self._branch.defer(f"CALL concordat.keep_settings({_names(statement.session)})")

    def _suspend_settings(self, transaction: LocalTransaction) -> None:
        if self._branch.saves_settings and not transaction.scope:  # it will not continue, but it is compared too
            self._branch.defer(_SUSPEND_SETTINGS)
        elif self._branch.saves_settings:
            with self._branch.fragile():
                transaction.suspended_settings = self._branch.query(_SUSPEND_SETTINGS)[0][0]

        for savepoint in transaction.savepoints:
            savepoint.lost_settings = savepoint.changed_settings

    def _resume_settings(self, transaction: LocalTransaction) -> None:
        if transaction.suspended_settings:
            self._branch.defer(f"CALL concordat.resume_settings('{transaction.suspended_settings}')")

    def _session_values(self, statement: Statement) -> object:
        """Return the settings that a statement sets, if another checkout cares: the same value disturbs nobody."""
        if len(self.checkouts) < 2 or not statement.session or UNKNOWN in statement.session + statement.local:
            return None
        with self._branch.fragile():
            values = ", ".join(f"pg_catalog.current_setting('{name}', true)" for name in statement.session)
            return self._branch.query(f"SELECT ARRAY[{values}]::pg_catalog.text")

    def _note_session_change(self, checkout: Checkout) -> None:
        checkout.changed_session = True
        for other in self.checkouts - {checkout}:
            other.disturbed = True


def _names(settings: list[str]) -> str:
    """Return the argument of a routine for settings."""
    return "'" + " ".join(name for name in settings if name != UNKNOWN) + "'"
