"""Prepares or rolls back holds in the services that this process has called.

A service with a *hold* leaves its database transaction open for further calls, and responds with a *ticket* that
identifies the work so far. After the last call, the library sends the service an OPTIONS request with the latest
tickets, and gets back receipts for the prepared branches. After a failure, a similar request *drops* the hold, which
rolls it back. See rule H5 in docs/design/libraries/hold.md.

A run may continue after a drop. Suppose that a call in the hold reads a balance at an isolation level that prevents
lost updates (a *protected read*). The hold is then dropped, and a later call writes the new balance. That write would
be in a new transaction, and could overwrite a concurrent update unnoticed. The response to a drop therefore lists the
databases with protected reads, and the run fails if it writes to one of them.
"""

import re
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from ..branch.scope import RunState
from ..runtime import Runtime
from ..wire.errors import RollbackOnlyError
from ..wire.failure import Failure, lost_hold
from ..wire.names import Tickets
from ..wire.problem import Problem
from .exchange import Exchange, UndeliverableError, discard

# Adds the receipts and tickets from a response to the current request.
Keep = Callable[[list[str], Tickets], None]

# The request that ends a hold reuses the first call's headers, because a gateway needs the same credentials and routing
# information. The headers below are omitted, because they apply only to the original call.
_PER_CALL_HEADERS = re.compile(
    r"content-.*|transfer-encoding|trailer|expect|(repr-)?digest|if-.*|range|.*idempotency.*"
    r"|x-(http-)?method(-override)?|trace(parent|state)|concordat-.*",
    re.IGNORECASE,
)


class RemoteHold:
    """A hold in another service, as seen by the request that started the hold."""

    def __init__(self, name: str, first_ticket: str, exchange: Exchange) -> None:
        """``name`` is the service's name. ``exchange`` is the first call, whose URL and HTTP client are reused."""
        self._name = name
        self._first_ticket = first_ticket
        headers = {name: value for name, value in exchange.headers.items() if not _PER_CALL_HEADERS.fullmatch(name)}
        self._exchange = replace(exchange, method="OPTIONS", headers=headers)

    async def prepare(self, state: RunState, tickets: Tickets | None, keep: Keep) -> None:
        """Ask the service to prepare its hold. Pass the resulting receipts to ``keep``, or record a failure."""
        try:
            # An asynchronous HTTP client must run on its own event loop, and a blocking one on a thread.
            failure = await state.runtime.delegate(self._exchange.runtime, self._prepare(state, tickets, keep))
        except UndeliverableError as error:
            failure = error.failure
        except Exception as error:
            # Report only the exception's type, and do not chain it: error messages from ``requests`` include the query
            # string, which may contain secrets.
            problem = f"{self._exchange.target} did not respond to the prepare request: {type(error).__name__}"
            failure = lost_hold(problem)

        if failure and state.remaining() > 0:  # otherwise the cause is the run's timeout
            state.fail(failure)

    async def _prepare(self, state: RunState, tickets: Tickets | None, keep: Keep) -> Failure | None:
        """Send the prepare request. Return the failure, or None on success."""
        header = replace(state.header, tickets=tickets, end="prepare")
        answer, outcome = await self._exchange.send(state, header, state.expires)
        body = await discard(answer, read=outcome is not None or answer.status >= 400)
        if failure := self._exchange.failure(answer, outcome):
            reason = outcome.reason if outcome else ""
            failure.extend(f": {reason or body}")
            return failure

        receipts = outcome.receipts(header) if outcome else None
        if outcome and receipts is not None and answer.status < 400:
            if header.serializable and not outcome.serializable:
                problem = (
                    f"the service {self._exchange.target} prepared its work without confirming that it is serializable"
                )
                return Failure(RollbackOnlyError, Problem("not-serializable", f"{problem}: upgrade its library"))
            keep(receipts, outcome.tickets)
            return None

        # The response did not come from the service's library. A 5xx status suggests an outage, so report a conflict,
        # which can be retried. Any other status points to a configuration error.
        problem = f"{self._exchange.target} answered the prepare request with status {answer.status}"
        if answer.status >= 500:
            return lost_hold(problem)
        advice = (
            "a gateway, a router, or a CORS or authentication handler around the middleware responded instead. "
            "Configure it to forward OPTIONS requests with the Concordat-Transaction header"
        )
        return Failure(
            RollbackOnlyError,
            Problem("hold-not-prepared", f"the prepare request did not reach the library ({problem}): {advice}"),
        )

    async def drop(self, state: RunState, runtime: Runtime, deadline: float) -> set[str] | None:
        """Ask the service to roll back its hold.

        Return the participants in which the hold had protected reads, or None if the service did not confirm the
        rollback.
        """
        header = replace(state.header, tickets={self._name: self._first_ticket}, end="drop")

        async def send() -> set[str] | None:
            answer, outcome = await self._exchange.send(state, header, deadline)
            await discard(answer, read=outcome is not None)

            # The value "none" (no receipts) confirms the rollback.
            return set(outcome.reads) if outcome and outcome.value == "none" else None

        # Errors can be ignored. If the service is unreachable, the agents terminate the hold's database sessions when
        # the run ends, which releases its locks (H8).
        with suppress(Exception):
            return await runtime.delegate(self._exchange.runtime, send())
        return None


async def drop_and_continue(state: RunState, holds: list[RemoteHold], runtime: Runtime) -> None:
    """Drop holds in a run that will continue, and record the databases in which they made protected reads.

    Each hold is removed from the list. Stop early if the run fails.
    """
    while holds and state.may_commit():
        reads = await holds.pop().drop(state, runtime, state.expires)
        if reads is None:  # without the list of reads, a lost update could go undetected (L3)
            state.fail(lost_hold("a service did not confirm the rollback of a failed call"))
        else:
            state.protected_reads.update(reads)


async def drop_holds(state: RunState, holds: list[RemoteHold]) -> None:
    """Drop holds without recording their protected reads, and empty the list. Spend at most 1 s in total."""
    deadline = time.monotonic() + 1
    while holds:
        share = (deadline - time.monotonic()) / len(holds)  # a hung service must not use up the others' time
        await holds.pop().drop(state, state.runtime, time.monotonic() + share)
