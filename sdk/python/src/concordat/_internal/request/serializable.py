"""Checks that every service in a serializable transaction upholds that isolation level.

A serializable transaction may commit only if no other transaction has overwritten the data that it read. Enforcing this
condition is called *validating* the reads. Validation works only for prepared branches: in PostgreSQL the library runs
a check after the prepare, and in MariaDB and MySQL the prepared branch keeps its read locks.

This leaves a gap, because a branch that is rolled back after a failed call is never prepared. For example:

1. The caller sends GET /users/ann. The service finds no such user, responds with 404, and rolls back its branch.
2. Another transaction creates that user.
3. The caller writes something on the assumption that the user does not exist. The branch that made the read is gone, so
   no database notices the conflict.

To close the gap, a service adds the flag ``serializable`` to its response header only if all its reads will be
validated. The flag is called the *confirmation*. In the service, ``confirms_level`` decides whether to send it. On the
calling side, ``check_confirmation`` looks for it. If the flag is missing, the request that made the call can no longer
commit. This also catches responses from gateways, and from libraries that do not support serializable transactions.

See rule L17 in docs/design/serializable.md.
"""

from typing import Final

from ..wire.problem import Problem
from ..wire.response import ReceiptsHeader
from .request import Request
from .route import Route

# The error messages for three unsupported uses of SERIALIZABLE: with payloads, with independent work (a second branch
# in the same database), and in a nested transaction whose outer transaction is not serializable.
PAYLOAD_REFUSAL: Final = Problem(
    "not-serializable",
    "a serializable transaction cannot have a payload, because nothing would validate its reads: run SQL on a wrapped "
    "database instead, or ask for a weaker level",
)
INDEPENDENT_REFUSAL: Final = Problem(
    "not-serializable",
    "a serializable transaction cannot have independent work, because two branches in one database cannot be ordered: "
    "remove the declaration (the route's independent option, or concordat.independent()), and let one service do all "
    "the work in that database, using the hold option if that requires several calls",
)
NESTED_REFUSAL: Final = Problem(
    "wrong-context",
    "a nested transaction asks for SERIALIZABLE, but joins a transaction that is not serializable: set it on the "
    "outermost one. To use that level in only one database, ask for it in a local transaction or on the "
    "route",
)


def check_route(route: Route, method: str, path: str) -> None:
    """Raise ValueError unless the route's options allow it to join a serializable transaction.

    The route must declare SERIALIZABLE itself, because raising its level automatically could break a correct handler.
    For example, a handler at READ COMMITTED may lock a row and then read, expecting to see everything that was
    committed before it got the lock. At SERIALIZABLE, PostgreSQL would give it an older snapshot, and would not detect
    the conflict with writers that still use the weaker level.
    """
    if route.get("independent"):
        raise ValueError(INDEPENDENT_REFUSAL)
    if route.get("isolation") != "SERIALIZABLE":
        raise ValueError(
            Problem(
                "not-serializable",
                f"the transaction is serializable, but {method} {path} does not declare that level. In PostgreSQL, "
                "first move every writer of the route's tables to SERIALIZABLE, with retries, including ordinary "
                "requests and jobs; otherwise the route can miss their writes. Only then give the route "
                "isolation='SERIALIZABLE'. See docs/guides/isolation.md",
            )
        )


def check_confirmation(request: Request, target: str, status: int, response_header: ReceiptsHeader | None) -> None:
    """Prevent a serializable request from committing if a response to one of its calls lacks the confirmation.

    This applies to every response, including errors and redirects. ``target`` is the URL that was called.
    ``response_header`` is the response's parsed Concordat-Receipts header, or None if that header is missing or
    invalid.
    """
    if not request.header.serializable:
        return

    # A service never reports writes together with an error status, so this combination means that a gateway changed the
    # status. The library discards the receipts of a failed call. The service's branches will therefore be rolled back,
    # and its confirmation no longer counts.
    receipts_are_discarded = response_header and response_header.has_writes and status >= 400
    if response_header and response_header.serializable and not receipts_are_discarded:
        return

    if not response_header:
        advice = (
            "A gateway, a router or a service without the library sent the response. Raise an error; after a redirect, "
            "call the final URL; or make the call in concordat.outside() if its work may commit independently"
        )
    elif request.header.tickets is None:
        # The transaction does not use holds, so the service had to roll back its branch when the call failed.
        advice = (
            "Raise an error, or set the hold option on the caller's transaction (hold=True), which lets a service keep "
            "the reads of a failed call"
        )
    else:
        # A hold normally keeps a failed call's branch open. The advice lists the cases in which it cannot:
        # - Holds are disabled in the service.
        # - The call is part of a cycle: A calls B, which calls back into A.
        # - The service had to roll back work in downstream services.
        advice = (
            "Raise an error. A service cannot keep the reads of a failed call if it has max holds set to 0, if the "
            "call loops back to a waiting service, or if its own calls have written data"
        )

    problem = f"the response does not confirm that the service's reads will be validated ({target}: {status})"
    forbid_success(request, f"{problem}. {advice}")


def forbid_success(request: Request, problem: str) -> None:
    """Make the run roll back if this request later reports success. ``problem`` goes into the error message.

    The run is not failed immediately, because the application will usually raise its own error after the failed call,
    and that error is more useful. The functions in ``before_vote`` run only when a request is about to succeed.
    """
    request.has_unvalidated_reads = True
    message = Problem("not-serializable", f"a serializable transaction cannot continue after this call: {problem}")
    request.state.before_vote.append(lambda: request.state.forbid(message))


def confirms_level(request: Request, keeps_work: bool) -> bool:
    """Return whether a service may put the confirmation in its response to this request.

    ``keeps_work`` is True if the request's branches were prepared, or stay open in a hold to be prepared later. Their
    reads are validated in both cases.

    If ``keeps_work`` is False, the request was rolled back, so its reads will never be validated. The service may then
    send the confirmation only if there is nothing to validate, meaning that the request used no database and called no
    service.

    If one of the request's own calls returned without the confirmation, the result is always False, because the
    request's response may be based on unvalidated reads.
    """
    had_work = bool(request.schedulers) or request.called
    return request.header.serializable and not request.has_unvalidated_reads and (keeps_work or not had_work)
