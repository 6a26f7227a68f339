"""Logs the requests that lack a required transaction (L4).

A call that has lost its transaction gets status 400, and callers rarely show that response's body. Anyone can send such
requests, so the log is bounded.
"""

from ..log import logger
from .log_limit import LogLimit


class RejectionLog:
    """Logs each method and path once a minute."""

    def __init__(self) -> None:
        self._limit = LogLimit()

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
