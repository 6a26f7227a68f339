"""Callbacks that wait for the outcome of a run. A request collects them, and a hold keeps them between calls (L7)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from ..log import logger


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
