"""Access to the current request, and the public functions that query or control its transaction.

The functions find the request through a context variable, so they work both in a caller's transaction function and in a
service's handler. A *run* is one execution of the transaction function; every retry is a new run.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

from ..context import ENCLOSED, OUTSIDE, Bound, context
from ..localtx.ordinary_waits import OrdinaryRequest
from ..wire.errors import JOB_ADVICE, Error, NoTransactionError
from ..wire.problem import Problem
from .request import Request
from .serializable import INDEPENDENT_REFUSAL, PAYLOAD_REFUSAL


def current() -> Request | None:
    """Return the request that the running code belongs to, or None outside a transaction."""
    request = context.get()
    return request if isinstance(request, Request) else None


def require_request(what: str) -> Request:
    """Return the current request, or raise NoTransactionError. ``what`` names the function that needs it."""
    request = current()
    if request is None:
        raise NoTransactionError(
            Problem("wrong-context", f"{what} works only in a transaction: check concordat.in_transaction() first")
        )
    return request


def check_strict() -> None:
    """Enforce a pool's ``strict`` option: raise unless the code is in a transaction or inside ``outside()``."""
    if context.get() is None:
        raise NoTransactionError(
            Problem(
                "context-lost",
                "this database is strict, and the work is outside a transaction: pass the context to the thread with "
                f"contextvars.copy_context().run, and wait for it. {JOB_ADVICE}",
            )
        )


def in_transaction() -> bool:
    """Return whether the running code is part of a transaction, either in the caller or in a service.

    The result is False inside ``outside()``. It remains True in a thread or task that outlives its request, because
    such work must fail rather than commit separately.
    """
    return current() is not None


def current_id() -> str | None:
    """Return the id of the current transaction, in the caller or in a service, or None outside a transaction.

    Include the id in your logs, so that you can find the transaction in ``concordat tx list`` and in the console.
    """
    request = current()
    return request.id if request else None


def set_rollback_only(reason: str = "the application called set_rollback_only") -> None:
    """Force the whole transaction to roll back, whatever the handler or transaction function returns.

    Subsequent statements and calls fail, and the caller receives a RollbackOnlyError that contains ``reason``.

    Raises:
        NoTransactionError: No transaction is active, or the request has already ended.
    """
    request = require_request("set_rollback_only")
    with request.state.mutex:
        if request.state.ended:
            request.state.check()
        request.state.forbid(Problem("set-rollback-only", f"{reason}"))


def outside() -> AbstractContextManager[None]:
    """Return a context manager whose block runs outside the transaction.

    Calls made in the block carry no transaction header, and statements commit on their own, even on a strict pool. The
    statements use a different connection from the transaction, so with SQLAlchemy they need a separate session.

    The block cannot see the transaction's uncommitted writes. If a background job needs those rows, start it from
    ``after_commit`` or use a job queue in the database. Only the job queue survives a crash.
    """
    value = context.get()
    return Bound(OUTSIDE if value in (None, OUTSIDE) or isinstance(value, OrdinaryRequest) else ENCLOSED)


@contextmanager
def waiting() -> Iterator[Callable[[], None]]:
    """Run an ordinary request, whose deciding reads wait until the block ends or calls the yielded function."""
    request = OrdinaryRequest()
    try:
        with Bound(request):
            yield request.end
    finally:
        request.end()


def independent() -> None:
    """Allow one run to call this handler several times, each time in a separate database transaction.

    Independent calls block on each other's locks, cannot see each other's writes, and can lose updates. Prefer the
    caller's ``hold`` option where possible.

    Call this function before the first statement. If the transaction's caller uses the same database as a service, both
    must call ``independent()``. Outside a transaction, the function does nothing. To apply it to a whole route, use the
    route's ``independent`` option.

    Raises:
        RollbackOnlyError: The transaction is serializable.
        Error: The request has already used a database.
    """
    if request := current():
        if request.header.serializable:
            raise request.state.forbid(INDEPENDENT_REFUSAL)
        if request.state.has_begun_branch and not request.state.independent:
            raise Error(
                Problem(
                    "wrong-context",
                    "the request has already used a database: call concordat.independent() before the first statement",
                ),
                request.id,
            )
        request.state.independent = True


def add_payload(participant: str, payload: object) -> None:
    """Add a payload for the cluster to send to ``participant``. It can be any JSON-serializable value.

    Raises:
        NoTransactionError: No transaction is active.
        RollbackOnlyError: The transaction is serializable.
        Error: The function was called in a service. Only the caller can add payloads.
    """
    request = require_request("add_payload")
    request.state.check()
    if request.is_caller and request.header.serializable:
        raise request.state.forbid(PAYLOAD_REFUSAL)
    request.add_payload(participant, payload)

    # Rolling back a local transaction does not remove the payload, so the run must fail if an enclosing local
    # transaction rolls back later.
    request.note_remote_write(list(request.open_scopes))
