import asyncio
import random
import selectors
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest

from concordat import OverloadedError
from concordat._internal.caller.limiter import SUBMITTED, Limiter
from concordat._internal.runtime import Asyncio, Threads, drive

HOUR = 3600
INCIDENT_LENGTH = 5


class Skipping(selectors.SelectSelector):
    """Advances a virtual clock whenever the event loop would wait for a timer."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        assert timeout is not None, "no task can continue"
        self.now += timeout
        return []


@pytest.fixture
def virtual_loop(monkeypatch: pytest.MonkeyPatch) -> Iterator[asyncio.AbstractEventLoop]:
    selector = Skipping()
    with closing(asyncio.SelectorEventLoop(selector)) as loop:
        monkeypatch.setattr(loop, "time", lambda: selector.now)
        monkeypatch.setattr("concordat._internal.caller.limiter.time", SimpleNamespace(monotonic=loop.time))
        yield loop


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
    for _ in range(32):
        drive(limiter.acquire(Threads(), SUBMITTED, 0, 0))
    with pytest.raises(OverloadedError):
        drive(limiter.acquire(Threads(), SUBMITTED, 0, 0))


def test_limit_of_submitted_transactions_returns_to_its_initial_value() -> None:
    limit = drive(Limiter().acquire(Threads(), SUBMITTED, HOUR, 0)).limit
    assert limit.value(time.monotonic() + 60) == 32


def test_growth_does_not_overflow() -> None:
    limit = drive(Limiter().acquire(Threads(), "name", HOUR, 0)).limit
    assert limit.has_room(time.monotonic() + HOUR)


@pytest.mark.parametrize("incident", ["outage", "full pool"])
@pytest.mark.parametrize("failure", ["early", "late", "timeout"])  # the first two are the application's own errors
@pytest.mark.parametrize("failing", [0.1, 1])
@pytest.mark.parametrize("per_second", [5, 20])
@pytest.mark.parametrize(("shortest", "longest", "timeout"), [(0.1, 0.3, 10), (1, 4, 10), (5, 30, 60)])
def test_limit_lasts_only_as_long_as_its_evidence(
    virtual_loop: asyncio.AbstractEventLoop,
    shortest: float,
    longest: float,
    timeout: float,
    per_second: int,
    failing: float,
    failure: str,
    incident: str,
) -> None:
    limiter, now, choose = Limiter(), virtual_loop.time, random.Random(1)
    delays = []  # the times at which a run stopped waiting

    async def run(took: float, commits: bool) -> None:
        leader_wait = max(INCIDENT_LENGTH - now(), 0) if incident == "outage" else 0
        await asyncio.sleep(leader_wait)

        arrived = now()
        try:
            permit = await limiter.acquire(Asyncio(), "name", leader_wait, timeout / 2)
        except OverloadedError:
            return
        finally:
            if now() > arrived:
                delays.append(now())

        if now() + 1 <= INCIDENT_LENGTH:
            took, commits, permit.exhausted = 1, False, "pool"
        await asyncio.sleep(took)
        permit.committed = commits
        limiter.release(permit)

    async def traffic() -> None:
        runs = []
        while now() < INCIDENT_LENGTH + 75:
            took, commits = choose.uniform(shortest, longest), choose.random() >= failing
            if not commits:
                took = {"early": 0.05, "late": took, "timeout": timeout}[failure]
            runs.append(asyncio.create_task(run(took, commits)))
            await asyncio.sleep(1 / per_second)
        await asyncio.gather(*runs)

    virtual_loop.run_until_complete(traffic())
    assert delays, "the incident started no limit"
    assert max(delays) <= INCIDENT_LENGTH + 60


def test_warning_repeats_each_minute(virtual_loop: asyncio.AbstractEventLoop, caplog: pytest.LogCaptureFixture) -> None:
    limiter = Limiter()

    async def outages() -> None:
        for _ in range(4 + 150):  # all but the first four are rejected after a second
            with suppress(OverloadedError):
                await limiter.acquire(Asyncio(), "checkout", leader_wait=HOUR, max_wait=1)

    virtual_loop.run_until_complete(outages())
    for rejected, warning in zip([0, 60, 120], caplog.messages, strict=True):
        assert f"checkout to 4 (this client has rejected {rejected} runs" in warning
