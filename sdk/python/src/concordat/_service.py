"""The part of the middleware that does not depend on a framework (L2)."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from ._errors import ConflictError, SecondCallError
from ._request import ID, LONG_WAIT, MAX_TIMEOUT, RECEIPTS_HEADER, TRANSACTION_HEADER, Request, current, logger
from ._runtime import Backoff, Runtime

if TYPE_CHECKING:
    from ._branch import Branch

REQUIRED: Final = f"this route requires a transaction, and the request has no header {TRANSACTION_HEADER}"
MAX_HELD: Final = 1 << 20


@dataclass
class Reply:
    """A response of the middleware itself."""

    status: int
    text: str
    receipts: str | None = None

    @property
    def body(self) -> bytes:
        return f"concordat: {self.text}\n".encode()

    @property
    def headers(self) -> list[tuple[str, str]]:
        headers = [("Content-Type", "text/plain; charset=utf-8"), ("Content-Length", str(len(self.body)))]
        return [*headers, (RECEIPTS_HEADER, self.receipts)] if self.receipts else headers


class Handling(Request):
    """The request of a handler."""

    def __init__(self, runtime: Runtime, id: str, run: str, timeout: float, lock_timeout: float) -> None:
        super().__init__(runtime, id, run, timeout, f"its timeout, of which this service had {timeout:g} s")
        self.required = False
        self.header = "none"  # the receipts, once it has ended
        self._lock_timeout = lock_timeout

    def lock_timeout(self, first: bool) -> float:
        if first or self._lock_timeout < LONG_WAIT:
            return self._lock_timeout
        return self.brief_wait(age=0)

    async def end(self, status: int | None) -> Reply | None:
        """Prepare or roll back, and return what replaces the response, if anything does.

        The status is None if the handler has raised.
        """
        return await self.runtime.shield(self._end(status))

    async def _end(self, status: int | None) -> Reply | None:
        succeeded = status is not None and status < 400
        used = [branch for branch in list(self.branches.values()) if hasattr(branch, "lease")]
        if succeeded and self.required and not used:
            self.forbid(
                "the route requires a transaction, but has used no wrapped database,"
                " so its work may have been committed alone: was its context lost?"
            )
        if succeeded and self.callbacks and not used:
            self.forbid("a service learns the outcome from its database: use one, or move the callback to the caller")
        watched = used[0] if self.callbacks and used else None
        if await self.vote(succeeded, watched=watched):
            await self.close()
            if receipts := self.all_receipts():
                self.header = " ".join([str(len(receipts)), *receipts])
            if watched:
                self.runtime.spawn(self._watch(watched))
        if not self.failure:
            return Reply(500, "the handler has failed", self.header) if status is None else None
        self.header = self.failure.header
        if self.failure.kind is not ConflictError:
            logger.warning("transaction %s cannot commit: %s", self.id, self.failure.message)
        if status is not None and not succeeded:
            return None
        contended = self.failure.kind in (ConflictError, SecondCallError)
        return Reply(409 if contended else 500, self.failure.message, self.header)

    async def _watch(self, branch: Branch) -> None:
        backoff = Backoff(self.runtime, self.expires + 60, longest=1)
        while await backoff.pause():
            try:
                outcome = await branch.run(branch.outcome)
            except Exception:
                logger.debug("transaction %s: cannot ask for the outcome", self.id, exc_info=True)
                continue
            if outcome == "committed":
                await self.run_callbacks()
            if outcome != "prepared":
                return
        logger.warning("transaction %s: the outcome is still unknown, so its callbacks are dropped", self.id)


def check_limit(max_timeout: float) -> float:
    if not 0 < max_timeout <= MAX_TIMEOUT:
        raise ValueError(f"max_timeout is {max_timeout}, and must be above 0 and at most {MAX_TIMEOUT:g} seconds")
    return max_timeout


def accept(runtime: Runtime, header: str, max_timeout: float) -> Handling | Reply:
    """Begin the request of a transaction header. Repeated headers arrive joined by commas."""
    name, *parameters = (part.strip() for part in header.split(";"))
    values = {key: value for key, _, value in (parameter.partition("=") for parameter in parameters)}
    times = [values.get(key, "10000") for key in ("timeout", "lock-timeout")]
    match = re.fullmatch(f"({ID}):([A-Za-z0-9]{{8,15}})", name)
    if "," in header or not match or not all(re.fullmatch("[0-9]{1,5}", t) and 0 < int(t) <= 60000 for t in times):
        return Reply(
            400, f"send one header {TRANSACTION_HEADER}: ID:RUN;timeout=MS;lock-timeout=MS, with 1 to 60000 ms"
        )
    return Handling(runtime, match[1], match[2], min(int(times[0]) / 1000, max_timeout), int(times[1]) / 1000)


def require() -> bool:
    """Mark the current request as one that must use a database. Return False if there is none."""
    request = current()
    if isinstance(request, Handling):
        request.required = True
    return request is not None
