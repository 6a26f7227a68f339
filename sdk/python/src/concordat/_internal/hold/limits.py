"""Caps the number of holds, so that threads and connections remain available for other requests (H7).

A *hold* keeps a database transaction open between calls. It occupies a pooled connection and keeps its row locks for
all that time, and it needs a free server thread for its next call. Without limits, holds could exhaust the pool, or
deadlock with the requests that wait for their locks.
"""

import functools
import threading
import time
from collections.abc import Callable

from ..branch.driver import Lease
from ..branch.pool import Database
from ..branch.scope import RunState
from ..wire.errors import ConflictError
from ..wire.failure import EXHAUSTED, Failure
from ..wire.problem import Problem

_MAX_HOLDS_WITHOUT_POOL_LIMIT = 8


class ThreadBudget:
    """Admission control that keeps one of the server's threads free.

    If every thread were waiting for a row locked by a hold, the call that would release the lock could never be served.
    """

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._holds: set[object] = set()  # each hold reserves a thread until it ends
        self._requests: set[object] = set()  # transactional requests that are not part of a hold

    def admit_hold(self, key: object, threads: float) -> bool:
        """Reserve a thread for a new hold, until ``release(key)``. Return False if none can be spared.

        ``threads`` is the number of threads in the server.
        """
        with self._mutex:
            if admitted := self._has_room(threads):
                self._holds.add(key)
        return admitted

    def admit_request(self, key: object, threads: float, other_worker_holds: bool) -> bool:
        """Reserve a thread for a request that is not part of a hold. Return False if none can be spared.

        If there are no holds, no thread needs to stay free, so the request is always admitted. Holds in another worker
        process count too, because this process needs a thread to forward their calls.
        """
        with self._mutex:
            if admitted := self._has_room(threads) or not (self._holds or other_worker_holds):
                self._requests.add(key)
        return admitted

    def release(self, key: object) -> None:
        with self._mutex:
            self._holds.discard(key)
            self._requests.discard(key)

    def _has_room(self, threads: float) -> bool:
        """Return whether a thread would still be free after admitting one more hold or request."""
        return len(self._holds) + len(self._requests) + 1 < threads


@functools.cache
def budget_of(process: int) -> ThreadBudget:
    """Return the budget for a process id. All services in a process share the server's threads."""
    return ThreadBudget()


def lease_for_hold(
    state: RunState, database: Database, max_holds: int | None, lease: Callable[[float], Lease], seconds: float
) -> Lease:
    """Wait until the pool is below its limit of held branches, and acquire a connection, all within ``seconds``.

    ``lease`` is the function that takes a connection from the pool. If the pool stays at its limit for too long, the
    run fails with a conflict.
    """
    deadline = time.monotonic() + seconds
    size = database.pool_size()
    if size == 1:
        raise state.forbid(
            Problem(
                "holds-not-supported",
                "this service cannot hold transactions open, because its pool has only one connection, which ordinary "
                "requests need too: raise the pool's size (pool_size in SQLAlchemy, max_size in "
                "Django)",
            )
        )

    # ``held_branches`` acts as a semaphore with ``limit`` slots. The future that ``join`` returns completes when this
    # branch gets a slot, and the branch keeps that slot until its connection returns to the pool.
    limit = max_holds or (size * 3 // 4 if size else _MAX_HOLDS_WITHOUT_POOL_LIMIT)
    slot = database.held_branches.join(limit)
    try:
        if not slot.done():
            database.wait(slot, seconds)
        if not slot.done():
            state.check()
            message = Problem(
                "pool-exhausted",
                f"the pool was at its max holds limit ({limit}) for {seconds:.1f} s: raise its size or max_holds",
            )
            raise state.fail(Failure(ConflictError, message, None, EXHAUSTED))
        taken = lease(max(0.001, deadline - time.monotonic()))
    except BaseException:
        database.held_branches.leave(slot)
        raise

    taken.after_return = lambda: database.held_branches.leave(slot)
    return taken
