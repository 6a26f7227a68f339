"""The concurrency limits of a client's transaction names (L18). All times are in seconds.

A run that finds a connection pool exhausted is rolled back and retried, which adds load to a system that already has
too much. Once that happens, the client limits the number of concurrent runs with that name, so that the excess waits
before it takes any locks. See docs/design/libraries/caller.md for the reasons behind each adjustment of the limit.
"""

from __future__ import annotations

import math
import threading
import time
from collections import OrderedDict
from concurrent.futures import Future
from dataclasses import dataclass

from ..context import ENCLOSED, context
from ..log import logger
from ..runtime import Runtime
from ..wire.errors import OverloadedError

# Submitted transactions share one name. They use no pool that could report exhaustion, so their limit is finite from
# the start.
SUBMITTED = "(submitted)"
_SUBMITTED_LIMIT = 256

_MIN_LIMIT = 4
_PROBE_INCREMENT = 0.05  # the increase for each commit while the resource is congested
_WINDOW = 8  # the number of commits in the moving average of their durations
_MIN_TOLERANCE = 0.25  # how far that average may exceed its baseline without counting as slow
_MAX_TOLERANCE = 0.5  # the same, for transactions that take long
_ASSUMED_BASELINE = 0.5  # used if a resource is exhausted before the baseline is known
_FAST_FOR = 2  # how long fast commits count as evidence against congestion
_CONGESTED_FOR = 5  # how long the limit grows slowly after a decrease
_STALL_TIMEOUT = 1  # the limit grows if no run ends for this long
_WARNING_GAP = 60  # the time without waiting runs after which the warning is repeated
_LONG_WAIT = 2  # a longer wait for a leader, or a later failure, suggests overload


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
        self._mutex = threading.Lock()
        self._limits: dict[str, _Limit] = {}  # only for the names that have a run in progress
        self._quiet_until = -math.inf

    async def acquire(self, runtime: Runtime, name: str, leader_wait: float, max_wait: float) -> Permit:
        """Return a permit for a run that has spent ``leader_wait`` on finding the leader.

        Raise OverloadedError if none is free within ``max_wait``.
        """
        with self._mutex:
            limit = self._limits.get(name) or self._limits.setdefault(name, _Limit(name))
            if leader_wait > _LONG_WAIT:  # the runs that arrived during the outage must not all begin at once
                limit.decrease(_MIN_LIMIT, "the cluster had no responsive leader")

            # A transaction inside another one must not wait: the outer one holds locks, and perhaps the last permit.
            permit = Permit(limit)
            if limit.has_room or context.get() is ENCLOSED:
                limit.grant(permit)
                return permit

            granted = limit.waiting[permit] = Future[None]()
            starts_to_limit = time.monotonic() > self._quiet_until
            self._quiet_until = time.monotonic() + _WARNING_GAP

        try:
            if starts_to_limit:
                logger.warning(
                    "limiting the concurrency of the transaction %s, because a resource was exhausted: %s; see "
                    "docs/operate/runbook.md#overload",
                    name,
                    limit.resource,
                )
            await self._wait(runtime, limit, granted, time.monotonic() + max_wait)
        except BaseException:
            self.release(permit)
            raise
        return permit

    async def _wait(self, runtime: Runtime, limit: _Limit, granted: Future[None], deadline: float) -> None:
        while True:
            await runtime.until(granted, min(_STALL_TIMEOUT, deadline - time.monotonic()))
            if granted.done():
                return
            if time.monotonic() >= deadline:
                raise OverloadedError(
                    "the transaction was not started, because its concurrency limit was reached; try again later. "
                    f"The exhausted resource: {limit.resource}"
                )
            with self._mutex:
                limit.grow_if_stalled()

    def release(self, permit: Permit) -> None:
        """Adjust the limit to the result of the permit's run, and let waiting runs begin."""
        limit = permit.limit
        with self._mutex:
            if limit.waiting.pop(permit, None):
                return

            limit.adjust(permit, time.monotonic())
            limit.running -= 1
            limit.grant_waiting()
            if not limit.running:
                del self._limits[limit.name]


class _Limit:
    """The state of one transaction name. The limiter's mutex guards it."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.running = 0
        self.waiting: OrderedDict[Permit, Future[None]] = OrderedDict()  # oldest first
        self.resource = "the connections to the cluster"  # describes the exhaustion behind the last decrease

        self._value = self._initial = _SUBMITTED_LIMIT if name == SUBMITTED else math.inf
        self._commits = 0  # counted up to _WINDOW
        self._average = 0.0  # the average duration of the runs that committed
        self._baseline = math.inf  # the lowest average so far
        self._fast_until = self._congested_until = self._stalls_at = -math.inf

    @property
    def has_room(self) -> bool:
        return self.running + 1 <= self._value

    def grant(self, permit: Permit) -> None:
        self.running += 1
        permit.granted_at = time.monotonic()

    def grant_waiting(self) -> None:
        while self.waiting and self.has_room:
            permit, granted = self.waiting.popitem(last=False)
            self.grant(permit)
            granted.set_result(None)

    def adjust(self, permit: Permit, now: float) -> None:
        """Change the limit at the end of the permit's run, which still counts as running."""
        self._stalls_at = now + _STALL_TIMEOUT
        if permit.exhausted and math.isinf(self._baseline):
            self._baseline = _ASSUMED_BASELINE  # one that is measured from now on would include the queuing

        took = now - permit.granted_at
        if permit.committed:
            self._record_commit(took, now)
        elif math.isfinite(self._value) and took > _LONG_WAIT:
            permit.exhausted = permit.exhausted or self.resource  # the overload continues, but now causes timeouts

        # A full pool would have been reported again by now, but an overloaded cluster only gets slower.
        congestion_is_over = now > self._congested_until and self.name != SUBMITTED
        commits_are_fast = now < self._fast_until
        if permit.exhausted:
            # Fast commits show that the other runs are not queuing for this resource. It may be the pool of a single
            # tenant.
            if not commits_are_fast:
                self.decrease(min(self._value, self.running) - 1, permit.exhausted)
        elif self._value >= self._initial:
            if commits_are_fast and self.waiting:
                self._value += 1
        elif commits_are_fast or congestion_is_over:
            self._value += 1
        elif permit.committed:
            self._value += _PROBE_INCREMENT

    def decrease(self, to: float, resource: str) -> None:
        self._value = max(_MIN_LIMIT, to)
        self._congested_until = time.monotonic() + _CONGESTED_FOR
        self.resource = resource

    def _record_commit(self, took: float, now: float) -> None:
        """Update the moving average of the time that a successful run takes, and decide whether that is fast."""
        self._commits = min(self._commits + 1, _WINDOW)
        self._average += (took - self._average) / self._commits
        if self._commits == _WINDOW:
            self._baseline = min(self._baseline, self._average)

        is_fast = self._average < self._baseline + min(max(self._baseline, _MIN_TOLERANCE), _MAX_TOLERANCE)
        self._fast_until = now + _FAST_FOR if is_fast else now

    def grow_if_stalled(self) -> None:
        """Admit more runs if those in progress are stuck.

        They may be waiting for a hung service, or for something that a waiting caller holds.
        """
        if time.monotonic() >= self._stalls_at:
            self._stalls_at = time.monotonic() + _STALL_TIMEOUT
            # Submitted transactions may be stalled by the handshakes of their own new connections.
            self._value += _MIN_LIMIT if self.name == SUBMITTED else self._value
            self.grant_waiting()
