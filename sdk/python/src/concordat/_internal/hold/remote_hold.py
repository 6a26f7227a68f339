"""A hold in another service, as the request that began it sees it. That request must end it (H5)."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace

from ._delivery import Delivery, UndeliverableError, discard
from ._errors import RollbackOnlyError
from ._request import Failure, Request, lost_hold
from ._runtime import Runtime

# A gateway needs the first call's credentials and routing headers again. But these describe only that call.
_OF_ONE_CALL = re.compile(
    r"content-.*|transfer-encoding|trailer|expect|(repr-)?digest|if-.*|range|.*idempotency.*"
    r"|x-(http-)?method(-override)?|trace(parent|state)|concordat-.*",
    re.IGNORECASE,
)


class RemoteHold:
    def __init__(self, name: str, first_ticket: str, delivery: Delivery) -> None:
        self._name = name
        self._first_ticket = first_ticket
        headers = {name: value for name, value in delivery.headers.items() if not _OF_ONE_CALL.fullmatch(name)}
        self._delivery = replace(delivery, method="OPTIONS", headers=headers)

    async def prepare(self, request: Request) -> None:
        """Exchange the ticket for receipts, or record a failure."""
        try:
            failure = await request.runtime.delegate(self._delivery.runtime, self._prepare(request))
        except UndeliverableError as error:
            failure = error.failure
        except Exception as error:
            # Only its type, and not as the cause: the message of requests has the URL with its query string.
            problem = f"{self._delivery.target} has not answered the request to prepare: {type(error).__name__}"
            failure = lost_hold(problem)

        if failure and request.remaining() > 0:  # otherwise the cause is the run's timeout
            request.fail(failure)

    async def _prepare(self, request: Request) -> Failure | None:
        header = replace(request.header, tickets=request.tickets, end="prepare")
        answer, outcome = await self._delivery.send(request, header, request.expires)
        body = await discard(answer, read=outcome is not None or answer.status >= 400)
        if failure := self._delivery.failure(answer, outcome):
            reason = outcome.reason if outcome else ""
            return replace(failure, message=f"{failure.message}: {reason or body}")

        receipts = outcome.receipts(header) if outcome else None
        if outcome and receipts is not None and answer.status < 400:
            request.keep(receipts, outcome.tickets)
            return None

        problem = f"{self._delivery.target} has answered the request to prepare with status {answer.status}"
        if answer.status >= 500:
            return lost_hold(problem)
        advice = "gateways and routers must pass OPTIONS requests and their headers to the service"
        return Failure(RollbackOnlyError, f"{problem} but without receipts: {advice}")

    async def drop(self, request: Request, runtime: Runtime, deadline: float) -> set[str] | None:
        """Ask the service to roll back. Return where that has ended protected reads, or None if it has not told."""
        header = replace(request.header, tickets={self._name: self._first_ticket}, end="drop")

        async def send() -> set[str] | None:
            answer, outcome = await self._delivery.send(request, header, deadline)
            await discard(answer, read=outcome is not None)
            return set(outcome.reads) if outcome and outcome.value == "none" else None

        with suppress(Exception):  # the agents end the hold's sessions when the run ends (H8)
            return await runtime.delegate(self._delivery.runtime, send())
        return None
