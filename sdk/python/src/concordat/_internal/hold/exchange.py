"""Delivers an HTTP request within a run, resending it if it reaches the wrong replica (H4) or a busy one (H7).

A service may be keeping the run's database transaction open from an earlier call (a *hold*). Only one replica has that
connection, and the request identifies that replica with a *ticket* from the earlier response. Any other replica
responds with status 421, which counts as a *miss*. A replica that is stopping or has no free thread responds with 429.
No handler has run in either case, so it is safe to resend the request.
"""

import random
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from ..branch.scope import RunState
from ..runtime import Runtime, resolve
from ..wire.errors import ConflictError, MissingReceiptError, RollbackOnlyError, SecondCallError
from ..wire.failure import CONFLICT_KINDS, EXHAUSTED, Failure, conflict, lost_hold
from ..wire.names import PARTICIPANT, milliseconds
from ..wire.problem import Problem
from ..wire.reason import printable
from ..wire.response import ReceiptsHeader
from ..wire.signing import RUN_HEADER, TRANSACTION_HEADER, TransactionHeader
from ..wire.trace import missing_trace_headers

# After this many misses, the hold is considered lost.
_MAX_MISSES = 256
_MAX_CONNECT_FAILURES = 16  # after this many consecutive failures, the whole service is considered down


@dataclass(frozen=True)
class Transmission:
    """Describes a request that the adapter must send exactly once, without following redirects."""

    headers: dict[str, str]
    """The headers to set. Copy the request object first if the application might reuse it."""
    timeout: float
    """How long to wait for the response, in seconds."""
    ends_hold: bool = False
    """If True, send an OPTIONS request to the original call's URL, with no body and no headers except ``headers``.

    This request ends the hold, and is sent after the original call has returned to the application.
    """


@dataclass(frozen=True)
class Answer[R]:
    """The response to a Transmission. Its body must not have been read yet."""

    response: R
    status: int
    receipts: str | None
    """The value of the Concordat-Receipts header. Join repeated headers with commas."""
    read: Callable[[], bytes | Awaitable[bytes]]
    """Returns the body. ``read`` and ``close`` are called only for responses that the application never receives."""
    close: Callable[[], object]


async def discard(answer: Answer[Any], read: bool = True) -> str:
    """Close a response that will not be passed to the application, and return the beginning of its body."""
    body = b""
    with suppress(Exception):  # the body is needed only for error messages
        try:
            body = await resolve(answer.read()) if read else b""
        finally:
            await resolve(answer.close())
    return printable(body[:2048].decode(errors="replace"))


def _refusal(answer: Answer[Any]) -> ReceiptsHeader | None:
    """Return the receipts header if the service refused the transaction, or None otherwise.

    Refusals are unsigned, because the service may not have our key. Anyone could forge one, so every parameter except
    the reason and the error's name is ignored.
    """
    header = ReceiptsHeader.parse(answer.receipts) if answer.status == 403 else None
    if not header or header.value != "refused":
        return None
    return ReceiptsHeader("refused", reason=header.reason, error_name=header.error_name)


def _is_outage(answer: Answer[Any]) -> bool:
    """Return whether the service was unavailable.

    Status 500 does not count, because many services use it for ordinary business errors.
    """
    return bool(_refusal(answer)) or answer.status in (502, 503, 504)


class UndeliverableError(Exception):
    """No replica accepted the request, and the library has stopped resending it."""

    def __init__(self, failure: Failure) -> None:
        self.failure = failure


