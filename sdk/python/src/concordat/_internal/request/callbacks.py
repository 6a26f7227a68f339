"""The callbacks of after_commit and after_rollback, apart from what a request knows about them (L7)."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from ._runtime import Asyncio, Callback, wait_for

logger = logging.getLogger("concordat")

# Outside a run, each of these gets a callback, and whether that is for a rollback. It returns True if a local
# transaction of its framework is open around the running code, and has taken the callback.
followers: list[Callable[[Callable[[], None], bool], bool]] = []


@dataclass(frozen=True)
class PendingCallback:
    """It waits for the outcome of a run."""

    call: Callable[[], Awaitable[None]]
    on_rollback: bool
    undone: bool = False  # a local transaction around it was rolled back, which no later commit changes


async def run_callbacks(callbacks: Iterable[PendingCallback], committed: bool, id: str) -> None:
    """Call those that fit the outcome, in order."""
    for callback in callbacks:
        if callback.on_rollback != (callback.undone or not committed):
            continue

        try:
            await callback.call()
        except Exception:
            outcome = "has committed" if committed else "was rolled back"
            logger.exception("transaction %s %s, but a callback has failed", id, outcome)


def call_now(callback: Callback) -> Awaitable[object] | None:
    """Call back outside a run. If this thread has an event loop, an async callback starts as a task."""
    if not inspect.isawaitable(value := callback()):
        return None

    try:
        runtime = Asyncio()
    except RuntimeError:  # this thread has no event loop
        runtime = None
    if runtime:
        return runtime.spawn(wait_for(value))
    asyncio.run(wait_for(value))
    return None


def follow_local_transaction(callback: Callback, on_rollback: bool) -> bool:
    """Outside a run, let a callback wait for the local transaction around this call. Return False if there is none."""

    def call() -> None:
        try:
            call_now(callback)
        except Exception:
            logger.exception("a callback of a local transaction has failed")

    return any(follow(call, on_rollback) for follow in followers)
