"""A request: the work of one handler, or of one run of a caller's function."""

from __future__ import annotations

import importlib
import inspect
import logging
import math
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final, Literal

from ._callbacks import PendingCallback, call_now, follow_local_transaction, run_callbacks
from ._errors import (
    ConflictError,
    Error,
    MissingReceiptError,
    NoTransactionError,
    RollbackOnlyError,
    RunTimeoutError,
    SecondCallError,
)
from ._headers import DONE, MAX_RECEIPTS, MAX_TICKETS, ReceiptsHeader, Tickets, TransactionHeader
from ._isolation import Isolation
from ._runtime import Callback, Runtime, WaitQueue

if TYPE_CHECKING:
    from ._branch import Branch
    from ._database import Database
    from ._hold import Hold
    from ._tickets import RemoteHold

LOCAL: Final = "local"
LOCK_TIMEOUT: Final = "lock-timeout"
INDEPENDENT_CALLS: Final = (
    "with concordat.independent(). But independent calls do not see each other's writes, wait for each other's locks, "
    "and can lose updates"
)
LEFT_OPEN: Final = (
    "a transaction of the application was still open when the request ended, so its work would be lost: commit it or "
    "roll it back before the handler or the transaction function returns, and before a response begins to stream"
)

MANY_SUBTRANSACTIONS: Final = (
    "%s has written in 64 or more local transactions or single statements in transaction %s. In PostgreSQL these are "
    "subtransactions, and so many slow down the snapshots of other sessions, above all on standbys: put one local "
    "transaction around the loop, or send a batch. This is logged once for each route or name of a transaction"
)

# The failures, the gravest last, as a service reports them to its caller and a caller to the cluster.
_FAILURES: dict[type[Error], tuple[str, str]] = {
    ConflictError: ("conflict", "OTHER_CONFLICT"),
    SecondCallError: ("second-call", "SECOND_CALL"),
    MissingReceiptError: ("missing-receipt", "MISSING_RECEIPT"),
    RunTimeoutError: ("rollback-only", "RUN_TIMEOUT"),
    RollbackOnlyError: ("rollback-only", "ROLLBACK_ONLY"),
}
CONFLICT_KINDS: Final = {
    LOCK_TIMEOUT: "LOCK_TIMEOUT",
    "deadlock": "DEADLOCK",
    "serialization": "SERIALIZATION_FAILURE",
    "lost-hold": "LOST_HOLD",
}

logger = logging.getLogger("concordat")
has_wrapped = threading.Event()  # whether this process has wrapped any database or HTTP client
context: ContextVar[Request | Literal["local"] | None] = ContextVar("concordat", default=None)
_entered_scopes: ContextVar[tuple[Scope, ...]] = ContextVar("concordat_scopes", default=())

# A callback may run in another thread. Each of these wraps it with what a framework keeps in the present one.
callback_decorators: list[Callable[[Callback], Callback]] = []


def current() -> Request | None:
    request = context.get()
    return None if isinstance(request, str) else request


class Bound(AbstractContextManager[None]):
    """Makes a request the current one. Every ordinary request passes here, and a class is cheaper than a generator."""

    def __init__(self, request: Request | Literal["local"]) -> None:
        self._request: Final = request

    def __enter__(self) -> None:
        self._token = context.set(self._request)

    def __exit__(self, *exception: object) -> None:
        context.reset(self._token)


def milliseconds(seconds: float) -> int:
    return max(1, math.ceil(round(seconds * 1000, 3)))


@dataclass
class Failure:
    """Why a run cannot commit."""

    kind: type[Error]
    message: str
    cause: BaseException | None = None
    conflict: str = ""  # one of CONFLICT_KINDS, if known
    participant: str = ""  # where it has happened, if known

    @property
    def is_lock_timeout(self) -> bool:
        return self.conflict == LOCK_TIMEOUT

    @property
    def gravity(self) -> tuple[int, bool]:
        return list(_FAILURES).index(self.kind), self.is_lock_timeout

    @property
    def header(self) -> ReceiptsHeader:
        detail = self.participant if self.kind is SecondCallError else self.conflict
        value = f"failed {_FAILURES[self.kind][0]} {detail}".rstrip()
        return ReceiptsHeader(value, participant=self.participant, reason=self.message)

    @property
    def reported_kind(self) -> str:
        return CONFLICT_KINDS.get(self.conflict, _FAILURES[self.kind][1])

    def error(self, id: str) -> Error:
        error = self.kind(self.message, id)
        if self.cause:
            error.__cause__ = self.cause
        return error


