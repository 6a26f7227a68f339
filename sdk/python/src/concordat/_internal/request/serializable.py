"""A serializable run may commit only if all its reads belong to branches that have a receipt (L17).

But a service rolls back the branches of a failed call, and its caller may still act on the answer, as in "GET gives
404, so POST". So a service confirms the level only in a response whose reads will all be validated. Whoever gets a
response without that confirmation can no longer succeed, and confirms nothing itself. The same rule catches a gateway's
own answer, and a library that does not know the level.
"""

from __future__ import annotations

from typing import Final

from ..wire.response import ReceiptsHeader
from .request import Request
from .route import Route

PAYLOAD_REFUSAL: Final = (
    "a serializable transaction cannot have a payload, because nothing would validate its reads: run SQL on a wrapped "
    "database instead, or ask for a weaker level"
)
INDEPENDENT_REFUSAL: Final = (
    "a serializable transaction cannot have independent work, because two branches in one database could not be "
    "ordered: remove the declaration (the route's option independent, or concordat.independent()), and let one service "
    "do all the work in that database, with the option hold if it takes several calls"
)
NESTED_REFUSAL: Final = (
    "a nested transaction asks for SERIALIZABLE, but joins a transaction that is not serializable: set it "
    "on the outermost one. For that level in one database only, ask for it in a local transaction or for the route"
)


def check_route(route: Route, method: str, path: str) -> None:
    """Raise a ValueError unless the route can join a serializable run.

    Raising its level instead could break a handler that is correct at READ COMMITTED, because the service's ordinary
    requests would keep theirs.
    """
    if route.get("independent"):
        raise ValueError(INDEPENDENT_REFUSAL)
    if route.get("isolation") != "SERIALIZABLE":
        raise ValueError(
            f"the transaction is serializable, but {method} {path} does not declare that level. In PostgreSQL, first "
            "move every writer of the route's tables to SERIALIZABLE, with retries, including ordinary requests and "
            "jobs; otherwise the route can miss their writes. Only then give the route isolation='SERIALIZABLE'. See "
            "docs/guides/isolation.md"
        )


def check_confirmation(request: Request, target: str, status: int, outcome: ReceiptsHeader | None) -> None:
    """Apply that rule to a response that the application gets, or whose redirect its client follows."""
    if not request.header.serializable:
        return

    # If a gateway has turned a success into a failure, the work that the service has counted on is ignored.
    ignores_work = outcome and outcome.has_writes and status >= 400
    if outcome and outcome.serializable and not ignores_work:
        return

    if not outcome:
        advice = (
            "A gateway, a router or a service without the library has answered. Raise an error; after a redirect, call "
            "the final URL; or make the call in concordat.outside() if its work may commit alone"
        )
    elif request.header.tickets is None:
        advice = (
            "Raise an error, or set the option hold on the caller's transaction (hold=True), with which a service "
            "keeps the reads of a failed call"
        )
    else:
        advice = (
            "Raise an error. A service cannot keep the reads of a failed call if it has max holds 0, "
            "if the call is a call-back, or if its own calls have written"
        )

    problem = f"the response does not confirm that the service's reads will be validated ({target}: {status})"
    forbid_success(request, f"{problem}. {advice}")


def forbid_success(request: Request, problem: str) -> None:
    """Record that the application has got an answer which may rest on reads that nothing validates.

    A request that fails anyway keeps its own error.
    """
    request.has_unvalidated_reads = True
    message = f"a serializable transaction cannot go on after this call: {problem}"
    request.state.before_vote.append(lambda: request.state.forbid(message))


def confirms_level(request: Request, keeps_work: bool) -> bool:
    """Return whether the response of a request that has ended may confirm the level.

    ``keeps_work`` says that its receipts and tickets cover the request's branches and calls. Otherwise those were
    rolled back, and there must have been none.
    """
    had_work = bool(request.schedulers) or request.called
    return request.header.serializable and not request.has_unvalidated_reads and (keeps_work or not had_work)
