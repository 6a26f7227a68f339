"""The life cycle of a branch: a request's single real transaction in one database. Subclasses supply the SQL.

A branch acquires a connection, begins at the first statement, and is prepared or rolled back when the request ends. The
application's own (*local*) transactions run as savepoints inside it, managed by the ``localtx`` package. Held and
watched branches need special handling.

A *held* branch stays open for several calls to the same service. Each call is a numbered *step* with its own savepoint,
so that it can be undone separately.

A *watched* branch belongs to a service that has callbacks waiting for the outcome. Services never contact the cluster,
so the service polls the database to learn whether this branch committed.

A statement *looks like* a write if its SQL text suggests that it writes. Only the database knows for sure, because even
a SELECT can write by calling one of the application's stored functions. The term *routine* is reserved for the
procedures and functions that Concordat installs in the database.
"""

import copy
import functools
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from ..context import OUTSIDE, Bound
from ..log import logger
from ..wire.errors import ConflictError, Error, SecondCallError
from ..wire.failure import (
    CONNECTION_LOST,
    EXHAUSTED,
    INTERRUPTED,
    LOCK_TIMEOUT,
    SAME_DATABASE,
    SLOW_STATEMENT,
    TWO_ENGINES,
    Failure,
    conflict,
    lost_hold,
)
from ..wire.names import PARTICIPANT, milliseconds
from ..wire.problem import Problem
from .call import Call
from .carrier import Carrier, is_out_of_step
from .driver import Lease, PoolTimeoutError
from .effects import Effects
from .error_table import Kind, Step, classify
from .isolation import Isolation, KnownIsolation, parse_level, strictest
from .one_phase import OnePhaseOutcome
from .pool import Database
from .scope import InvalidSql, RunState
from .session_locks import SessionLocks, marked_connections
from .sql_error import (
    IN_FAILED_TRANSACTION,
    REPORTS_ROLLBACK,
    SETTLED_BY_AGENT,
    can_follow_commit,
    error_code,
    is_disconnection,
    is_invalid_sql,
    is_lost_session,
)
from .state import State, StateMachine
from .statement import Access, Statement
from .stored_code import StoredCode
from .subtransactions import Subtransactions
from .tracked_settings import TrackedSettings

MARKER_LIFE = 60  # a watched branch's commit marker is kept for this many seconds after the run's timeout
_MAINTENANCE_PAUSE = 0.1  # seconds between attempts to begin


# Called in MariaDB and MySQL directly before the transaction starts, when ``stored_code`` is known. It may wait for
# other branches, and returns the accesses of the statement that follows.
type BeforeStart = Callable[[], Sequence[Access]]


@dataclass(frozen=True)
class FirstStatement:
    """The statement for which a branch begins, or starts again."""

    is_autocommit: bool = False
    before_start: BeforeStart = tuple
    carrier: Carrier | None = None  # set if it may share the round trip of the begin


def _savepoint_of(step: int) -> str:
    """Return the SQL that sets the savepoint of a hold's step. Steps count from 0, and their savepoints from 1."""
    return f"SAVEPOINT concordat_call_{step + 1}"


