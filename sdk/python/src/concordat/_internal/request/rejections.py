"""Logs the requests that lack a required transaction (L4), and those whose transaction is refused.

A call that has lost its transaction gets status 400, and callers rarely show that response's body. Anyone can send such
requests, so the log is bounded.
"""

import re

from ..log import logger
from ..wire.names import ID
from ..wire.problem import Problem
from ..wire.reason import printable
from .log_limit import LogLimit


class RejectionLog:
    """Logs each method and path, and each refused transaction, once a minute."""

    def __init__(self) -> None:
        self._limit = LogLimit()
        self._refusals = LogLimit()

    def add_refusal(self, header: str, problem: Problem) -> None:
        """Log why the service does not join the transaction that a header names. The header may be forged."""
        claimed = header.partition(":")[0]
        id = claimed if re.fullmatch(ID, claimed) else "?"
        if self._refusals.admits(id):
            logger.warning("transaction %s is refused: %s", id, Problem(problem.name, printable(problem.message)))

    def add(self, method: str, path: str) -> None:
        route = f"{method} {path}"[:200]
        if not self._limit.admits(route):
            return

        logger.warning(
            "%r was rejected, because it requires a transaction and has no Concordat-Transaction header. Usually the "
            "caller is outside a transaction function, uses a client that is not wrapped for this host, or has lost "
            "its context on another thread; or a proxy drops the header. This is logged at most once a "
            "minute [transaction-required]",
            route,
        )
