"""Maps local transactions to savepoints: a commit releases the savepoint, and a rollback returns to it (L1).

A *local* transaction is one that the application begins itself, inside the request's one real transaction (the branch).
Only the *current* local transaction has savepoints in the database; the ``overlap`` module decides which one is
current. A transaction that has not written can be *suspended*: its savepoints are released so that another can use the
connection, and are set again when it resumes.

In the database, the current transaction is the savepoint concordat_0, and the savepoints that the application sets
inside it are concordat_1, concordat_2 and so on. An autocommit statement is treated as a transaction whose ``scope`` is
None. Most commands are only queued, with ``branch.defer``, and are sent before or with the next
statement.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ..branch.branch import Branch, FirstStatement
from ..branch.carrier import Carrier
from ..branch.sql_error import error_code
from ..branch.statement import Statement
from ..wire.problem import Problem
from .committed import CommitLog
from .settings import Settings
from .shared_reads import SharedReads
from .stream import Streams
from .transaction import LOST_WRITES, LocalTransaction, Savepoint, forbid_overlap


class Savepoints:
    """Manages the savepoints of one request in one branch."""

    def __init__(self, branch: Branch, settings: Settings, shared: SharedReads) -> None:
        self._branch = branch
        self._state = branch.scope
        self._dialect = branch.dialect
        self._settings = settings
        self._shared = shared
        self.commits = CommitLog(branch)
        self.streams = Streams(branch)

        self.open: set[LocalTransaction] = set()  # the open transactions that have sent a statement
        self.current: LocalTransaction | None = None
        # True once the request has ended its local transactions, in order to prepare the branch.
        self.finished = False
        self._has_first_savepoint = False  # a savepoint was sent along with BEGIN, and is still unused

    # Operations requested by the application. These acquire the branch's lock.

    def set_savepoint(self, transaction: LocalTransaction, name: str) -> None:
        with self.streams.exclusive():
            assert transaction.scope
            for older in transaction.savepoints:
                if older.name == name and self._dialect.replaces_savepoints:
                    older.name = ""  # it keeps its place in the list, which determines the names in the database
            transaction.savepoints.append(
                Savepoint(name, transaction.scope.for_savepoint(), transaction.kept_writes, transaction.work)
            )
            if self.has_savepoints(transaction):
                self._branch.defer(f"SAVEPOINT concordat_{len(transaction.savepoints)}")

    def release_savepoint(self, transaction: LocalTransaction, index: int) -> None:
        with self.streams.exclusive():
            self._close_savepoints(transaction, index, rolled_back=False)
            if self.has_savepoints(transaction):
                self._release(index + 1)

    def roll_back_to(self, transaction: LocalTransaction, index: int) -> None:
        """Emulate ROLLBACK TO SAVEPOINT. As in SQL, the savepoint itself remains, and all later ones are removed."""
        with self.streams.exclusive():
            savepoint = transaction.savepoints[index]
            self._close_savepoints(transaction, index, rolled_back=not transaction.read_only)
            transaction.kept_writes, transaction.work = savepoint.earlier_writes, savepoint.earlier_work
            transaction.savepoints.append(
                Savepoint(
                    savepoint.name, savepoint.scope.for_savepoint(), savepoint.earlier_writes, savepoint.earlier_work
                )
            )
            transaction.aborted = False

            # ``lost_settings`` means that this rollback should undo a SET LOCAL, but cannot. Suppose that the
            # application runs SAVEPOINT and then SET LOCAL, and the transaction is suspended. When it resumes, the
            # library restores the setting first and the savepoint second. The setting is now older than the savepoint,
            # so it survives the rollback.
            if savepoint.lost_settings:
                forbid_overlap(
                    self._state,
                    "one ran while the other had a SET LOCAL in a savepoint, which cannot be undone now",
                )
            if self.has_savepoints(transaction):
                self._undo(transaction, index + 1)

    def end(self, transaction: LocalTransaction, commit: bool) -> None:
        """Commit or roll back. A commit raises an error if the transaction's writes are lost."""
        if transaction.stream:
            self.streams.finish()
        committed = commit and not transaction.aborted  # PostgreSQL's COMMIT rolls back after an error
        if commit and transaction.aborted:
            self.note_silent_rollback(transaction)

        # The request tracks each local transaction through its ``scope``. Marking the scope as rolled back has two
        # effects:
        # - The transaction's after-commit callbacks are cancelled.
        # - The run fails if the application called a service during the transaction and that service wrote data.
        # Read-only transactions are exempt, because they often end with ROLLBACK even when they succeed.
        if transaction.scope:
            transaction.scope.rolled_back |= not committed and not transaction.read_only
            transaction.scope.close()
        self._close_savepoints(transaction, 0, rolled_back=False)

        if self._branch.connected and transaction.last_statement:
            with self.streams.exclusive():
                self.finish(transaction, commit)

        # Do not report a successful commit if the request has already ended, or the branch has failed.
        if commit and transaction.wrote:
            if self.finished or not self._branch.connected:
                self._state.check()
            self._branch.check()

    def note_silent_rollback(self, transaction: LocalTransaction, to: Savepoint | None = None) -> None:
        """Handle a rollback that the application believes is a commit.

        For example, PostgreSQL turns COMMIT into a rollback if the application has ignored an earlier error. If that
        discards writes, the rest of the run must not commit without them.
        """
        if transaction.kept_writes > (to.earlier_writes if to else 0):
            # Defer the failure, so that a request that fails anyway reports its own error.
            self._state.before_vote.append(lambda: self._state.forbid(LOST_WRITES))

    # Operations called by ``overlap.Scheduler``, which already holds the branch's lock.

    def begin_branch(self, transaction: LocalTransaction, first: FirstStatement) -> None:
        """Begin the branch if necessary. In PostgreSQL, send the first SAVEPOINT along with BEGIN."""
        sets_savepoint = not self._branch.is_open and self._dialect.error_aborts_transaction
        then = ["SAVEPOINT concordat_0"] if sets_savepoint else []
        self._branch.begin(transaction.isolation, first, then)
        self._has_first_savepoint |= sets_savepoint

    def start_again(self, transaction: LocalTransaction, first: FirstStatement) -> None:
        """Start the branch again. The transaction gets its savepoints back as a suspended one does."""
        self.current = None
        self._branch.start_again(transaction.isolation, first)

    def has_written(self, current: LocalTransaction) -> bool:
        """Return whether the current transaction has written.

        This may query the database, as a SELECT can write too.
        """
        if not current.wrote:
            with self._branch.breaking_on_error():
                current.wrote = self._branch.has_written(current.counters, read_only=current.read_only)
        return current.wrote

    def has_savepoints(self, transaction: LocalTransaction) -> bool:
        return transaction is self.current and self._branch.running

    @contextmanager
    def inside(self, transaction: LocalTransaction, statement: Statement, carrier: Carrier | None) -> Iterator[None]:
        """Make a transaction current, and run the enclosed statement inside its savepoint."""
        transaction.wrote |= "write" in statement.traits
        if transaction is not self.current:
            # Consecutive simple SELECTs in autocommit mode share one savepoint, which saves round trips. A read-only
            # savepoint cannot be shared, because the next statement would inherit that mode.
            is_plain_autocommit = not transaction.scope and not transaction.read_only
            transaction.shares_savepoint = is_plain_autocommit and statement.is_plain_read and self._branch.shares_reads
            self._resume(transaction, statement)
        if "write" in statement.traits:
            self._count_subtransactions(transaction)

        # Preserve advisory locks until the global commit, and save any settings that the statement will change.
        values_before = None
        if not transaction.aborted:
            self._branch.keep_locks(statement)
            self._settings.before_change(transaction, statement)
            values_before = self._settings.session_values(statement)

        try:
            with self._branch.executing(statement, carrier):
                yield
        except Exception as error:
            transaction.wrote = True  # assume a write, because the database cannot be queried after an error
            transaction.aborted = self._dialect.error_aborts_transaction and not self._survives(error)
            raise

        if "write" in statement.traits and not statement.is_locking_read:
            transaction.kept_writes += 1

        # A session-level SET also affects the request's other open connections, which share this session. Unless the
        # values are known to be unchanged, record the SET so that the library can detect this interference.
        if "session" in statement.traits:
            self._branch.keep_settings(statement)
            if values_before is None or values_before != self._settings.session_values(statement):
                self._settings.note_session_change(transaction.checkout)

    def _count_subtransactions(self, transaction: LocalTransaction) -> None:
        """Record a write, and make the request log a warning if the server's cache is full."""
        subtransactions, cached = self._branch.subtransactions, self._branch.cached_subtransactions
        subtransactions.write(self._depth_in_branch(len(transaction.savepoints)))
        if cached and subtransactions.count >= cached:
            self._state.has_many_subtransactions = True

    def _depth_in_branch(self, depth: int) -> int:
        return self._branch.open_calls + 1 + depth

    def _survives(self, error: Exception) -> bool:
        """Return whether PostgreSQL still accepts statements, as it does if only the driver has raised the error."""
        if error_code(error) or not self._branch.running:
            return False
        try:
            self._branch.query("SELECT 1")
        except Exception:
            return False
        return True

    def _needs_savepoint(self, transaction: LocalTransaction) -> bool:
        """Return whether to set a savepoint. An autocommit statement needs one only if errors abort the branch."""
        return self._dialect.error_aborts_transaction or transaction.scope is not None

    def _resume(self, transaction: LocalTransaction, statement: Statement) -> None:
        """Make a new or suspended transaction current, and set up its savepoints, access mode and settings."""
        if self._shared.join(self._branch, statement.text, transaction.shares_savepoint):
            self.current = transaction
            return
        self._settings.before_savepoint(statement)

        # In MariaDB and MySQL, the library detects writes by comparing the session's row counters. Reading them costs a
        # round trip, so take a baseline only if ``has_written`` may be called for this transaction.
        needs_baseline = transaction.scope or transaction.read_only or len(self.open) > 1
        if needs_baseline and not transaction.wrote:
            transaction.counters = self._branch.write_counters(read_only=transaction.read_only)

        self.current = transaction
        if self._needs_savepoint(transaction) and not self._has_first_savepoint:
            self._branch.defer("SAVEPOINT concordat_0")
        self._has_first_savepoint = False

        # The database applies the session's read-only default only to real transactions, not to savepoints. Emulate
        # that default unless the application chose an access mode for this transaction.
        if transaction.read_only and self._dialect.read_only:
            self._branch.defer(self._dialect.read_only)
        elif (
            self._dialect.read_only_by_default
            and self._branch.settings.read_only_may_differ
            and not transaction.read_write
        ):
            self._branch.defer(self._dialect.read_only_by_default)
        self._settings.resume(transaction)
        self._branch.defer(*(f"SAVEPOINT concordat_{i + 1}" for i in range(len(transaction.savepoints))))

    def suspend(self, transaction: LocalTransaction) -> None:
        """Suspend a transaction that has not written, so that another can use the connection."""
        self._release(0)
        self._settings.suspend(transaction)
        self.current = None

    def finish(self, transaction: LocalTransaction, commit: bool) -> None:
        """End a transaction in the database."""
        self.open.discard(transaction)
        if commit and not transaction.aborted:
            self.commits.commit(transaction)
        try:
            if not self.has_savepoints(transaction):
                return  # the transaction is suspended, or the whole branch is being rolled back
            if commit and not transaction.aborted:
                self._commit(transaction)
            else:
                self._roll_back(transaction)
        finally:
            if transaction is self.current:
                self.current = None

            # Wake any statements that are waiting for this transaction.
            if transaction.ended and not transaction.ended.done():
                transaction.ended.set_result(None)

    def _commit(self, transaction: LocalTransaction) -> None:
        """Check that the transaction is allowed to commit, and then release its savepoint."""
        # Suppose A reads a row, B updates it and commits, and A then writes the row. At a strict isolation level, the
        # database would reject A's write as a lost update. Here, A and B are part of the same database transaction, so
        # the library must do the check: B's commit marks A as ``stale`` (below), and a stale transaction must not
        # commit writes.
        if transaction.stale and self.has_written(transaction) and self._branch.prevents_lost_updates():
            raise forbid_overlap(
                self._state,
                "one wrote between another's read and commit, risking a lost update that the isolation level should "
                "prevent",
            )
        if transaction.read_only and not self._dialect.read_only and self.has_written(transaction):
            raise self._state.forbid(
                Problem(
                    "read-with-side-effects",
                    "a read-only local transaction wrote data: make it and its session read-write",
                )
            )

        readers = [other for other in self.open if 0 < other.first_read < transaction.last_statement]
        if not all(reader.stale for reader in readers) and self.has_written(transaction):
            for reader in readers:
                reader.stale = True

        if transaction.shares_savepoint:
            self._shared.keep_open()
            return
        if self._needs_savepoint(transaction):
            self._release(0)
        self._settings.restore(transaction)

    def _roll_back(self, transaction: LocalTransaction) -> None:
        if transaction.scope and transaction.scope.has_remote_writes:
            with suppress(Exception):  # an error here has already marked the branch as broken
                # Another service wrote while this transaction was open, so the rollback normally fails the run.
                # However, SQLAlchemy also rolls back when it closes a session that only read, which is harmless. The
                # adapter tells the cases apart by ``transaction.wrote``, so update that flag now, while the database
                # can still report the writes.
                self.has_written(transaction)

        # In PostgreSQL, this rollback releases the locks of a SELECT FOR UPDATE. If the branch is held open between
        # calls, the caller may assume that the rows are still locked, and overwrite a concurrent update in its next
        # call. Record the release so that the library can detect this risk.
        only_locked = transaction.locked_rows and not transaction.changed_rows and not transaction.aborted
        self._branch.call.released_locks |= only_locked
        self._undo(transaction, 0)
        self._release(0)
        if transaction.shares_savepoint:
            self._shared.check_rollback(self._branch)

    def _release(self, depth: int) -> None:
        """Release the savepoint at ``depth``, where 0 is the start of the transaction."""
        self._branch.release_savepoint(f"concordat_{depth}")
        self._branch.subtransactions.release(self._depth_in_branch(depth))

    def _undo(self, transaction: LocalTransaction, depth: int) -> None:
        """Roll back to the savepoint at ``depth``, where 0 is the start of the transaction."""
        if transaction.read_beside:
            # Another transaction may have read the writes that are now being undone, which is a dirty read. Fail the
            # run only if the request goes on to succeed, so that a failing request reports its own error.
            self._state.before_vote.append(
                lambda: forbid_overlap(self._state, "one was rolled back after another may have read its writes")
            )

        self._branch.defer(f"ROLLBACK TO SAVEPOINT concordat_{depth}")
        self._branch.subtransactions.roll_back(self._depth_in_branch(depth))
        with suppress(Exception):  # an error marks the branch as broken, so all of it will be rolled back
            self._branch.flush()

    def _close_savepoints(self, transaction: LocalTransaction, index: int, rolled_back: bool) -> None:
        for savepoint in transaction.savepoints[index:]:
            savepoint.scope.rolled_back = rolled_back
            savepoint.scope.close()
        del transaction.savepoints[index:]