def lost_hold(message: str, cause: BaseException | None = None) -> Failure:
    return Failure(ConflictError, f"a hold is lost: {message}", cause, "lost-hold")


def participant_of(receipt: str) -> str:
    return receipt.partition("=")[0]


class Warnings:
    """Logs each warning once for each place in the application's code."""

    def __init__(self) -> None:
        self._first: dict[tuple[str, object], object] = {}

    def log_once(self, warning: str, place: object, subject: str, id: str) -> None:
        """The warning has a %s for the subject, and one for the transaction's id."""
        mark = object()
        if self._first.setdefault((warning, place), mark) is mark:  # atomic, unlike a test and an insertion
            logger.warning(warning, subject, id)


class Scope:
    """The extent of a local transaction or savepoint. If it rolls back, the calls made inside it must not commit."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self.rolled_back = False
        self.has_branches = False  # a call has returned receipts, or a payload was added
        request.open_scopes.add(self)
        self.enter()

    def enter(self) -> None:
        """Note that this thread or task, and those that it starts, work inside the scope."""
        entered = _entered_scopes.get()
        if self not in entered:
            _entered_scopes.set((*self._request.open_scopes.intersection(entered), self))

    def close(self) -> None:
        self._request.open_scopes.discard(self)


class Request:
    """Threads and tasks of the application may use a request at the same time. Durations are seconds."""

    is_caller = False
    in_test_mode = False

    def __init__(
        self, runtime: Runtime, header: TransactionHeader, keys: Sequence[str], isolation: Isolation | None, limit: str
    ) -> None:
        if "sqlalchemy" in sys.modules and "concordat.sqlalchemy" not in sys.modules:
            # That module refuses engines that are not wrapped. An application that forgot to wrap any needs it most.
            with suppress(ImportError):  # an older SQLAlchemy
                importlib.import_module("concordat.sqlalchemy")
        if "celery.app.base" in sys.modules:
            importlib.import_module("concordat._celery")

        self.runtime = runtime
        self.header = header
        self.id = header.id
        self.run = header.run
        self.keys = keys
        self.isolation = isolation
        self.independent = False
        self.expires = time.monotonic() + header.timeout_ms / 1000
        self.mutex = threading.RLock()  # never held while waiting

        self.branches: dict[Database, Branch] = {}
        self.receipts: list[str] = []  # of its calls
        self.called = False
        self.calls_in_progress = 0
        self.wrote_elsewhere = False
        self.protected_reads: set[str] = set()  # the participants where one has ended

        self.hold: Hold | None = None  # which keeps this request's branches for the next call
        self.tickets = None if header.tickets is None else dict(header.tickets)  # for its calls
        self.changed_tickets: Tickets = {}
        self.begun_holds: list[RemoteHold] = []  # which it must end
        self.unwanted_holds: list[RemoteHold] = []  # begun by a call that has failed after a redirect
        self.call_queue = WaitQueue()

        if header.tickets is None:
            self.second_call_advice = (
                "set the option hold on the caller's transaction (hold=True), so that the calls share one database "
                "transaction; every service on the way must allow holds. Or the handler can declare its calls "
                f"independent {INDEPENDENT_CALLS}"
            )
        else:
            self.second_call_advice = (
                "two services, or a service and the caller, use the same database, and cannot share a transaction "
                f"there. Let one of them do the work, or declare both independent {INDEPENDENT_CALLS}"
            )

        self.open_scopes: set[Scope] = set()
        self._scopes_with_branches: set[Scope] = set()
        self._callbacks: list[tuple[PendingCallback, set[Scope]]] = []

        # For the modules of the ORMs.
        self.storage: dict[object, Any] = {}
        self.before_vote: list[Callable[[], object]] = []  # called only if the request would succeed
        self.after_run: list[Callable[[bool], Awaitable[None]]] = []  # a caller tells them whether it has committed
        self.after_response: list[Callable[[], object]] = []  # a service calls them instead
        self.retry_obstacle = ""  # why another run would not do the same as this one

        self.failure: Failure | None = None
        self.unavailable = False  # a database or service could not take part; only the report depends on it (L14)
        self.has_many_subtransactions = False
        self.ended = False  # it takes no more work
        self._voted = False  # the failure is final
        self._timeout = Failure(RunTimeoutError, f"the run has exceeded {limit}")
        self._timer = runtime.later(header.timeout_ms / 1000, self.time_out)

    @property
    def connection_timeout(self) -> float:
        """How many seconds it waits for a connection that others use: one of the pool, or that of a branch."""
        return max(1, self.header.lock_timeout_ms / 1000)

    def remaining(self) -> float:
        return self.expires - time.monotonic()

    def fail(self, failure: Failure) -> Error:
        """Record a failure unless a graver one is known, and return its error."""
        with self.mutex:
            if not self._voted and (not self.failure or failure.gravity > self.failure.gravity):
                self.failure = failure
        return failure.error(self.id)

    def forbid(self, message: str, cause: BaseException | None = None) -> Error:
        """Forbid the commit. An earlier failure stays, because it may be the reason, and a conflict may be retried."""
        with self.mutex:
            return self.fail(self.failure or Failure(RollbackOnlyError, message, cause))

    def check(self) -> None:
        """Raise an error unless the request may do more work."""
        if self.ended:
            raise NoTransactionError(
                "the request has ended, or has begun to stream its response: do this work earlier, or with a new "
                "session in concordat.local() if it may commit alone. Work for after the commit belongs in a job "
                "queue: see docs/guides/job-queues.md",
                self.id,
            )
        self.check_failure()

    def check_failure(self) -> None:
        if self.failure:
            raise self.failure.error(self.id)
        if self.remaining() <= 0:
            raise self.fail(self._timeout)

    def add_payload(self, participant: str, payload: object) -> None:
        raise Error("only the caller can add a payload: return it to the caller", self.id)

    def keep(self, receipts: list[str], tickets: Tickets) -> None:
        """Keep what a call has returned."""
        with self.mutex:
            self.receipts = list(dict.fromkeys(self.receipts + receipts))
            if self.tickets is not None:
                self.tickets |= tickets
                self.changed_tickets |= tickets
                if len(self.tickets) > MAX_TICKETS:
                    self.forbid(f"a transaction can hold at most {MAX_TICKETS} services: split it")

    def check_protected_reads(self) -> Failure | None:
        """Fail a run that reads in one database transaction and writes in another: it could lose an update (L3)."""
        participants = self.protected_reads.intersection(map(participant_of, self.all_receipts()))
        if not participants:
            return None

        advice = self.second_call_advice
        if self.header.tickets is not None:
            advice = (
                "a failed call may have ended the hold of a service behind it, so run the whole transaction again "
                f"instead of continuing after that call. Otherwise, {advice}"
            )

        message = (
            f"second call to participant {min(participants)}: one call has read there and another has written, so the "
            f"isolation level cannot prevent a lost update: {advice}"
        )
        failure = Failure(SecondCallError, message, participant=min(participants))
        self.fail(failure)
        return failure

    def note_branches(self, scopes: Iterable[Scope]) -> None:
        """Note work in other databases, which a rollback of these scopes cannot undo."""
        with self.mutex:
            self.wrote_elsewhere = True
            for scope in scopes:
                scope.has_branches = True
                self._scopes_with_branches.add(scope)

    def add_callback(self, callback: Callback, scopes: Iterable[Scope] = (), on_rollback: bool = False) -> None:
        """Call back after the commit, unless one of the scopes rolls back; with on_rollback, in the opposite case."""
        self.check()
        for decorate in () if inspect.iscoroutinefunction(callback) else callback_decorators:
            callback = decorate(callback)

        with Bound(LOCAL):
            variables = copy_context()  # the application may keep its tenant there
        pending = PendingCallback(lambda: self.runtime.call_back(callback, variables), on_rollback)
        self._callbacks.append((pending, self.open_scopes.intersection(scopes)))

    def adopt_callbacks(self, callbacks: list[PendingCallback]) -> None:
        self._callbacks += [(callback, set()) for callback in callbacks]

    def callbacks(self) -> list[PendingCallback]:
        """Return those that may still run."""
        marked = [
            replace(callback, undone=True) if any(scope.rolled_back for scope in scopes) else callback
            for callback, scopes in self._callbacks
        ]
        return [callback for callback in marked if callback.on_rollback or not callback.undone]

    def take_callbacks(self) -> list[PendingCallback]:
        """Remove the callbacks, so that each runs at most once."""
        callbacks, self._callbacks = self.callbacks(), []
        return callbacks

    def own_receipts(self) -> list[str]:
        return [branch.receipt for branch in list(self.branches.values()) if branch.receipt]

    def all_receipts(self) -> list[str]:
        return self.receipts + self.own_receipts()

    async def time_out(self) -> None:
        await self.abandon(self._timeout)

    async def abandon(self, failure: Failure) -> None:
        """Roll back while the application's code is still running."""
        with self.mutex:
            if self._voted:
                return
            self.fail(self.failure or failure)
        for branch in list(self.branches.values()):
            await branch.run(branch.abandon)

    async def vote(self, succeeded: bool) -> bool:
        """End the request, and prepare its branches if it may commit. Return whether all are prepared."""
        self._stop_work(succeeded)
        if succeeded:
            await self._prepare()
        return await self._conclude(succeeded)

    async def suspend(self, hold: Hold, succeeded: bool) -> tuple[str | None, Tickets, bool]:
        """End the request, and leave its branches to the hold.

        A failed request is held too, without its writes: in "GET gives 404, so POST", the read must stay protected.

        Returns:
            Its step, if there is anything to hold; the tickets of its calls that count; and whether it is read-only.
        """
        self._stop_work(succeeded)
        if succeeded:
            self._check_obstacles()

        wrote = [await branch.run(branch.end_call, succeeded) for branch in self.branches.values()]
        if succeeded:
            self._check_obstacles()  # again, for the same reason as in _prepare

        # The writes that a failed request has made in other services must not commit. So it withholds their tickets,
        # and _conclude drops the holds that it began.
        tickets: Tickets = {}
        holds: list[RemoteHold] = []
        with self.mutex:
            if succeeded or not (self.wrote_elsewhere or self.calls_in_progress):
                tickets, holds, self.begun_holds = self.changed_tickets, self.begun_holds, []

        callbacks = self.take_callbacks() if succeeded else []
        read_only = not succeeded or not (any(wrote) or self.wrote_elsewhere or callbacks)
        step = hold.add_step(self, callbacks, holds)

        await self._conclude(succeeded=True)
        return step, tickets, read_only

    async def end_and_ask_if_read_only(self) -> bool:
        """Take no more work, and return whether the request has nothing to commit (H2). It may still vote."""
        self._stop_work(succeeded=True)
        wrote = [await branch.run(branch.request_has_written) for branch in self.branches.values()]
        return not (any(wrote) or self.wrote_elsewhere or self.callbacks())

    def _stop_work(self, succeeded: bool) -> None:
        with self.mutex:
            self.ended = True
            if succeeded and self.calls_in_progress:  # its receipts would come too late
                self.forbid("the request has ended while one of its calls was in progress: wait for every call")

    async def _prepare(self) -> None:
        self._check_obstacles()
        await self._prepare_holds()
        for branch in self.branches.values():
            if not self.failure:
                await branch.run(branch.prepare)

        # A branch waits for a local transaction of another thread or task, which may have rolled back since.
        self._check_obstacles()

    async def _prepare_holds(self) -> None:
        while self.begun_holds and self._may_commit():
            await self.begun_holds[0].prepare(self)
            if self._may_commit():
                del self.begun_holds[0]

        # A ticket stands for work that the application has seen. Without its receipts, only the rest would commit.
        unprepared = [name for name, ticket in (self.tickets or {}).items() if ticket != DONE]
        if self.is_caller and unprepared:
            self.forbid(
                f"the service {unprepared[0]} has not prepared its held work: every service on the way must use a "
                "library that can hold, and have a name of its own"
            )

    def _may_commit(self) -> bool:
        if not self.failure and self.remaining() <= 0:
            self.fail(self._timeout)
        return not self.failure

    async def _conclude(self, succeeded: bool) -> bool:
        """Make the request's result final, and roll back unless it is a success."""
        if not self.is_caller:  # the run may go on after this request
            await self.drop_and_continue(self.unwanted_holds, self.runtime)
            await self.drop_and_continue(self.begun_holds, self.runtime)

        with self.mutex:
            succeeded = self._may_commit() and succeeded
            self._voted = succeeded  # otherwise the timer still interrupts a statement that delays the rollback

        if not succeeded:
            await self.close(commit=False)
            self._voted = True
        self._timer.cancel()

        await self.drop_holds(self.unwanted_holds + self.begun_holds)
        return succeeded

    async def drop_and_continue(self, holds: list[RemoteHold], runtime: Runtime) -> None:
        """Drop holds whose reads the run may rely on, and remove them from the list. Stop if the run has failed."""
        while holds and self._may_commit():
            reads = await holds.pop().drop(self, runtime, self.expires)
            if reads is None:  # a later write could lose an update unnoticed (L3)
                self.fail(lost_hold("a service has not confirmed the rollback of a failed call"))
            else:
                self.protected_reads.update(reads)

    async def drop_holds(self, holds: list[RemoteHold]) -> None:
        """Drop holds on which nothing relies, for at most 1 s in all, and empty the list."""
        deadline = time.monotonic() + 1
        while holds:
            share = (deadline - time.monotonic()) / len(holds)  # one that hangs must leave time for the others
            await holds.pop().drop(self, self.runtime, time.monotonic() + share)

    def _check_obstacles(self) -> None:
        for check in self.before_vote:
            check()

        if any(scope.rolled_back for scope in list(self._scopes_with_branches)):
            self.forbid(
                "a local transaction was rolled back, but a call or payload inside it cannot be undone alone: let the "
                "whole request fail, or make the call while no local transaction that may roll back is open"
            )
        if len(self.all_receipts()) > MAX_RECEIPTS:
            self.forbid(f"a transaction can have at most {MAX_RECEIPTS} branches: merge some calls")
        self.check_protected_reads()

    async def close(self, commit: bool | None = None) -> bool:
        """Settle the prepared branches, or leave them if commit is None, and return the connections.

        Return whether no branch is left.
        """
        return all([await branch.run(branch.close, commit) for branch in self.branches.values()])

    async def run_callbacks(self, committed: bool) -> None:
        await run_callbacks(self.take_callbacks(), committed, self.id)


