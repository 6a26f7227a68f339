"""The concurrency limits of a client's transaction names (L18). All times are in seconds.

A run that finds a connection pool exhausted is rolled back and retried, which adds load to a system that already has
too much. Once that happens, the client limits the number of concurrent runs with that name, so that the excess waits
before it takes any locks. See docs/design/libraries/caller.md for the reasons behind each adjustment of the limit.
"""

import math
import sys
import threading
import time
from collections import OrderedDict
from concurrent.futures import Future
from dataclasses import dataclass

from ..context import ENCLOSED, context
from ..log import logger
from ..runtime import Runtime
from ..wire.errors import OverloadedError
from ..wire.problem import Problem
from .counts import Unreported

# Submitted transactions share one name. They use no pool that could report exhaustion, so their limit is finite from
# the start. Each costs the cluster a TLS handshake, so the limit grows back slowly, in 34 s.
SUBMITTED = "(submitted)"
_SUBMITTED_LIMIT = 32  # twice the branches that an agent runs at a time by default
_SUBMITTED_GROWTH_STEP = 7

_MIN_LIMIT = 4
_WINDOW = 8  # the number of commits in the moving average of their durations
_MIN_TOLERANCE = 0.25  # how far that average may exceed its baseline without counting as slow
_MAX_TOLERANCE = 0.5  # the same, for transactions that take long
_ASSUMED_BASELINE = 0.5  # used if a resource is exhausted before the baseline is known
_FAST_FOR = 2  # how long fast commits count as evidence against congestion
_GROWTH_STEP = 2  # n of these after a decrease, the limit has grown by 2ⁿ - 1
_LONG_LEADER_WAIT = 2  # a longer wait for a leader leaves a backlog
_WARNING_INTERVAL = 60


@dataclass(eq=False)
class Permit:
    """Allows one run to execute. The run records its result in the permit before releasing it."""

    limit: _Limit
    granted_at: float = 0
    committed: bool = False
    exhausted: str = ""  # describes the resource that the run found exhausted, if any


class Limiter:
    """Grants permits to the threads and tasks of one process."""

    def __init__(self) -> None:
        self.unreported = Unreported()
        self._mutex = threading.Lock()
        self._limits: dict[str, _Limit] = {}  # only for the names that have a run in progress
        self._rejected = 0  # the runs that were not admitted, of all names
        self._quiet_until = -math.inf

    async def acquire(self, runtime: Runtime, name: str, leader_wait: float, max_wait: float) -> Permit:
        """Return a permit for a run that has spent ``leader_wait`` on finding the leader.

        Raise OverloadedError if none is free within ``max_wait``.
        """
        with self._mutex:
            now = time.monotonic()
            limit = self._limits.get(name) or self._limits.setdefault(name, _Limit(name))
            if leader_wait > _LONG_LEADER_WAIT:  # the runs that arrived during the outage must not all begin at once
                limit.decrease(_MIN_LIMIT, "the cluster had no responsive leader", now)
            limit.grant_waiting(now)  # the limit may have grown

            # A transaction inside another one must not wait: the outer one holds locks, and perhaps the last permit.
            permit = Permit(limit)
            if limit.has_room(now) or context.get() is ENCLOSED:
                limit.grant(permit, now)
                return permit

            granted = limit.waiting[permit] = Future[None]()
            value = limit.value(now)
            if warning_is_due := now >= self._quiet_until:
                self._quiet_until = now + _WARNING_INTERVAL

        try:
            if warning_is_due:
                logger.warning(
                    "limiting the concurrency of the transaction %s to %d (this client has rejected %d runs so far). "
                    "The cause: %s; see docs/operate/runbook.md#overload [overloaded]",
                    name,
                    value,
                    self._rejected,
                    limit.resource,
                )
            await self._wait(runtime, limit, granted, now + max_wait)
        except BaseException:
            self.release(permit)
            raise
        return permit

    async def _wait(self, runtime: Runtime, limit: _Limit, granted: Future[None], deadline: float) -> None:
        while True:
            await runtime.until(granted, min(_GROWTH_STEP, deadline - time.monotonic()))
            if granted.done():
                return

            with self._mutex:
                now = time.monotonic()
                if now >= deadline:
                    self._rejected += 1
                    raise OverloadedError(
                        Problem(
                            "overloaded",
                            "the transaction was not started, because its concurrency limit was reached; try again "
                            f"later. The cause: {limit.resource}",
                        )
                    )
                limit.grant_waiting(now)  # the limit grows even if no run arrives or ends

    def release(self, permit: Permit) -> None:
        """Adjust the limit to the result of the permit's run, and let waiting runs begin."""
        limit = permit.limit
        with self._mutex:
            if limit.waiting.pop(permit, None):
                return

            now = time.monotonic()
            limit.adjust(permit, now)
            limit.running -= 1
            limit.grant_waiting(now)
            if not limit.running:
                del self._limits[limit.name]