@dataclass(frozen=True)
class Exchange:
    """One HTTP request, together with the adapter's function for sending it."""

    runtime: Runtime  # the HTTP client's runtime (threads or asyncio), which may differ from the calling code's
    method: str
    url: str
    headers: Mapping[str, str]  # the headers set by the application
    transmit: Callable[[Transmission], Any]
    # Whether ``transmit`` can be called again, which requires the request body to be in memory.
    repeatable: bool
    is_connect_error: Callable[[Exception], bool] | None

    @property
    def target(self) -> str:
        """The URL without credentials or query string, for use in error messages."""
        return re.sub(r"(?<=//)[^/?]*@|\?.*", "", self.url)

    async def send_once(self, transmission: Transmission) -> Answer[Any]:
        answer: Answer[Any] = await resolve(self.transmit(transmission))
        return answer

    async def send(
        self, state: RunState, header: TransactionHeader, deadline: float
    ) -> tuple[Answer[Any], ReceiptsHeader | None]:
        """Return the final response and its receipts header, which is None if missing or invalid.

        The deadline is a ``time.monotonic()`` value.
        """
        # The request that ends a hold (``header.end``) is built from scratch, so the application's headers must be
        # copied into it.
        headers = {**(self.headers if header.end else {}), **missing_trace_headers(self.headers)}
        if header.tickets is not None:
            # A load balancer can hash this header to send all of a run's calls to the same replica.
            headers[RUN_HEADER] = f"{state.id}:{state.run}"

        # Wait for a busy service for at most half of the remaining time. ``misses`` lists the replicas that responded
        # with 421, and ``rejections`` counts the 429 responses.
        give_up_at = (time.monotonic() + deadline) / 2
        misses: list[str] = []
        rejections = 0
        while True:
            answer, receipts = await self._send_until_connected(state, header, headers, deadline)

            # The status alone could come from the application or a gateway. Only the signed header, "elsewhere REPLICA"
            # or "busy", proves that no handler ran.
            verdict, _, holder = (receipts.value if receipts else "").partition(" ")
            if (answer.status, verdict) == (421, "elsewhere") and header.tickets:
                await discard(answer)
                misses.append(holder)
                await self._after_miss(len(misses), deadline)
            elif (answer.status, verdict) == (429, "busy"):
                await discard(answer)
                rejections += 1
                await self._after_rejection(rejections, give_up_at)
            else:
                if _is_outage(answer) or (receipts and receipts.unavailable):
                    state.unavailable = True
                return answer, receipts

            # Three misses in a row at one replica, or repeated rejections, suggest that the load balancer picks a
            # replica per connection. Close the connection after each response, so that the load balancer picks again.
            is_stuck = misses[-3:] == [holder] * 3 or rejections >= 2
            if is_stuck:
                headers["Connection"] = "close"

    async def _send_until_connected(
        self, state: RunState, header: TransactionHeader, headers: dict[str, str], deadline: float
    ) -> tuple[Answer[Any], ReceiptsHeader | None]:
        """Sign and send the request, and verify the response header.

        If the run has holds and no connection can be established, try again. The load balancer may have picked a dead
        replica, while the replica with the hold is still alive.
        """
        give_up_at = (time.monotonic() + deadline) / 2
        failures = 0
        while True:
            remaining = milliseconds(state.remaining())
            value, signature = replace(header, timeout_ms=remaining).sign(state.keys[0], self.method)
            timeout = max(0.001, deadline - time.monotonic())
            transmission = Transmission({**headers, TRANSACTION_HEADER: value}, timeout, bool(header.end))

            try:
                answer = await self.send_once(transmission)
            except Exception as error:
                failures += 1
                may_repeat = header.tickets and failures < _MAX_CONNECT_FAILURES and time.monotonic() < give_up_at
                if may_repeat and self.is_connect_error and self.is_connect_error(error):
                    continue
                raise
            return answer, _refusal(answer) or ReceiptsHeader.parse(signature.verify_response(answer.receipts or ""))

    async def _after_miss(self, misses: int, deadline: float) -> None:
        """Raise UndeliverableError if it is time to give up looking for the replica with the hold."""
        if misses >= _MAX_MISSES or time.monotonic() >= deadline:
            message = Problem(
                "holder-unreachable",
                f"{misses} attempts failed to reach the replica that holds this transaction's work at {self.target}. "
                f"Either that replica has stopped, the load balancer does not hash the {RUN_HEADER} header, or two "
                "services have the same name",
            )
            failure = lost_hold(message.message)
            failure.adopt_name(message.name)
            raise UndeliverableError(failure)

        # Add jitter, because concurrent calls can fall into lockstep at a round-robin load balancer and keep missing.
        if misses >= 32:
            await self.runtime.sleep(random.uniform(0, 0.002))

    async def _after_rejection(self, rejections: int, give_up_at: float) -> None:
        """Back off after status 429. Raise UndeliverableError if the request cannot be resent in time."""
        if not self.repeatable or time.monotonic() >= give_up_at:
            message = Problem(
                "service-busy",
                f"the service is busy: it is stopping, or has no free thread for this transaction ({self.target})",
            )
            raise UndeliverableError(Failure(ConflictError, message, None, EXHAUSTED))
        await self.runtime.sleep(min(0.001 * 2 ** min(rejections, 6), 0.05) * random.uniform(0.5, 1.5))

    def failure(self, answer: Answer[Any], receipts: ReceiptsHeader | None) -> Failure | None:
        """Return the failure reported in the service's response, if any, under the name that the service gave it."""
        failure = self._reported_failure(answer, receipts)
        if failure and receipts:
            failure.adopt_name(receipts.error_name)
        return failure

    def _reported_failure(self, answer: Answer[Any], receipts: ReceiptsHeader | None) -> Failure | None:
        source = f"{self.target} responded with status {answer.status}"
        if _refusal(answer):
            return Failure(RollbackOnlyError, Problem("service-failed", f"{source}, and refused the transaction"))
        if not receipts or receipts.value.split(" ")[0] != "failed":
            return None

        # The value has the form "failed KIND DETAIL", as in "failed conflict deadlock". The kind "second-call" means
        # that the run already has a branch in the database that DETAIL names.
        kind, _, detail = receipts.value.removeprefix("failed ").partition(" ")
        if kind == "second-call" and re.fullmatch(PARTICIPANT, detail):
            return Failure(
                SecondCallError,
                Problem("second-call", f"{source} to a second call to participant {detail}"),
                participant=detail,
            )

        message = f"{source} and '{receipts.value}'"
        if kind == "conflict":
            failure = conflict(detail if detail in CONFLICT_KINDS else "", message)
        elif kind == "missing-receipt":
            failure = Failure(MissingReceiptError, Problem("missing-receipt", f"{message}"))
        else:
            failure = Failure(RollbackOnlyError, Problem("service-failed", f"{message}"))
        failure.participant = receipts.participant
        return failure