def require_request(what: str) -> Request:
    request = current()
    if request is None:
        raise NoTransactionError(f"{what} works only in a transaction: ask concordat.in_transaction() first")
    return request


def in_transaction() -> bool:
    """Return whether this code is part of a transaction, as its caller or in a service. Local work is not.

    It stays true in work that outlives its request, because that work must fail and not commit alone.
    """
    return current() is not None


def current_id() -> str | None:
    """Return the id of the transaction that this code is part of, as its caller or in a service, or else None.

    Write it to your log, to find the transaction that ``concordat tx list`` and the console show.
    """
    request = current()
    return request.id if request else None


def set_rollback_only(reason: str = "the application has called set_rollback_only") -> None:
    """Roll back the whole transaction, whatever the handler or the transaction function returns.

    Later statements and calls fail, and the caller gets a RollbackOnlyError with the reason.

    Raises:
        NoTransactionError: No transaction is active or the request has ended, so nothing can be rolled back.
    """
    request = require_request("set_rollback_only")
    with request.mutex:
        if request.ended:
            request.check()
        request.forbid(reason)


def local() -> AbstractContextManager[None]:
    """Return a context in which work takes no part in the transaction.

    Its calls have no header, and its statements commit by themselves, also on a strict pool. They use another
    connection than the transaction, so with SQLAlchemy they need a session of their own.
    """
    return Bound(LOCAL)