class _Limit:
    """The state of one transaction name. The limiter's mutex guards it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.running = 0
        self.waiting: OrderedDict[Permit, Future[None]] = OrderedDict()  # oldest first
        self.resource = "too many submitted transactions were in progress"  # or the cause of the last decrease

        self._initial = _SUBMITTED_LIMIT if name == SUBMITTED else math.inf
        self._base = self._initial  # the limit, without its growth since the last decrease
        self._commits = 0  # counted up to _WINDOW
        self._average = 0.0  # the average duration of the runs that committed
        self._baseline = math.inf  # the lowest average so far
        self._fast_until = self._decreased_at = -math.inf

    def value(self, now: float) -> float:
        """Return the limit.

        After a decrease, it grows back exponentially. That growth depends only on the time, so nothing but a new
        exhaustion can keep the limit low.
        """
        if self._base >= self._initial:
            return self._base

        steps = (now - self._decreased_at) / (_SUBMITTED_GROWTH_STEP if self.name == SUBMITTED else _GROWTH_STEP)
        growth = math.pow(2, steps) - 1 if steps < sys.float_info.max_exp else math.inf
        return min(self._base + growth, self._initial)

    def has_room(self, now: float) -> bool:
        return self.running + 1 <= self.value(now)

    def grant(self, permit: Permit, now: float) -> None:
        self.running += 1
        permit.granted_at = now

    def grant_waiting(self, now: float) -> None:
        while self.waiting and self.has_room(now):
            permit, granted = self.waiting.popitem(last=False)
            self.grant(permit, now)
            granted.set_result(None)

    def adjust(self, permit: Permit, now: float) -> None:
        """Change the limit at the end of the permit's run, which still counts as running."""
        if permit.exhausted and math.isinf(self._baseline):
            self._baseline = _ASSUMED_BASELINE  # one that is measured from now on would include the queuing
        if permit.committed:
            self._record_commit(now - permit.granted_at, now)

        # Fast commits show that the other runs are not queuing for an exhausted resource. It may be the pool of a
        # single tenant.
        commits_are_fast = now < self._fast_until
        if permit.exhausted and not commits_are_fast:
            self.decrease(min(self.value(now), self.running) - 1, permit.exhausted, now)
        elif not permit.exhausted and commits_are_fast and self.waiting:
            self._base += 1

    def decrease(self, to: float, resource: str, now: float) -> None:
        self._base = max(_MIN_LIMIT, to)
        self._decreased_at = now
        self.resource = resource

    def _record_commit(self, took: float, now: float) -> None:
        """Update the moving average of the time that a successful run takes, and decide whether that is fast."""
        self._commits = min(self._commits + 1, _WINDOW)
        self._average += (took - self._average) / self._commits
        if self._commits == _WINDOW:
            self._baseline = min(self._baseline, self._average)

        is_fast = self._average < self._baseline + min(max(self._baseline, _MIN_TOLERANCE), _MAX_TOLERANCE)
        self._fast_until = now + _FAST_FOR if is_fast else now