class Branch(StateMachine, ABC):
    """A database transaction that is connected, begun, prepared or rolled back, and finally closed.

    ``lock`` guards the connection. It must be held when calling the methods under "Methods for local transactions".
    The other public methods acquire it themselves.

    Some methods take ``ending_transactions``, a context manager that ends the request's local transactions and then
    holds the lock.
    """

    lease: Lease
    is_bound_to_thread = False  # if True, worker threads must not use the connection

    # Database properties that affect local transactions. They are declared here rather than in Dialect, because they do
    # not apply to test-mode branches, which use the same Dialect objects.
    saves_settings = False  # Concordat's routines can undo a SET LOCAL when its local transaction commits
    reports_writes = False  # ``call_has_written`` needs no baseline, and never mistakes a plain read for a write
    # Consecutive simple SELECTs may share a savepoint, which saves round trips.
    shares_reads = False
    can_wait_for_writers = True  # the routines can tell whether other branches are undecided
    stored_code = StoredCode()
    keeps_first_snapshot = False  # at REPEATABLE READ, the first plain read fixes the snapshot of the whole branch
    # The number of subtransactions (savepoints that contain writes) that the database caches per transaction. If a
    # branch exceeds this number, other sessions slow down.
    cached_subtransactions: int | None = None
    # The SQL before and after a query that must not write. An error handler could hide the error of a read-only mode.
    forbid_writes: str | None = None
    check_no_writes: str | None = None

    def __init__(self, scope: RunState, database: Database, step: int | None) -> None:
        """``step`` is the index of the current call within its hold, or None if the branch will not be held."""
        self.scope = scope
        self.database = database
        self.dialect = database.dialect
        self.lock = database.new_lock(scope)

        # These record what the application's statements do.
        self.effects = Effects()
        self.settings = TrackedSettings()
        self.session_locks = SessionLocks()
        self.subtransactions = Subtransactions()
        self.call = Call()

        self.isolation = KnownIsolation()
        self.connected = False
        self.watched = False  # the service will poll for this branch's outcome, in order to run callbacks
        self.watched_until = 0  # when that polling ends, in Unix milliseconds; set just before the prepare
        # The name of the prepared transaction, in the form ID:RUN:QUALIFIER.
        self.name = ""
        self.receipt = ""  # set while the branch is, or may be, prepared
        self.one_phase: OnePhaseOutcome | None = None  # set once the database is asked to commit in one phase
        self.commit_error: BaseException | None = None  # the error from a failed one-phase commit

        self.is_open = False  # a database transaction is open, and can be rolled back
        self._broken: BaseException | None = None  # the error that left the connection in an unknown state
        # While an application statement is running, the function that cancels it.
        self._interrupt: Callable[[], object] | None = None
        # The library's statements that are queued to be sent before the next query.
        self._deferred: list[str] = []
        # True if the application declared that this branch shares no rows with the run's other branches.
        self._independent = False
        self.twin: Database | None = None  # another pool for the same database, used by the same request or hold
        self._failure: Failure | None = None  # the run's failure, if this database caused it
        self._invalid_sql: InvalidSql | None = None  # the last statement that this database rejected as invalid

        # State that ``end`` passes on to ``close``.
        self._was_interrupted = False  # the server may still be running a statement
        self._give_back: Callable[[], object] | None = None  # releases or discards the connection

        # State of a held branch, which stays open across several calls.
        self.step = step
        self.has_earlier_calls = False  # the branch has outlived the call that began it
        self.unrestorable_session = ""  # error text, set if a call has changed the session irreversibly
        self._steps: list[int] = []  # the steps that have an open savepoint on this connection

    async def run[T](self, method: Callable[..., T], *args: object) -> T:
        """Call a blocking method in a way that suits the driver: directly, on another thread, or in a greenlet."""
        return await self.database.run(self.scope.runtime, functools.partial(method, *args))

    @property
    def is_prepared_even_if_only_read(self) -> bool:
        """True if the service will poll for the outcome, or if a serializable run must keep its read locks (L17)."""
        return self.watched or self.scope.header.serializable

    @property
    def may_settle(self) -> bool:
        """Whether the library may commit or roll back the prepared branch, instead of leaving that to the agent."""
        return True

    @property
    def lock_timeout_ms(self) -> int | None:
        """The lock timeout that the begin sets in the database. Most branches have none that fires within their run."""
        return None

    @property
    def accepts_carriers(self) -> bool:
        """Whether the library's SQL may share a round trip with an application statement."""
        return False

    @property
    def _wait_policy(self) -> str:
        """The run's wait policy, or "checked" if the agent must not end the session because of a lock wait."""
        return "checked" if self.lease.has_earlier_state or self.session_locks.may_predate else self.scope.header.waits

    @property
    def _may_have_earlier_locks(self) -> bool:
        """Whether the session may hold locks from before the branch, which the branch must leave alone."""
        return self.lease.borrowed or self.session_locks.may_predate

    # Life cycle.

    def connect(self, lease: Callable[[float], Lease], holds_no_locks: bool) -> None:
        """Acquire a connection if the branch has none. ``holds_no_locks`` means that the run holds no locks yet."""
        with self.lock:
            self.scope.check()
            if self.has_earlier_calls and not self.call.has_savepoint:
                self._resume()
            if not self.connected:
                self.call.reconnect = functools.partial(self._acquire, lease, holds_no_locks=False)
                self._acquire(lease, holds_no_locks)

    def _acquire(self, lease: Callable[[float], Lease], holds_no_locks: bool) -> None:
        scope = self.scope

        # A run that holds locks could deadlock here: every connection in the pool might be in use by a request that
        # is waiting for those locks. If the run holds locks, wait only briefly, and then report a conflict so that
        # it can be retried.
        wait = scope.remaining() if holds_no_locks else scope.connection_timeout
        waiting_since = time.monotonic()
        try:
            with Bound(OUTSIDE):
                self.lease = lease(max(0.001, min(wait, scope.remaining())))
        except PoolTimeoutError as error:
            scope.check()
            if holds_no_locks:
                scope.unavailable = True
                raise error.__cause__ or error from None
            message = Problem("pool-exhausted", f"the pool had no free connection for {wait:.1f} s")
            raise scope.fail(Failure(ConflictError, message, error.__cause__, EXHAUSTED)) from error.__cause__
        except Exception as error:
            scope.unavailable |= not isinstance(error, Error)
            raise
        finally:
            scope.slow_pool |= time.monotonic() - waiting_since > 1

        self.connected = True
        self.session_locks.may_predate = self.lease.driver in marked_connections
        with self.breaking_on_error():
            self._take_connection()

    def request_has_written(self, ending_transactions: AbstractContextManager[None]) -> bool:
        """End the request's local transactions, and return whether the request may have written to this database."""
        try:
            with ending_transactions, self.breaking_on_error():
                is_in_use = self.is_open and (self.call.has_savepoint or not self.has_earlier_calls)
                return self.call.wrote or (is_in_use and self.call_has_written())
        except Exception:
            return True

    def abandon(self) -> None:
        """Interrupt any running statement, and roll the branch back."""
        with self.scope.mutex:
            if interrupt := self._interrupt:
                # The cancellation may arrive late and hit another statement, so the connection cannot be reused.
                self._broken = TimeoutError("the statement was interrupted")
        if interrupt:
            with suppress(Exception):
                interrupt()
        self.close(commit=False)

    def close(self, commit: bool | None) -> bool:
        """End the branch if necessary, and release its connection. Return True if it has nothing left to settle."""
        with self.lock, Bound(OUTSIDE):
            try:
                self._end(commit)
            finally:
                self._return_connection()
            return self.state is State.COMPLETED or not (self.receipt and self.may_settle)

    def needs_ending(self, commit: bool | None) -> bool:
        """Return whether ``end`` would send a commit or a rollback."""
        return self.connected and (self.is_open or (bool(self.receipt) and self.may_settle and commit is not None))

    def end(self, commit: bool | None) -> None:
        """Roll back an open branch, or settle a prepared one unless ``commit`` is None. Call ``close`` afterwards."""
        with self.lock, Bound(OUTSIDE):
            self._end(commit)

    def _end(self, commit: bool | None) -> None:
        if not self.connected:
            return

        # Assume that the connection must be discarded, until it has been cleaned up successfully.
        self.connected, self._give_back = False, self.lease.discard
        self._was_interrupted = self.is_open and self._broken is not None

        try:
            with suppress(Exception):
                if self.is_open:
                    self._abort_and_note_reads()
                elif self.receipt and self.may_settle and commit is not None and self._settle(commit):
                    self.mark_completed()
                if self._failure:
                    self._failure.participant = self._participant_name()
                if self._invalid_sql and self.scope.in_caller:
                    self._invalid_sql.participant = self._participant_name()

                # Do not reuse a held connection whose session was changed. For example, if one call runs SET ROLE and
                # the next runs RESET ROLE, rolling back the second call would leave the role set.
                may_leak = self.has_earlier_calls and (self.settings.changed_session or bool(self.unrestorable_session))
                if not self._broken and not may_leak and self._restore_connection():
                    self._give_back = self.lease.release
        finally:
            self.is_open = False

    def _return_connection(self) -> None:
        give_back, self._give_back = self._give_back, None
        if not give_back:
            return

        try:
            give_back()
        except Exception:
            logger.exception("a connection could not be returned to its pool")
        if self.lease.after_return:
            self.lease.after_return()

        if self._was_interrupted:
            with suppress(Exception):
                self._stop_statement()

    def outcome(self) -> object:
        """Ask the database for the branch's outcome. This works after the branch has released its connection."""
        return self.database.query(self._outcome_query())[0][0]

    # Held branches, in which every call runs inside its own savepoint (H3).

    def hand_over(self, scope: RunState, step: int | None) -> Branch:
        """Transfer the branch to a new Branch object, and return that object.

        This object is marked as closed, so that a handler cannot use the branch through a stale reference.
        """
        successor = copy.copy(self)
        self.connected = self.is_open = False

        successor.scope = scope
        successor.step = step
        successor.has_earlier_calls = True
        successor._deferred = []
        successor.call = Call()
        scope.has_begun_branch = True
        return successor

    def _resume(self) -> None:
        """Start a later call on a held branch."""
        if self.unrestorable_session:
            raise self.scope.forbid(
                Problem(
                    "cannot-restore-setting",
                    "this call would inherit the database session of an earlier call, perhaps with another tenant, "
                    f"because {self.unrestorable_session}",
                )
            )

        self.mark_resumed()
        self._enter_call()
        if not self._send_if_open(*self._call_savepoint()):
            raise self._lost()

    def _call_savepoint(self) -> list[str]:
        """Return the SQL that sets a savepoint, so that the call can be undone if it fails or its response is lost."""
        return [] if self.step is None else [_savepoint_of(self.step)]

    def _enter_call(self) -> None:
        """Record that the statement from ``_call_savepoint`` has been sent or deferred."""
        if self.step is not None:
            self._steps.append(self.step)
            self.call.has_savepoint = True

    def end_call(self, ending_transactions: AbstractContextManager[None], succeeded: bool) -> bool:
        """Make the branch ready for the next call, or record a failure. Return whether this call left any writes."""
        try:
            with ending_transactions:
                # Begin a watched branch even if the handler sent no statement, so that there is an outcome to poll for.
                if succeeded and self.connected and self.watched and not self.is_open:
                    self.begin(None)
                if not (self.is_open and self.call.has_savepoint):
                    return False

                with self.breaking_on_error():
                    if not succeeded:  # keep the snapshot, because the caller may rely on what the failed call read
                        self.defer(f"ROLLBACK TO {_savepoint_of(self._steps[-1])}")
                        self.subtransactions.roll_back(self.open_calls)
                    wrote = succeeded and (self.call.wrote or self.call_has_written())
                    self._end_call(wrote)
                    self.flush()
                    self.mark_parked()
                    return wrote
        except Exception:
            self._lost()
            return True

    @property
    def open_calls(self) -> int:
        """The number of a hold's calls whose savepoints enclose the next statement."""
        return len(self._steps)

    def has_steps_from(self, step: int) -> bool:
        """Return whether the given step, or a later one, has used this branch."""
        return any(later >= step for later in self._steps)

    def rewind(self, step: int) -> bool:
        """Undo the given step and all later ones. Return whether the branch is still open."""
        with self.lock:
            savepoint = _savepoint_of(min(later for later in self._steps if later >= step))
            self._steps = [later for later in self._steps if later < step]
            self.subtransactions.roll_back(self.open_calls + 1)
            return self._send_if_open(f"ROLLBACK TO {savepoint}", f"RELEASE {savepoint}")

    def ping(self) -> bool:
        with self.lock:
            return self._send_if_open("SELECT 1")

    def _send_if_open(self, *statements: str) -> bool:
        """Send any deferred statements, followed by ``statements``. Return whether the branch is still open."""
        if self.connected:
            with suppress(Exception):
                self.defer(*statements)
                self.flush()
        return self.connected and not self._broken

    # Methods for local transactions, which must hold ``lock``.

    @property
    def running(self) -> bool:
        """Whether the transaction is open and may still commit."""
        return self.is_open and not self._broken and not self.scope.failure

    def check(self) -> None:
        """Raise if the run has failed or the connection is broken."""
        self.scope.check_failure()
        if self._broken:
            raise self._lost()

    def begin(self, isolation: Isolation | None, first: FirstStatement | None = None, then: Sequence[str] = ()) -> None:
        """Begin the database transaction. If it is already open, check that its isolation level is strict enough.

        If this begins a transaction, the statements in ``then`` are sent next, in the same round trip if the driver
        allows.
        """
        isolation, first = strictest(isolation, self.scope.isolation), first or FirstStatement()
        if self.is_open:
            if isolation or not first.is_autocommit:  # a transaction without an explicit level expects the default
                self._require(isolation)
            return

        try:
            self._begin_after_maintenance(isolation, first, [*self._call_savepoint(), *then])
        except Exception as error:
            kind = classify(error, "begin").kind
            is_outage = kind not in (Kind.CONFLICT, Kind.MAINTENANCE, Kind.SECOND_CALL)
            self.scope.unavailable |= is_outage and not isinstance(error, Error)
            refusal = self.notice(error, "begin")
            if refusal and kind in (Kind.SECOND_CALL, Kind.NOT_SET_UP):
                raise refusal from error
            raise

        self.mark_begun()
        self.scope.has_begun_branch = True
        self.isolation.level, self._independent = isolation, self.scope.independent
        self._enter_call()

    def has_only_read(self) -> bool:
        """Ask the database whether nothing was written since the start. Needed only if it keeps the first snapshot."""
        return True

    def before_temporary_table(self) -> None:
        """Keep ``has_only_read`` exact. Called before a plain read that may fill an internal temporary table."""
        return None

    def start_again(self, isolation: Isolation | None, first: FirstStatement) -> None:
        """Replace a transaction that has only read with a new one, which has no snapshot and chooses its own level."""
        isolation = strictest(isolation, self.scope.isolation)
        self.isolation = KnownIsolation(default_level=self.isolation.default_level)
        with self.breaking_on_error():
            self._start_again(isolation, first)
        self.isolation.level = isolation

    def await_unlocked(self, probe: str, parameters: object, limit_ms: int) -> bool:
        """Repeat a locking read for ``BeforeStart``. Return True if an undecided branch may still lock its rows."""
        return False

    @contextmanager
    def excusing_time(self) -> Iterator[None]:
        """Keep the enclosed block, which precedes a statement, from making that statement count as slow."""
        try:
            yield
        finally:
            self.call.statement_sent = time.monotonic()

    def _begin_after_maintenance(self, isolation: Isolation | None, first: FirstStatement, then: list[str]) -> None:
        """Send the begin, and repeat it for as long as the database expects to be available again in a moment."""
        reserve = self.scope.remaining() / 4  # for the work itself
        while True:
            try:
                self._begin(isolation, first, then)
                return
            except Exception as error:
                if self.is_open:
                    with suppress(Exception):
                        self._abort()
                may_wait = not self._broken and self.scope.remaining() > reserve
                if not (may_wait and classify(error, "begin").kind is Kind.MAINTENANCE):
                    raise
            with self.breaking_on_error():
                self._pause()

    def _pause(self) -> None:
        """Wait between two attempts to begin. Meanwhile, ordinary requests can use the connection."""
        if self.lease.set_aside and self._restore_connection():
            self.connected, self._give_back = False, self.lease.set_aside
            with Bound(OUTSIDE):
                self._return_connection()

        self.database.wait(Future(), _MAINTENANCE_PAUSE)
        self.scope.check_failure()

        if not self.connected and self.call.reconnect:
            self.call.reconnect()
            for notify in self.call.after_reconnect:
                notify()

    @contextmanager
    def executing(self, statement: Statement, carrier: Carrier | None = None) -> Iterator[None]:
        """Wrap the execution of an application statement, recording its effects and errors."""
        self._before_statement(statement)
        self.call.wrote |= "write" in statement.traits
        self.scope.write_statements += "write" in statement.traits
        self.effects.sent_write |= self.call.wrote
        self.effects.queried |= not statement.is_dml
        self.settings.changed_session |= "session" in statement.traits
        self.settings.read_only_may_differ |= "session" in statement.traits and self.dialect.may_change_read_only(
            statement
        )
        if "session" in statement.traits and statement.mentions_isolation:
            # The statement may change the session's default level, so remember the level that the branch began with.
            self.isolation.level = self.level()

        self.flush(carrier)
        self._interrupt = self.database.interrupter(self.lease.connection)
        self.call.statement_sent = time.monotonic()
        try:
            yield
        except Exception as error:
            if is_invalid_sql(error):
                self.scope.invalid_sql = self._invalid_sql = InvalidSql()
            elif error_code(error) != IN_FAILED_TRANSACTION:  # that only follows from an earlier error
                self.scope.invalid_sql = None

            # A lock timeout normally fails the run, but not if the application asked for it, as with NOWAIT.
            if classify(error, "statement").conflict != LOCK_TIMEOUT:
                self.notice(error, "statement")
                self.notice_loss(error)
                self._fail_if_slow()
            elif not (self.call.own_lock_timeout or "own-wait" in statement.traits):
                self.notice(error, "statement")
            if self.scope.failure:
                raise self.scope.failure.error(self.scope.id) from error
            raise
        except BaseException as error:  # a cancellation
            self._broken = error
            raise
        finally:
            with self.scope.mutex:
                self._interrupt = None
        self._fail_if_slow()
        self.call.own_lock_timeout |= "own-wait" in statement.traits and statement.changes_settings
        if "default-wait" in statement.traits:
            self.call.own_lock_timeout = False
            self._limit_lock_waits()
        self.effects.changed_rows |= statement.is_dml
        if not statement.savepoint:  # an ORM rolls back to its savepoint after an error
            self.scope.invalid_sql = None

    def _fail_if_slow(self) -> None:
        """Fail the run if a statement has taken a whole lock timeout, whose error a handler may have hidden."""
        limit = self.lock_timeout_ms
        if limit is None or (time.monotonic() - self.call.statement_sent) * 1000 < limit or not self.scope.may_commit():
            return
        message = (
            f"a statement took as long as its lock timeout of {limit} ms, which an error handler in stored code may "
            "have caught"
        )
        self.fail(Failure(ConflictError, Problem(SLOW_STATEMENT, message), None, LOCK_TIMEOUT))

    def notice_loss(self, error: BaseException) -> None:
        """Fail the run with a conflict if its session is gone. The branch must not have sent a PREPARE or COMMIT.

        The database has then rolled the branch back. This is how an agent ends a lock wait, as nothing can catch it.
        """
        if not self.has_begun or isinstance(error, Error) or not is_lost_session(error, self.lease.is_closed):
            return
        self._broken = self._broken or error
        if self.scope.may_commit():
            failure = conflict(CONNECTION_LOST, f"the branch was lost with its connection: {error}", error)
            failure.participant = self.database.reported_participant  # the session can no longer be asked
            self.fail(failure)

    def notice(self, error: Exception, step: Step) -> Error | None:
        """Fail the run if a database error requires it. The application might otherwise catch and hide the error.

        Return the exception for a refusal, which is a failure that no retry would avoid.
        """
        row = classify(error, step)
        problem = Problem(row.name, row.message.format(error=error))
        match row.kind:
            case Kind.CONFLICT | Kind.MAINTENANCE | Kind.OUTDATED_RECEIPT:
                is_interrupted = row.conflict == INTERRUPTED
                summary = "a database was briefly unavailable" if is_interrupted else "the transaction had a conflict"
                self.fail(conflict(row.conflict, f"{summary}: {error}", error))
            case Kind.EXHAUSTED:
                self.fail(Failure(ConflictError, problem, error, EXHAUSTED))
            case Kind.ROLLBACK_ONLY | Kind.NOT_SET_UP:
                return self.scope.forbid(problem, error)
            case Kind.SECOND_CALL:
                return self._second_call(error)
            case Kind.NOT_READY:
                self.scope.unavailable = True
        return None

    def defer(self, *statements: str) -> None:
        """Queue statements to be sent before the next query, in a single round trip if the driver allows."""
        self._deferred += statements

    def release_savepoint(self, name: str) -> None:
        """Release a savepoint, keeping the work done since it was set."""
        self.defer(f"RELEASE SAVEPOINT {name}")

    def flush(self, carrier: Carrier | None = None) -> None:
        statements, self._deferred = self._deferred, []
        if statements:
            self.call.sent_own_sql = True
            try:
                with self.breaking_on_error():
                    self._batch_before(carrier, *statements)
            except Exception as error:
                self.notice(error, "statement")  # they may have run a deferred trigger, which can have a conflict
                raise

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        self.flush()
        self.call.sent_own_sql = True
        return self._send(sql)

    @contextmanager
    def breaking_on_error(self) -> Iterator[None]:
        """Mark the connection as broken if the enclosed block raises."""
        try:
            yield
        except BaseException as error:
            self._broken = self._broken or error
            raise

    def admit(self, changes_rows: bool) -> None:
        """Raise if the next statement must not run.

        ``changes_rows`` means that the statement's local transaction modifies rows, rather than only locking them.
        """
        return None

    def keep_locks(self, statement: Statement) -> None:
        """Make the application's session locks last until the global commit. Called before each statement."""
        return None

    def run_earlier_triggers(self, statement: Statement) -> None:
        """Run the deferred triggers of the committed local transactions, if the statement could affect them.

        Call this between local transactions, if the statement will change a setting.
        """
        return None

    def save_settings(self, statement: Statement) -> None:
        """Save the settings that a statement is about to change, so that they can be restored."""
        return None

    def keep_settings(self, statement: Statement) -> None:
        """Tell the database that a statement changed session settings on purpose.

        Otherwise, Concordat's routines would assume that a stored function had changed the settings as a side effect,
        and would reject the change.
        """
        return None

    def restore_settings(self) -> None:
        """Run a committed local transaction's deferred triggers, and undo its SET LOCAL."""
        return None

    def hide_settings(self) -> None:
        """Temporarily revert the local transaction's settings, such as its role.

        Unlike ``suspend_settings``, this does not fetch their values. To bring the settings back, roll back to an
        earlier savepoint.
        """
        return None

    def suspend_settings(self) -> str:
        """Suspend the local transaction's settings, and return their values for ``resume_settings``."""
        return ""

    def resume_settings(self, suspended: str) -> None:
        """Reapply the settings that ``suspend_settings`` returned."""
        return None

    def end_shared_reads(self) -> None:
        """Queue a check for changed settings. Called after releasing a savepoint that several SELECTs shared."""
        return None

    def begin_shared_reads(self) -> None:
        """Queue the baseline for ``shared_reads_have_written``. Called directly before the savepoint is set."""
        return None

    def shared_reads_have_written(self, reads: str) -> bool:
        """Ask the database whether a shared savepoint that was just rolled back contained a write, given its text."""
        return True

    def is_read_only_by_default(self) -> bool:
        """Return whether the session defaults to read-only. Needed only if savepoints cannot be made read-only."""
        return False

    def level(self) -> Isolation | None:
        """Return the branch's effective isolation level, which may be the session's default."""
        return self.isolation.level or self.isolation.default_level or self._session_level()

    def prevents_lost_updates(self) -> bool:
        """Return whether the branch's isolation level guarantees that no update is lost."""
        if self.isolation.has_snapshot_isolation is not None and self.level() == "REPEATABLE READ":
            return self.isolation.has_snapshot_isolation
        with self.breaking_on_error():
            return self.dialect.prevents_lost_updates(self.level(), self.query)

    def write_counters(self, *, read_only: bool = False) -> object:
        """Return the baseline that ``has_written`` compares against. Called at the start of a local transaction."""
        return None

    @abstractmethod
    def has_written(self, counters: object, *, read_only: bool = False) -> bool:
        """Ask the database whether the current local transaction has written."""

    # Hooks for the database-specific subclasses.

    @abstractmethod
    def send_prepare(self) -> None: ...

    def send_one_phase_commit(self) -> None:
        """Commit a run's only branch instead of preparing it. The commit must be sent inside ``_committing``."""
        raise NotImplementedError  # test mode ignores the option

    def _take_connection(self) -> None:
        """Configure a newly acquired connection for the branch."""
        return None

    def _restore_connection(self) -> bool:
        """Reset the connection for its next user, and return whether it is safe to reuse."""
        return True

    def _before_statement(self, statement: Statement) -> None:
        return None

    def _limit_lock_waits(self) -> None:
        """Apply the branch's lock timeout again, unless the session's is shorter."""
        return None

    def _end_call(self, wrote: bool) -> None:
        """Prevent one call's settings from leaking into the next call."""
        return None

    def call_has_written(self) -> bool:
        """Ask the database whether the current request has written."""
        return False

    def _participant_name(self) -> str:
        """Return the database's participant name, or "" if it is unknown. Called with no transaction open."""
        return ""

    def _stop_statement(self) -> None:
        """Stop a statement that is still running on the server after its connection was closed."""
        return None

    def _start_again(self, isolation: Isolation | None, first: FirstStatement) -> None:
        raise NotImplementedError  # only a branch that keeps its first snapshot needs another

    @abstractmethod
    def _begin(self, isolation: Isolation | None, first: FirstStatement, then: list[str]) -> None:
        """Begin the transaction, and send or defer the statements in ``then``."""

    @abstractmethod
    def _roll_back(self) -> None: ...

    @abstractmethod
    def _end_prepared(self, verb: str) -> None:
        """Settle the prepared transaction. ``verb`` is COMMIT or ROLLBACK."""

    # Helpers shared by all subclasses.

    def _send(self, sql: str, is_batch: bool = False) -> list[tuple[Any, ...]]:
        return self._own(lambda: self.lease.send(sql, is_batch))

    def _own[T](self, send: Callable[[], T]) -> T:
        """Send the library's own SQL. Fail the run if a routine rejects the application's use of a lock or setting."""
        if self._broken:
            raise self._lost()
        try:
            return send()
        except BaseException as error:
            if not isinstance(error, Exception):  # a cancellation
                self._broken = error
            elif self.dialect.has_postgres_syntax and classify(error, "statement").kind is Kind.ROLLBACK_ONLY:
                raise self.notice(error, "statement") or error from error
            elif self.is_open and not (self.receipt or self.one_phase):
                self.notice_loss(error)
            raise

    def _batch_before(self, carrier: Carrier | None, *statements: str) -> None:
        """Like ``_batch``, but start the carrier's statement in the same round trip, unless that has failed before."""
        if carrier and carrier.has_run:
            raise self.scope.forbid(Problem("internal-error", f"a statement has run before {statements[0]}"))
        if not (carrier and carrier.is_unused):
            self._batch(*statements)
            return

        self._interrupt = self.database.interrupter(self.lease.connection)
        try:
            self._own(lambda: carrier.follow(self.lease.connection, statements))
        except Exception as error:
            if is_out_of_step(self.lease.connection):
                self._broken = self._broken or error
            raise
        finally:
            with self.scope.mutex:
                self._interrupt = None

    def _batch(self, *statements: str) -> None:
        """Send statements in order, in a single round trip if the driver allows."""
        if len(statements) > 1 and self.lease.takes_batches:
            self._send("; ".join(statements), is_batch=True)
        else:
            for sql in statements:
                self._send(sql)

    def fail(self, failure: Failure) -> None:
        """Fail the run, and remember that this database was the cause, so that the report can name it."""
        self.scope.fail(failure)
        if self.scope.failure is failure:
            self._failure = failure

    def refuse_read_only(self) -> Error:
        """Fail a serializable run because the connection is read-only.

        The message does not quote the database's error, because PostgreSQL's hint recommends a weaker isolation level.
        """
        return self.scope.forbid(
            Problem(
                "not-serializable",
                "a serializable transaction prepares every branch, even one that only reads, which a read replica or a "
                "read-only session cannot do: use a read-write connection to the primary",
            )
        )

    def _lost(self) -> Error:
        """Fail the run because the connection is broken, and return the exception to raise.

        In a hold, a lost connection is reported as a conflict, so that a retry can redo the earlier calls.
        """
        message = Problem(
            CONNECTION_LOST, f"the branch was lost with its connection or its transaction: {self._broken!r}"
        )
        in_hold = self.step is not None or self.has_earlier_calls
        if in_hold and self._broken and is_disconnection(self._broken):
            return self.scope.fail(self.scope.failure or lost_hold(message.message, self._broken))
        return Error(message) if self.scope.ended else self.scope.forbid(message, self._broken)

    def note_protected_reads(self) -> None:
        """After the branch ends, record whether a later write to its database could cause a lost update.

        Suppose this call reads a balance at an isolation level that prevents lost updates. Such a read is called
        *protected*, but the protection lasts only as long as the branch. If a later call writes a new balance, it could
        overwrite a deposit made between the two calls. This method therefore records the database's participant name,
        so that the run fails if it later writes to that database (L3).
        """
        scope = self.scope

        # There is nothing to record if no write can follow, if the application has declared the branch independent, or
        # if the branch was prepared and so has not ended.
        is_exempt = not scope.reports_reads or scope.failure or self._independent or self.receipt
        level = self.isolation.level or self.isolation.default_level
        level = level or parse_level(self.lease.setting("isolation_level"))
        if is_exempt or not self._may_protect_reads(level):
            return

        # If the level prevents lost updates in this database, the ``protected_reads`` routine returns the database's
        # participant names, joined by "+".
        argument = f"'{level.lower()}'" if level else "NULL"
        try:
            with self.breaking_on_error():
                participants = self.query(self._routine_query("protected_reads", argument))[0][0]
        except Exception as error:
            raise scope.forbid(
                Problem(CONNECTION_LOST, f"the isolation level of the request's reads is unknown: {error}"), error
            ) from error
        scope.protected_reads.update(filter(None, participants.split("+")))

    def _may_protect_reads(self, level: Isolation | None) -> bool:
        return level not in ("READ UNCOMMITTED", "READ COMMITTED")

    def _begin_arguments(self) -> str:
        scope = self.scope
        participant = f"'{self.database.participant}'" if self.database.participant else "NULL"
        return (
            f"'{scope.id}:{scope.run}', {milliseconds(scope.remaining())}, {scope.header.lock_timeout_ms}, "
            f"{str(scope.independent).lower()}, {participant}"
        )

    def _outcome_query(self) -> str:
        return self._routine_query("branch_outcome", f"'{self.name}', {self.watched_until}")

    def _routine_query(self, routine: str, argument: str) -> str:
        """Return the SQL that calls one of Concordat's stored routines and fetches its result."""
        return f"SELECT concordat.{routine}({argument})"

    def _second_call(self, cause: Exception) -> Error:
        if self.twin and not self.scope.independent:  # the cause is a second pool, not a second call
            return self.scope.forbid(self.database.explain_twin(self.twin))

        match = re.search(f"second call to participant ({PARTICIPANT}):", str(cause))
        participant = match[1] if match else ""
        advice = SAME_DATABASE if self.scope.in_caller else self.scope.second_call_advice
        if self.scope.has_begun_branch:
            advice = f"{TWO_ENGINES}; otherwise {advice}"
        message = Problem("second-call", f"second call to participant {participant}: {advice}")
        return self.scope.fail(Failure(SecondCallError, message, cause, participant=participant))

    def _session_level(self) -> Isolation | None:
        return self.dialect.session_level(self.lease, self.query)

    def _choose_level(
        self, first: FirstStatement, accesses: Sequence[Access], may_be_mariadb: bool
    ) -> Isolation | None:
        """Return the level to use instead of the session's in MariaDB or MySQL, if any.

        Autocommit statements expect a snapshot each, which one transaction provides only at READ COMMITTED. A level
        that prevents lost updates is kept, because the application may rely on that.
        """
        if not (first.is_autocommit and accesses) or "join" in accesses:
            return None

        self.isolation.default_level = self.isolation.default_level or self._session_level()
        if self.isolation.default_level != "REPEATABLE READ" or (may_be_mariadb and self.prevents_lost_updates()):
            return None
        self.isolation.runs_read_committed = True
        return "READ COMMITTED"

    def _require(self, isolation: Isolation | None) -> None:
        """Fail the run if the open branch's level is weaker than ``isolation``. None means the session's default."""
        if self.isolation.level in (isolation, "SERIALIZABLE"):
            return
        actual, wanted = self.level(), isolation or self._session_level()
        if strictest(actual, wanted) != actual:
            owner = "the whole service" if self.has_earlier_calls else "its route or transaction"
            raise self.scope.forbid(
                Problem(
                    "isolation-too-late",
                    f"the isolation level was set too late: the database transaction began with {actual}, which cannot "
                    f'change: give {owner} the option isolation="{wanted}"',
                )
            )

    def _abort(self) -> None:
        self.is_open = False
        self._deferred.clear()
        with self.breaking_on_error():
            self._roll_back()

    @contextmanager
    def _committing(self) -> Iterator[None]:
        """Wrap a one-phase commit and determine its outcome, as specified in docs/design/libraries/branch.md."""
        self.one_phase = OnePhaseOutcome.UNKNOWN  # remains UNKNOWN after a cancellation or a KeyboardInterrupt
        try:
            yield
        except Exception as error:
            # Unwrap the driver's original error.
            self.commit_error = (error.__cause__ or error) if isinstance(error, Error) else error
            if self._confirm_rollback(self.commit_error):
                self.one_phase = OnePhaseOutcome.ROLLED_BACK
            else:
                self._broken = self._broken or error
            raise
        self.one_phase, self.is_open = OnePhaseOutcome.COMMITTED, False

    def _confirm_rollback(self, commit_error: BaseException) -> bool:
        """Roll back after a failed commit. Return True only if the branch definitely did not commit.

        The error alone does not prove a rollback: a crashing server can send any error code, and drivers raise errors
        of their own.
        """
        try:
            self._abort()
        except Exception:
            return error_code(commit_error) in REPORTS_ROLLBACK
        return not can_follow_commit(commit_error)

    def _abort_and_note_reads(self) -> None:
        """Roll back, and record whether the branch's reads rule out later writes (see ``note_protected_reads``).

        ``note_protected_reads`` may have to query the database. If the connection is lost, the run fails, because a
        lost update could otherwise go undetected.
        """
        try:
            self._abort()
        finally:
            # Record the reads even if the request failed, because the caller may act on them, for example by inserting
            # a row after a 404. A request that only wrote has no reads to record.
            if self.effects.queried:
                self.note_protected_reads()

    def _settle(self, commit: bool) -> bool:
        """Commit or roll back the prepared branch, and return whether it is known to be settled."""
        try:
            self._end_prepared("COMMIT" if commit else "ROLLBACK")
        except Exception as error:
            # The database's agent may have settled the branch first. In that case, check whether the agent's commit has
            # finished.
            if error_code(error) not in SETTLED_BY_AGENT:
                raise
            return commit and self.query(self._outcome_query())[0][0] == "committed"
        return True
