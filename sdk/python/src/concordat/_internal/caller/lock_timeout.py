"""Chooses how long a transaction's statements wait for locks (L5).

A transaction that can be retried normally waits for about a second. If that wait times out, the library suspects a
deadlock, and transactions with the same name temporarily use much shorter timeouts. Those timeouts grow with a
transaction's age, so that an older transaction wins in the end.
"""

import random
import time

from ..wire.names import MAX_TIMEOUT


class Deadlocks:
    """The names of transactions suspected of deadlocking, because a long lock wait timed out in the last 10 s."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    def __contains__(self, name: str) -> bool:
        return self._until.get(name, 0) > time.monotonic()

    def add(self, name: str) -> None:
        # Copy on write, so that no lock is needed. If a race loses a name, its next timeout adds it again.
        now = time.monotonic()
        self._until = {other: until for other, until in self._until.items() if until > now} | {name: now + 10}


def choose_lock_timeout(timeout: float, age: float, may_retry: bool, probably_deadlocks: bool) -> tuple[float, bool]:
    """Return the lock timeout in seconds, and whether reaching it suggests a deadlock.

    ``age`` is the time since the transaction's first run started.
    """
    # The timeout must be long enough to get through the lock queue of a contended row. But it is also the only way to
    # break a deadlock across databases, which no single database can detect. The jitter makes one side time out first,
    # so that the other survives.
    if not may_retry:
        return timeout * random.uniform(0.25, 0.5), False
    if probably_deadlocks:
        return min((0.010 + 0.003 * age) * random.uniform(0.5, 1.5), MAX_TIMEOUT), False
    return min(random.uniform(1, 1.5), timeout / 2), True
