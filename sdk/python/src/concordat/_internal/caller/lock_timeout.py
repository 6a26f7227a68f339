"""How long a run waits for a lock (L9)."""

import random
import time

from ..wire.names import MAX_TIMEOUT


class Deadlocks:
    """The names of a client's transactions that probably deadlock: a long lock wait has timed out in the last 10 s."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    def __contains__(self, name: str) -> bool:
        return self._until.get(name, 0) > time.monotonic()

    def add(self, name: str) -> None:
        # Threads need no lock for a copy. A name that a race loses comes back with its next timeout.
        now = time.monotonic()
        self._until = {other: until for other, until in self._until.items() if until > now} | {name: now + 10}


def choose_lock_timeout(timeout: float, age: float, may_retry: bool, probably_deadlocks: bool) -> tuple[float, bool]:
    """Return the seconds, and whether their expiry suggests a deadlock. ``age`` counts from the first run."""
    # A run must wait in the database's queue, or it never gets a popular row. But no database sees a deadlock
    # across two databases, and only a lock timeout ends one. The jitter lets one side survive.
    if not may_retry:
        return timeout * random.uniform(0.25, 0.5), False
    if probably_deadlocks:
        return min((0.010 + 0.003 * age) * random.uniform(0.5, 1.5), MAX_TIMEOUT), False
    return min(random.uniform(1, 1.5), timeout / 2), True
