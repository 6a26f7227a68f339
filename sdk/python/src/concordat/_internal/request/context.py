"""The request that the present code is part of, and what the application can ask of it."""

from __future__ import annotations

from contextlib import AbstractContextManager

from ..context import OUTSIDE, Bound, context
from ..wire.errors import JOB_ADVICE, Error, NoTransactionError
from .request import Request
from .serializable import INDEPENDENT_REFUSAL, PAYLOAD_REFUSAL


def current() -> Request | None:
    request = context.get()
    return request if isinstance(request, Request) else None


def require_request(what: str) -> Request:
    request = current()
    if request is None:
        raise NoTransactionError(f"{what} works only in a transaction: ask concordat.in_transaction() first")
    return request


def check_strict() -> None:
    """Refuse work that is neither in a run nor marked as outside."""
    if context.get() is None:
        raise NoTransactionError(
            "this database is strict, and the work is outside a transaction: give a thread its context with "
            f"contextvars.copy_context().run, and wait for it. {JOB_ADVICE}"
        )


def in_transaction() -> bool:
    """Return whether this code is part of a transaction, as its caller or in a service. Outside work is not.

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
    with request.state.mutex:
        if request.state.ended:
            request.state.check()
        request.state.forbid(reason)


def outside() -> AbstractContextManager[None]:
    """Return a context in which work takes no part in the transaction.

    Its calls have no header, and its statements commit by themselves, also on a strict pool. They use another
    connection than the transaction, so with SQLAlchemy they need a session of their own.

    The work cannot see the request's rows before the commit. Start a background job that needs them from
    ``after_commit``, or from a job queue in the database. Only the queue survives a crash.
    """
    return Bound(OUTSIDE)


def independent() -> None:
    """Declare that a run may call this handler several times, each time as a branch that cannot see the others.

    Such calls wait for each other's locks and can lose updates, so prefer the caller's option ``hold``.
    Call it before the first statement. Outside a run it does nothing. A caller that shares a database with a service
    calls it too. To declare a whole route, use its option ``independent``.

    Raises:
        RollbackOnlyError: The transaction is serializable.
    """
    if request := current():
        if request.header.serializable:
            raise request.state.forbid(INDEPENDENT_REFUSAL)
        if request.state.has_begun_branch and not request.state.independent:
            raise Error(
                "the request has used a database already: call concordat.independent() before the first statement",
                request.id,
            )
        request.state.independent = True


def add_payload(participant: str, payload: object) -> None:
    """Add a branch that the cluster sends to a participant. The payload is any JSON value. Only a caller can.

    Raises:
        RollbackOnlyError: The transaction is serializable.
    """
    request = require_request("add_payload")
    request.state.check()
    if request.is_caller and request.header.serializable:
        raise request.state.forbid(PAYLOAD_REFUSAL)
    request.add_payload(participant, payload)
    request.note_branches(list(request.open_scopes))