def independent() -> None:
    """Declare that a run may call this handler several times, each time as a branch that cannot see the others.

    Such calls wait for each other's locks and can lose updates, so prefer the caller's option ``hold``.
    Call it before the first statement. Outside a run it does nothing.
    """
    if request := current():
        if any(branch.begun for branch in request.branches.values()):
            raise Error("call concordat.independent() before the first statement of the request", request.id)
        request.independent = True


def add_payload(participant: str, payload: object) -> None:
    """Add a branch that the cluster sends to a participant. The payload is any JSON value. Only a caller can."""
    request = require_request("add_payload")
    request.check()
    request.add_payload(participant, payload)
    request.note_branches(list(request.open_scopes))


def after_commit(callback: Callable[[], object]) -> Awaitable[object] | None:
    """Call back after the global commit, unless a local transaction around this call rolls back.

    Callbacks are best effort. They run in order and at most once, and not at all if the outcome stays unknown or the
    process ends; their exceptions are logged. Work that must not be lost belongs in a job queue in the database: see
    docs/guides/job-queues.md. A service learns the outcome from its database, so its request must use one.

    Outside a run, it follows Django's ``atomic`` or SQLAlchemy's ``session.begin()`` around this call. Anywhere else it
    calls back immediately. The callback may be async; then it starts as a task, which is returned.
    """
    if request := current():
        request.add_callback(callback, _entered_scopes.get())
    elif not follow_local_transaction(callback, on_rollback=False):
        return call_now(callback)
    return None


def after_rollback(callback: Callable[[], object]) -> None:
    """Call back once the run or this request is known to be rolled back, to undo what the database cannot.

    If a local transaction around this call rolls back, it also calls back after the run's commit. In all else it is
    like ``after_commit``. Where that would call back immediately, this does nothing.

    Call it before the work that it undoes, because it raises an error if the run has failed already. Each run that is
    retried has its own callbacks, and those of a service may run while the retry is in progress.
    """
    if request := current():
        request.add_callback(callback, _entered_scopes.get(), on_rollback=True)
    else:
        follow_local_transaction(callback, on_rollback=True)
