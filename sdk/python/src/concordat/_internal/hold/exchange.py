"""Delivers one HTTP request of a run: it is sent again until a process runs its handler (H4 and H7)."""

from __future__ import annotations

import random
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Generic, TypeVar

from ..branch.state import RunState
from ..runtime import Runtime, resolve
from ..wire.errors import ConflictError, MissingReceiptError, RollbackOnlyError, SecondCallError
from ..wire.failure import CONFLICT_KINDS, Failure, lost_hold
from ..wire.names import PARTICIPANT, milliseconds
from ..wire.reason import printable
from ..wire.response import ReceiptsHeader
from ..wire.signing import RUN_HEADER, TRANSACTION_HEADER, TransactionHeader
from ..wire.trace import missing_trace_headers

R = TypeVar("R")

_MAX_MISSES = 256
_MAX_CONNECT_FAILURES = 16  # in a row, after which the whole service counts as down


@dataclass(frozen=True)
class Transmission:
    """What an adapter must send once, without following a redirect."""

    headers: dict[str, str]
    """The headers to set. Set them on a copy, if the application could send its request again."""
    timeout: float
    """The seconds after which a response is of no use."""
    ends_hold: bool = False
    """Send OPTIONS to the same URL instead, with no body and only these headers. The call has long returned then."""


@dataclass(frozen=True)
class Answer(Generic[R]):
    """The response to a Transmission, whose body is still unread."""

    response: R
    status: int
    receipts: str | None
    """The header Concordat-Receipts, with repeated ones joined by commas."""
    read: Callable[[], bytes | Awaitable[bytes]]
    """Returns the body. Like ``close``, it is called only if the application does not get the response."""
    close: Callable[[], object]


async def discard(answer: Answer[Any], read: bool = True) -> str:
    """Close a response that the application does not get, and return the start of its body."""
    body = b""
    with suppress(Exception):  # the body only explains an error
        try:
            body = await resolve(answer.read()) if read else b""
        finally:
            await resolve(answer.close())
    return printable(body[:2048].decode(errors="replace"))


def _refusal(answer: Answer[Any]) -> ReceiptsHeader | None:
    """A service without our key cannot sign. So anyone can send a refusal, and nothing but its reason is read."""
    header = ReceiptsHeader.parse(answer.receipts) if answer.status == 403 else None
    return ReceiptsHeader("refused", reason=header.reason) if header and header.value == "refused" else None


def _is_outage(answer: Answer[Any]) -> bool:
    """Return whether the service could not take part. Status 500 does not say that: many services decline with it."""
    return bool(_refusal(answer)) or answer.status in (502, 503, 504)


class UndeliverableError(Exception):
    def __init__(self, failure: Failure) -> None:
        self.failure = failure


@dataclass(frozen=True)
class Exchange:
    runtime: Runtime  # of the HTTP client, which may differ from that of the request
    method: str
    url: str
    headers: Mapping[str, str]  # the application's
    transmit: Callable[[Transmission], Any]
    repeatable: bool
    is_connect_error: Callable[[Exception], bool] | None

    @property
    def target(self) -> str:
        """The URL for error messages, without its secrets."""
        return re.sub(r"(?<=//)[^/?]*@|\?.*", "", self.url)

    async def send_once(self, transmission: Transmission) -> Answer[Any]:
        answer: Answer[Any] = await resolve(self.transmit(transmission))
        return answer

    async def send(
        self, state: RunState, header: TransactionHeader, deadline: float
    ) -> tuple[Answer[Any], ReceiptsHeader | None]:
        """Return the final answer and its header, if that is valid. The deadline is a time of time.monotonic."""
        headers = {**(self.headers if header.end else {}), **missing_trace_headers(self.headers)}
        if header.tickets is not None:
            headers[RUN_HEADER] = f"{state.id}:{state.run}"

        patience = (time.monotonic() + deadline) / 2
        misses: list[str] = []
        rejections = 0
        while True:
            answer, receipts = await self._send_until_connected(state, header, headers, deadline)

            verdict, _, holder = (receipts.value if receipts else "").partition(" ")
            if (answer.status, verdict) == (421, "elsewhere") and header.tickets:
                await discard(answer)
                misses.append(holder)
                await self._after_miss(len(misses), deadline)
            elif (answer.status, verdict) == (429, "busy"):
                await discard(answer)
                rejections += 1
                await self._after_rejection(rejections, patience)
            else:
                if _is_outage(answer) or (receipts and receipts.unavailable):
                    state.unavailable = True
                return answer, receipts

            # A balancer that chooses a replica for each connection would send every try to the same one.
            is_stuck = misses[-3:] == [holder] * 3 or rejections >= 2
            if is_stuck:
                headers["Connection"] = "close"

    async def _send_until_connected(
        self, state: RunState, header: TransactionHeader, headers: dict[str, str], deadline: float
    ) -> tuple[Answer[Any], ReceiptsHeader | None]:
        """Skip the dead replicas that a load balancer may choose while the run has a hold."""
        patience = (time.monotonic() + deadline) / 2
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
                may_repeat = header.tickets and failures < _MAX_CONNECT_FAILURES and time.monotonic() < patience
                if may_repeat and self.is_connect_error and self.is_connect_error(error):
                    continue
                raise
            return answer, _refusal(answer) or ReceiptsHeader.parse(signature.verify_response(answer.receipts or ""))

    async def _after_miss(self, misses: int, deadline: float) -> None:
        if misses >= _MAX_MISSES or time.monotonic() >= deadline:
            message = (
                f"{misses} tries have not reached the replica that holds this transaction's work at {self.target}. Its "
                f"process has ended, or the load balancer must hash the header {RUN_HEADER}, or two services have the "
                "same name"
            )
            raise UndeliverableError(lost_hold(message))
        if misses >= 32:
            await self.runtime.sleep(random.uniform(0, 0.002))

    async def _after_rejection(self, rejections: int, patience: float) -> None:
        if not self.repeatable or time.monotonic() >= patience:
            message = f"the service is busy: it is stopping, or has no free thread for this transaction ({self.target})"
            raise UndeliverableError(Failure(ConflictError, message))
        await self.runtime.sleep(min(0.001 * 2 ** min(rejections, 6), 0.05) * random.uniform(0.5, 1.5))

    def failure(self, answer: Answer[Any], receipts: ReceiptsHeader | None) -> Failure | None:
        """Return the failure of the run that the service reports, if any."""
        source = f"{self.target} has answered with status {answer.status}"
        if _refusal(answer):
            return Failure(RollbackOnlyError, f"{source}, and refused the transaction")
        if not receipts or receipts.value.split(" ")[0] != "failed":
            return None

        kind, _, detail = receipts.value.removeprefix("failed ").partition(" ")
        if kind == "second-call" and re.fullmatch(PARTICIPANT, detail):
            return Failure(SecondCallError, f"{source} to a second call to participant {detail}", participant=detail)

        failure = Failure(RollbackOnlyError, f"{source} and '{receipts.value}'", participant=receipts.participant)
        if kind == "conflict":
            failure.kind, failure.conflict = ConflictError, detail if detail in CONFLICT_KINDS else ""
        elif kind == "missing-receipt":
            failure.kind = MissingReceiptError
        return failure
