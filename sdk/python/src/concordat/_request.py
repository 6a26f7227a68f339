"""A request: the work of one handler, or of one run of a caller's function."""

from __future__ import annotations

import asyncio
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
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Literal

from ._errors import (
    ConflictError,
    Error,
    MissingReceiptError,
    NoTransactionError,
    RollbackOnlyError,
    RunTimeoutError,
    SecondCallError,
)
from ._headers import TransactionHeader
from ._isolation import Isolation
from ._runtime import Asyncio, Callback, Runtime, wait_for

if TYPE_CHECKING:
    from ._branch import Branch
    from ._database import Database

LOCAL: Final = "local"
LOCK_TIMEOUT: Final = "lock-timeout"
MAX_RECEIPTS: Final = 64
LEFT_OPEN: Final = (
    "a transaction of the application was still open when the request ended, so its work would be lost: commit it or "
    "roll it back before the handler or the transaction function returns, and before a response begins to stream"
)

# The failures as a service reports them, the gravest last.
_FAILURES: dict[type[Error], str] = {
    ConflictError: "conflict",
    SecondCallError: "second-call",
    MissingReceiptError: "missing-receipt",
    RunTimeoutError: "rollback-only",
    RollbackOnlyError: "rollback-only",
}

logger = logging.getLogger("concordat")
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
    detail: str = ""  # the participant of a second call, or LOCK_TIMEOUT for such a conflict

    @property
    def is_lock_timeout(self) -> bool:
        return self.kind is ConflictError and self.detail == LOCK_TIMEOUT

    @property
    def gravity(self) -> tuple[int, bool]:
        return list(_FAILURES).index(self.kind), self.is_lock_timeout

    @property
    def header(self) -> str:
        return f"failed {_FAILURES[self.kind]} {self.detail}".rstrip()

    def error(self, id: str) -> Error:
        error = self.kind(self.message, id)
        if self.cause:
            error.__cause__ = self.cause
        return error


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
        self.last_call_ended = 0.0
        self.redirected = False  # by a call that has prepared something

        self.open_scopes: set[Scope] = set()
        self._scopes_with_branches: set[Scope] = set()
        self._callbacks: list[tuple[Callable[[], Awaitable[None]], set[Scope]]] = []

        # For the modules of the ORMs.
        self.storage: dict[object, Any] = {}
        self.before_vote: list[Callable[[], object]] = []  # called only if the request would succeed
        self.after_run: list[Callable[[bool], Awaitable[None]]] = []  # a caller tells them whether it has committed
        self.retry_obstacle = ""  # why another run would not do the same as this one

        self.failure: Failure | None = None
        self.ended = False  # it takes no more work
        self._voted = False  # the failure is final
        self._timeout = Failure(RunTimeoutError, f"the run has exceeded {limit}")
        self._timer = runtime.later(header.timeout_ms / 1000, lambda: self.abandon(self._timeout))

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
                "the request has ended, or has begun to stream its response: do this work earlier, in an after_commit "
                "callback, or with a new session in concordat.local()",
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

    def note_branches(self, scopes: Iterable[Scope]) -> None:
        """Note work in other databases, which a rollback of these scopes cannot undo."""
        with self.mutex:
            for scope in scopes:
                scope.has_branches = True
                self._scopes_with_branches.add(scope)

    def add_callback(self, callback: Callback, scopes: Iterable[Scope] = ()) -> None:
        """Call back after the commit, unless one of the scopes rolls back."""
        self.check()
        for decorate in () if inspect.iscoroutinefunction(callback) else callback_decorators:
            callback = decorate(callback)

        with Bound(LOCAL):
            variables = copy_context()  # the application may keep its tenant there
        self._callbacks.append(
            (lambda: self.runtime.call_back(callback, variables), self.open_scopes.intersection(scopes))
        )

    def callbacks(self) -> list[Callable[[], Awaitable[None]]]:
        return [callback for callback, scopes in self._callbacks if not any(scope.rolled_back for scope in scopes)]

    def own_receipts(self) -> list[str]:
        return [branch.receipt for branch in self.branches.values() if branch.receipt]

    def all_receipts(self) -> list[str]:
        return self.receipts + self.own_receipts()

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
        with self.mutex:
            self.ended = True
            if succeeded and self.calls_in_progress:
                self.forbid("the request has ended while one of its calls was in progress: wait for every call")

        if succeeded:
            await self._prepare()

        with self.mutex:
            if not self.failure and self.remaining() <= 0:
                self.fail(self._timeout)
            prepared = succeeded and not self.failure
            self._voted = prepared  # otherwise the timer still interrupts a statement that delays the rollback
        if not prepared:
            await self.close(commit=False)
            self._voted = True
        self._timer.cancel()
        return prepared

    async def _prepare(self) -> None:
        self._check_obstacles()
        for branch in self.branches.values():
            if not self.failure:
                await branch.run(branch.prepare)

        # A branch waits for a local transaction of another thread or task, which may have rolled back since.
        self._check_obstacles()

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

    async def close(self, commit: bool | None = None) -> bool:
        """Settle the prepared branches, or leave them if commit is None, and return the connections.

        Return whether no branch is left.
        """
        return all([await branch.run(branch.close, commit) for branch in self.branches.values()])

    async def run_callbacks(self) -> None:
        for callback in self.callbacks():
            try:
                await callback()
            except Exception:
                logger.exception("transaction %s has committed, but a callback has failed", self.id)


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
    """Call back after the global commit, at most once; outside a run, immediately.

    The callback may be async. It is dropped if a local transaction around this call rolls back, and its exceptions
    after a commit are logged. A service learns the outcome from its database, so its request must use one.
    Outside a run, an async callback starts as a task, which is returned.
    """
    if request := current():
        request.add_callback(callback, _entered_scopes.get())
    elif inspect.isawaitable(value := callback()):
        try:
            runtime = Asyncio()
        except RuntimeError:  # this thread has no event loop
            runtime = None
        if runtime:
            return runtime.spawn(wait_for(value))
        asyncio.run(wait_for(value))
    return None
