"""A branch: the one real transaction of a request in one database. Subclasses have the SQL of each database."""

from __future__ import annotations

import copy
import functools
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeVar

from ._driver import Lease, PoolTimeoutError, error_code, is_disconnection, query
from ._errors import TWO_ENGINES, ConflictError, Error, RollbackOnlyError, SecondCallError
from ._headers import PARTICIPANT
from ._isolation import Isolation, parse_level, strictest
from ._request import LOCAL, LOCK_TIMEOUT, Bound, Failure, Request, logger, lost_hold, milliseconds
from ._savepoints import LocalTransaction, Scheduler
from ._shared_reads import SharedReads
from ._statements import UNKNOWN, Statement

if TYPE_CHECKING:
    from ._database import Database

T = TypeVar("T")

_SCHEMA_VERSION = 1  # of the database's routines, as this library needs them

_CONFLICTS: dict[object, str] = {
    **dict.fromkeys(["55P03", 1205, 3572], LOCK_TIMEOUT),
    **dict.fromkeys(["40P01", 1213, 1614], "deadlock"),
    **dict.fromkeys(["40001", 1020], "serialization"),
    1613: "",
}
_NOT_READY = ("YC002", 1644)  # the drivers of MariaDB and MySQL give only this number for a routine's SIGNAL
_REFUSED = ("YC004", "YC005")  # a routine has found a lock or a setting that a savepoint cannot handle
_NO_ROUTINE = {"3F000", "42883", 1305, 1370}
_SETTLED_BY_AGENT = {"42704", "55000", 1397}  # 55000: it is doing so right now
_MAX_HOLDS_WITHOUT_POOL_LIMIT = 8

# Only MariaDB has this variable. In MySQL, SHOW VARIABLES would change the write counters.
_SNAPSHOT_ISOLATION = "/*M! SHOW VARIABLES LIKE 'innodb_snapshot_isolation' */ /*!80000 SELECT 'OFF' */"


