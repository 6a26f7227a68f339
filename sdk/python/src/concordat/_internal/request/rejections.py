"""Logs the requests that lack a required transaction (L4).

A call that has lost its transaction gets status 400, and callers rarely show that response's body. Anyone can send such
requests, so the log is bounded.
"""

import math
import time

from ..log import logger

_MAX_PER_MINUTE = 10


class RejectionLog:
    """Logs each method and path once a minute. It has no lock, because a race only adds a line."""

    def __init__(self) -> None:
        self._since = -math.inf  # when the current minute began
        self._logged: set[str] = set()

    def add(self, method: str, path: str) -> None:
        route, now = f"{method} {path}"[:200], time.monotonic()
        if now - self._since >= 60:
            self._since, self._logged = now, set()
        if route in self._logged or len(self._logged) >= _MAX_PER_MINUTE:
            return

        self._logged.add(route)
        logger.warning(
            "%r was rejected, because it requires a transaction and has no Concordat-Transaction header. Usually the "
            "caller is outside a transaction function, uses a client that is not wrapped for this host, or has lost "
            "its context on another thread; or a proxy drops the header. This is logged at most once a "
            "minute [transaction-required]",
            route,
        )
