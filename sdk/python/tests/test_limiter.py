import asyncio

import pytest

from concordat import OverloadedError
from concordat._internal.caller.limiter import SUBMITTED, Limiter, Permit
from concordat._internal.runtime import Asyncio, Threads, drive

HOUR = 3600


def test_cancelled_wait_leaves_no_state() -> None:
    async def scenario() -> None:
        permits = [await limiter.acquire(Asyncio(), "name", leader_wait=HOUR, max_wait=0) for _ in range(4)]
        waiter = asyncio.create_task(limiter.acquire(Asyncio(), "name", leader_wait=0, max_wait=HOUR))
        await asyncio.sleep(0)  # lets the task join the queue
        waiter.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiter

        for permit in permits:
            limiter.release(permit)

    limiter = Limiter()
    asyncio.run(scenario())
    assert not limiter._limits


def test_submitted_transactions_are_limited_from_the_start() -> None:
    limiter = Limiter()
    for _ in range(256):
        drive(limiter.acquire(Threads(), SUBMITTED, 0, 0))
    with pytest.raises(OverloadedError):
        drive(limiter.acquire(Threads(), SUBMITTED, 0, 0))


def test_slow_cluster_does_not_restore_the_limit_of_submitted_transactions() -> None:
    first = drive(Limiter().acquire(Threads(), SUBMITTED, 0, 0))
    limit, began = first.limit, first.granted_at
    limit.decrease(20, "an outage")
    limit.grow_if_stalled()

    limit.running = 100
    limit.adjust(Permit(limit, began, exhausted="a timeout"), began)
    for _ in range(100):
        limit.adjust(Permit(limit, began, committed=True), began + HOUR)

    limit.running = 30
    assert not limit.has_room