class Branch(ABC):
    """``lock`` guards the connection. The methods that the request calls take it, and the others expect it."""

    lease: Lease
    saves_settings = False  # the database has the routines that end a SET LOCAL

    def __init__(self, request: Request, database: Database) -> None:
        self.request = request
        self.database = database
        self.lock = database.new_lock(request)
        self.shared_reads = SharedReads()
        self.subtransactions = 0  # the local transactions of all calls that have sent a write
        self.scheduler = Scheduler(self)

        self.connected = False
        self.begun = False
        self.watched = False  # it is prepared even if it only read
        self.name = ""
        self.receipt = ""  # set while the branch is, or may be, prepared

        self._open = False  # there is something to roll back
        self._broken: BaseException | None = None  # why the state of the connection is unknown
        self._interrupt: Callable[[], object] | None = None
        self._deferred: list[str] = []
        self._isolation: Isolation | None = None  # None is the session's level
        self._limits_own_waits = False
        self._looked_like_write = False  # a statement of this request
        self._made_query = False  # a statement of any call was not INSERT, UPDATE, DELETE or REPLACE
        self._independent = False
        self._failure: Failure | None = None  # that this database has caused
        self.is_writer = False  # a statement of any call has looked like a write
        self.changed_session = False
        self.read_only_may_differ = False  # the session's read-only default may have changed since the branch began

        # For a branch that stays open over several calls.
        self.held = False  # it has outlived the call that began it
        self.unrestorable_session = ""  # how a call has changed the session for good
        self._steps: list[int] = []  # each has an open savepoint
        self._in_call = False  # this call has its savepoint
        self._place: Future[None] | None = None  # among the pool's held branches

    async def run(self, method: Callable[..., T], *args: object) -> T:
        return await self.database.run(self.request.runtime, functools.partial(method, *args))

    # What the request calls.

    def connect(self, lease: Callable[[float], Lease]) -> None:
        request = self.request
        with self.lock:
            request.check()
            if self.held and not self._in_call:
                self._resume()
            if self.connected:
                return

            # Pools can deadlock as rows do, but not with a run that holds nothing yet.
            holds_nothing = request.is_caller and len(request.branches) == 1 and not request.called
            wait = request.remaining() if holds_nothing else request.connection_timeout
            try:
                self._lease_within(min(wait, request.remaining()), lease)
            except PoolTimeoutError as error:
                request.check()
                if holds_nothing:
                    request.unavailable = True
                    raise error.__cause__ or error from None
                message = f"no connection of the pool became free within {wait:.1f} s"
                raise request.fail(Failure(ConflictError, message, error.__cause__, LOCK_TIMEOUT)) from error.__cause__
            except Exception as error:
                request.unavailable |= not isinstance(error, Error)
                raise

            self.connected = True
            with self.fragile():
                self._take_connection()

    def _lease_within(self, seconds: float, lease: Callable[[float], Lease]) -> None:
        deadline = time.monotonic() + seconds
        try:
            if self.request.hold:
                self._await_place(self.request.hold.max_holds, seconds)
            with Bound(LOCAL):
                self.lease = lease(max(0.001, deadline - time.monotonic()))
        except BaseException:
            self._leave_place()
            raise

    def prepare(self) -> None:
        """Prepare, or record a failure."""
        try:
            with self.scheduler.last_turn():
                if self.connected and self.watched and not self._open:
                    self.begin(None)
                if self._open:
                    self._prepare()
                    self._note_protected_reads()
        except Exception as error:
            self.notice(error)
            self.request.unavailable |= error_code(error) in _NOT_READY
            if self.held and not self.request.failure and is_disconnection(error):
                self._fail(lost_hold(f"its connection to the database has ended: {error}", error))
            if not self.request.failure:
                self._fail(Failure(RollbackOnlyError, f"the branch could not be prepared: {error}", error))

    def request_has_written(self) -> bool:
        """End the request's local transactions, and return whether it may have written here."""
        try:
            with self.scheduler.last_turn(), self.fragile():
                is_in_use = self._open and (self._in_call or not self.held)
                return self._looked_like_write or (is_in_use and self._call_has_written())
        except Exception:
            return True

    def abandon(self) -> None:
        with self.request.mutex:
            if interrupt := self._interrupt:
                self._broken = TimeoutError("the statement was interrupted")  # and the interruption may arrive late
        if interrupt:
            with suppress(Exception):
                interrupt()
        self.close(commit=False)

    def close(self, commit: bool | None) -> bool:
        """End the branch as in Request.close."""
        with self.lock, Bound(LOCAL):
            settled = not self.receipt
            if not self.connected:
                return settled
            self.connected = False
            interrupted = self._open and self._broken

            reusable = False
            try:
                with suppress(Exception):
                    if self._open:
                        self._abort_and_note_reads()
                    elif self.receipt and commit is not None:
                        settled = self._settle(commit)
                    if self._failure:
                        self._failure.participant = self._participant_name()

                    # In a hold, the application's own reset of a setting may have been undone with its call.
                    may_leak = self.held and (self.changed_session or bool(self.unrestorable_session))
                    reusable = not self._broken and not may_leak and self._restore_connection()
            finally:
                self._open = False
                try:
                    (self.lease.release if reusable else self.lease.discard)()
                except Exception:
                    logger.exception("a connection could not be returned to its pool")
                self._leave_place()

            if interrupted:
                with suppress(Exception):
                    self._stop_statement()
            return settled

    def outcome(self) -> object:
        """Return prepared, committed or absent, after the branch has returned its connection."""
        return self.database.query(self._outcome_query())[0][0]

    # Holding (H3 and H7).

    def _await_place(self, max_holds: int | None, seconds: float) -> None:
        """Held branches must leave some connections for ordinary requests."""
        size = self.database.pool_size()
        if size == 1:
            raise self.request.forbid(
                "this service cannot hold, because its pool has one connection, which ordinary requests need too: "
                "raise the pool's size (pool_size in SQLAlchemy, max_size in Django)"
            )

        limit = max_holds or (size * 3 // 4 if size else _MAX_HOLDS_WITHOUT_POOL_LIMIT)
        self._place = self.database.held_branches.join(limit)
        if not self._place.done():
            self.database.wait(self._place, seconds)
        if not self._place.done():
            self.request.check()
            message = f"the pool has had its max holds of {limit} for {seconds:.1f} s: raise its size or max_holds"
            raise self.request.fail(Failure(ConflictError, message, None, LOCK_TIMEOUT))

    def _leave_place(self) -> None:
        if self._place:
            self.database.held_branches.leave(self._place)

    def hand_over(self, request: Request) -> Branch:
        """Return the object that continues this branch. This one, which a handler may have kept, is closed."""
        successor = copy.copy(self)
        self.connected = self._open = False

        successor.request, successor.held, successor._deferred = request, True, []
        successor._in_call = successor._looked_like_write = successor._limits_own_waits = False
        successor.scheduler = Scheduler(successor)
        return successor

    def _resume(self) -> None:
        """Begin a later call."""
        if self.unrestorable_session:
            raise self.request.forbid(
                "this call would inherit the database session of an earlier call, perhaps with another tenant, "
                f"because {self.unrestorable_session}"
            )

        self._set_call_savepoint()
        if not self._try():
            raise self._lost()

    def _set_call_savepoint(self) -> None:
        """A call of a hold must be undone alone if it fails, or if its response is lost."""
        if hold := self.request.hold:
            self.defer(f"SAVEPOINT concordat_call_{hold.next_step}")
            self._steps.append(hold.next_step)
            self._in_call = True

    def end_call(self, succeeded: bool) -> bool:
        """Make the branch fit for the next call, or record a failure. Return whether this call leaves writes."""
        try:
            with self.scheduler.last_turn(succeeded):
                if succeeded and self.connected and self.watched and not self._open:
                    self.begin(None)
                if not (self._open and self._in_call):
                    return False

                with self.fragile():
                    if not succeeded:  # the snapshot stays, because the caller may rely on what the call has read
                        self.defer(f"ROLLBACK TO SAVEPOINT concordat_call_{self._steps[-1]}")
                    wrote = succeeded and (self._looked_like_write or self._call_has_written())
                    self._end_call(wrote)
                    self.flush()
                    return wrote
        except Exception:
            self._lost()
            return True

    def has_steps_from(self, step: int) -> bool:
        return any(later >= step for later in self._steps)

    def rewind(self, step: int) -> bool:
        """Undo that step and all later ones. Return whether the branch is still open."""
        with self.lock:
            savepoint = f"SAVEPOINT concordat_call_{min(later for later in self._steps if later >= step)}"
            self._steps = [later for later in self._steps if later < step]
            return self._try(f"ROLLBACK TO {savepoint}", f"RELEASE {savepoint}")

    def ping(self) -> bool:
        with self.lock:
            return self._try("SELECT 1")

    def _try(self, *statements: str) -> bool:
        """Send the deferred statements and these. Return whether the branch is still open."""
        if self.connected:
            with suppress(Exception):
                self.defer(*statements)
                self.flush()
        return self.connected and not self._broken

    # What the scheduler calls.

    @property
    def running(self) -> bool:
        """Whether the transaction is open and may still commit."""
        return self._open and not self._broken and not self.request.failure

    def check(self) -> None:
        self.request.check_failure()
        if self._broken:
            raise self._lost()

    def begin(self, isolation: Isolation | None, single_statement: bool = False) -> None:
        """Begin the transaction, or check that the one that has begun is strict enough."""
        isolation = strictest(isolation, self.request.isolation)
        if self._open:
            if isolation or not single_statement:  # a transaction that names no level expects the session's
                self._require(isolation)
            return

        try:
            self._begin(isolation)
        except Exception as error:
            if self._open:
                with suppress(Exception):
                    self._abort()
            if named := re.search(f"concordat: second call to participant ({PARTICIPANT}):", str(error)):
                raise self._second_call(named[1], error) from error
            self.request.unavailable |= error_code(error) not in _CONFLICTS and not isinstance(error, Error)
            if error_code(error) in _NO_ROUTINE:
                advice = "run `concordat database setup` with --app-user"
                raise self.request.forbid(f"the database is not set up for this user: {advice}", error) from error
            self.notice(error)
            raise

        self.begun = True
        self._isolation, self._independent = isolation, self.request.independent
        self._set_call_savepoint()

    @contextmanager
    def executing(self, statement: Statement) -> Iterator[None]:
        """Surround a statement of the application."""
        self._looked_like_write |= "write" in statement.traits
        self.is_writer |= self._looked_like_write
        self._made_query |= not statement.is_dml
        self.changed_session |= "session" in statement.traits
        self.read_only_may_differ |= "session" in statement.traits and self._may_change_read_only(statement)
        if "session" in statement.traits and statement.mentions_isolation:
            # The session's level may change now, but that of the branch cannot.
            self._isolation = self._isolation or self._session_level()

        self.flush()
        self._interrupt = self.database.interrupter(self.lease.connection)
        try:
            yield
        except Exception as error:
            expects_timeout = self._limits_own_waits or "own-wait" in statement.traits
            if not (expects_timeout and _CONFLICTS.get(error_code(error)) == LOCK_TIMEOUT):
                self.notice(error)
            if self.request.failure:
                raise self.request.failure.error(self.request.id) from error
            raise
        except BaseException as error:  # a cancellation
            self._broken = error
            raise
        finally:
            with self.request.mutex:
                self._interrupt = None
        self._limits_own_waits |= "own-wait" in statement.traits and statement.changes_settings

    def notice(self, error: Exception) -> None:
        """Record what an error of the database means for the run, because the application may hide it."""
        code = error_code(error)
        if code in _CONFLICTS:
            self._fail(Failure(ConflictError, f"the run has lost a lock conflict: {error}", error, _CONFLICTS[code]))
        elif code == "YC003":  # the transaction is gone, so a further statement would commit by itself
            self.request.forbid(str(error), error)
        elif code == 1399:  # without a transaction it would have succeeded, so no application expects this error
            advice = "run DDL, TRUNCATE and procedures that commit outside the transaction, or in concordat.local()"
            self.request.forbid(f"a statement has tried to commit: {advice} ({error})", error)

    def defer(self, *statements: str) -> None:
        """Send statements before the next one, and in one round trip if the driver can."""
        self._deferred += statements

    def flush(self) -> None:
        statements, self._deferred = self._deferred, []
        if statements:
            with self.fragile():
                self._batch(*statements)

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        self.flush()
        return self._send(sql)

    @contextmanager
    def fragile(self) -> Iterator[None]:
        """Surround steps after whose failure the connection is of no use."""
        try:
            yield
        except BaseException as error:
            self._broken = self._broken or error
            raise

    def admit(self, transaction: LocalTransaction, statement: Statement) -> None:
        """Apply this database's own rules before a statement."""
        return None

    def keep_locks(self, statement: Statement) -> None:
        """Precede a statement, so that the application's session locks last until the global commit."""
        return None

    def prevents_lost_updates(self) -> bool:
        """Return whether the isolation level of the branch promises that."""
        with self.fragile():
            level = self._isolation or self._session_level()
            if level == "REPEATABLE READ" and self.database.dialect == "mysql":
                return any("ON" in row for row in self.query(_SNAPSHOT_ISOLATION))
        return level not in ("READ UNCOMMITTED", "READ COMMITTED")

    def write_counters(self) -> object:
        """Return what ``has_written`` needs to know about the start of a local transaction."""
        return None

    @abstractmethod
    def has_written(self, counters: object) -> bool:
        """Ask the database whether the current local transaction has written."""

    # What differs between the databases.

    def _take_connection(self) -> None:
        return None

    def _restore_connection(self) -> bool:
        """Make the connection fit for its next user, and return whether that was possible."""
        return True

    def _end_call(self, wrote: bool) -> None:
        """Keep a call's settings from reaching the next call."""
        return None

    def _call_has_written(self) -> bool:
        return False

    def _participant_name(self) -> str:
        """It is called outside a transaction."""
        return ""

    def _stop_statement(self) -> None:
        """End a statement whose connection was closed."""
        return None

    @abstractmethod
    def _begin(self, isolation: Isolation | None) -> None: ...

    @abstractmethod
    def _prepare(self) -> None: ...

    @abstractmethod
    def _roll_back(self) -> None: ...

    @abstractmethod
    def _end_prepared(self, verb: str) -> None:
        """The verb is COMMIT or ROLLBACK."""

    # What they share.

    def _send(self, sql: str) -> list[tuple[Any, ...]]:
        with self._sending():
            return query(self.lease.connection, sql)

    @contextmanager
    def _sending(self) -> Iterator[None]:
        if self._broken:
            raise self._lost()
        try:
            yield
        except BaseException as error:
            if not isinstance(error, Exception):  # a cancellation
                self._broken = error
            elif error_code(error) in _REFUSED:
                raise self.request.forbid(str(error), error) from error
            raise

    def _batch(self, *statements: str) -> list[tuple[Any, ...]]:
        """Return the rows of the last statement, as far as Lease.send_batch does."""
        if len(statements) > 1 and self.lease.takes_batches:
            with self._sending():
                return self.lease.send_batch("; ".join(statements))

        rows = []
        for sql in statements:
            rows = self._send(sql)
        return rows

    def _fail(self, failure: Failure) -> None:
        self.request.fail(failure)
        if self.request.failure is failure:
            self._failure = failure

    def _lost(self) -> Error:
        message = f"the branch has lost its connection or its transaction: {self._broken!r}"
        if self.request.hold or self.held:
            return self.request.fail(self.request.failure or lost_hold(message, self._broken))
        return Error(message) if self.request.ended else self.request.forbid(message, self._broken)

    def _note_protected_reads(self) -> None:
        """Ask whether the isolation level promised to protect the reads of this branch, which has just ended (L3)."""
        request = self.request
        was_held_to_the_end = request.header.end == "prepare"
        is_exempt = request.is_caller or request.failure or self._independent or self.receipt or was_held_to_the_end
        level = self._isolation or parse_level(self.lease.setting("isolation_level"))
        if is_exempt or level in ("READ UNCOMMITTED", "READ COMMITTED"):
            return

        argument = f"'{level.lower()}'" if level else "NULL"
        try:
            with self.fragile():
                participants = self.query(self._question("protected_reads", argument))[0][0]
        except Exception as error:
            raise request.forbid(f"the database has not told whether its reads are protected: {error}") from error
        request.protected_reads.update(filter(None, participants.split("+")))

    def _begin_arguments(self) -> str:
        request = self.request
        participant = f"'{self.database.participant}'" if self.database.participant else "NULL"
        return (
            f"'{request.id}:{request.run}', {milliseconds(request.remaining())}, {request.header.lock_timeout_ms}, "
            f"{str(request.independent).lower()}, {participant}, {_SCHEMA_VERSION}"
        )

    def _outcome_query(self) -> str:
        return self._question("branch_outcome", f"'{self.name}'")

    def _question(self, routine: str, argument: str) -> str:
        return f"SELECT concordat.{routine}({argument})"

    def _may_change_read_only(self, statement: Statement) -> bool:
        names = {*statement.session, *statement.local}
        return self.database.dialect == "mysql" or bool(names & {"default_transaction_read_only", UNKNOWN})

    def _second_call(self, participant: str, cause: Exception) -> Error:
        advice = self.request.second_call_advice
        if any(branch.begun for branch in list(self.request.branches.values())):
            advice = f"{TWO_ENGINES}; otherwise {advice}"
        message = f"second call to participant {participant}: {advice}"
        return self.request.fail(Failure(SecondCallError, message, cause, participant=participant))

    def _session_level(self) -> Isolation | None:
        if self.database.dialect == "postgres":
            of_driver = parse_level(self.lease.setting("isolation_level"))
            return of_driver or parse_level(self.query("SHOW default_transaction_isolation")[0][0])
        if self.database.dialect == "mysql":
            # SHOW VARIABLES would fill a temporary table, which MySQL's write counters may include.
            return parse_level(self.query("SELECT /*M! @@tx_isolation */ /*!80000 @@transaction_isolation */")[0][0])
        return "SERIALIZABLE"  # SQLite, in test mode

    def _require(self, isolation: Isolation | None) -> None:
        if self._isolation in (isolation, "SERIALIZABLE"):
            return
        actual, wanted = self._isolation or self._session_level(), isolation or self._session_level()
        if strictest(actual, wanted) != actual:
            owner = "the whole service" if self.held else "its route or transaction"
            raise self.request.forbid(
                f"the database transaction has begun with the isolation level {actual}, which cannot change: "
                f'give {owner} the option isolation="{wanted}"'
            )

    def _abort(self) -> None:
        self._open = False
        self._deferred.clear()
        with self.fragile():
            self._roll_back()

    def _abort_and_note_reads(self) -> None:
        """If the connection is lost, the question fails too, so that the run cannot go on with unknown reads."""
        try:
            self._abort()
        finally:
            if self._made_query:  # a 404 is the result of a read too, but a failed write may be repeated
                self._note_protected_reads()

    def _settle(self, commit: bool) -> bool:
        try:
            self._end_prepared("COMMIT" if commit else "ROLLBACK")
        except Exception as error:
            if error_code(error) not in _SETTLED_BY_AGENT:
                raise
            return commit and self.query(self._outcome_query())[0][0] == "committed"
        return True
