"""Chooses a run's wait policy and its lock wait (L5).

The cluster detects deadlocks, so most runs have no lock timeout in the database. Their *lock wait* only tells the
agents when they may end a wait that could be part of a deadlock. On a contended row, however, deadlocks follow each
other faster than they can be detected. After a run has lost one, transactions with the same name therefore give up much
sooner for a while. Their waits grow with a transaction's age, so that an older transaction wins in the end.
"""

import random
import time

from ..wire.names import MAX_TIMEOUT
from ..wire.signing import Waits


class Deadlocks:
    """The names of transactions of which a run has ended with a deadlock or a lock timeout in the last 10 s."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    def __contains__(self, name: str) -> bool:
        return self._until.get(name, 0) > time.monotonic()

    def add(self, name: str) -> None:
        # Copy on write, so that no lock is needed. If a race loses a name, its next conflict adds it again.
        now = time.monotonic()
        self._until = {other: until for other, until in self._until.items() if until > now} | {name: now + 10}


def choose_waits(may_retry: bool, probably_deadlocks: bool, follows_slow_statement: bool) -> Waits:
    if not may_retry:
        return Waits.LONG
    # A statement that is slow for another reason than a lock would fail every short run.
    return Waits.SHORT if probably_deadlocks and not follows_slow_statement else Waits.LIMITED


def choose_lock_wait(waits: Waits, timeout: float, age: float) -> float:
    """Return the lock wait in seconds. ``age`` is the time since the transaction's first run started."""
    # The jitter makes one side of an undetected deadlock give up first, so that the other survives.
    match waits:
        case Waits.LONG:
            return timeout * random.uniform(0.25, 0.5)
        case Waits.LIMITED:
            return min(random.uniform(1, 1.5), timeout / 2)
        case Waits.SHORT:
            return min((0.010 + 0.003 * age) * random.uniform(0.5, 1.5), MAX_TIMEOUT)
