"""Callbacks that wait for the outcome of a distributed transaction (L7).

A request collects the callbacks that its handler registers. If the service keeps its work open for further calls (a
*hold*), the hold stores them until that work is prepared or rolled back.
"""

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from ..log import logger


@dataclass(frozen=True)
class PendingCallback:
    """A callback registered with ``after_commit`` or ``after_rollback``."""

    call: Callable[[], Awaitable[None]]
    on_rollback: bool
    undone: bool = False  # an enclosing local transaction rolled back, so treat the outcome as a rollback


async def run_callbacks(callbacks: Iterable[PendingCallback], committed: bool, id: str) -> None:
    """Run the callbacks that match the outcome, in registration order. Exceptions are logged."""
    for callback in callbacks:
        # Run rollback callbacks if their work was undone, locally or globally, and commit callbacks if it was not.
        if callback.on_rollback != (callback.undone or not committed):
            continue

        try:
            await callback.call()
        except Exception:
            outcome = "committed" if committed else "was rolled back"
            logger.exception("transaction %s %s, but a callback failed [callback-failed]", id, outcome)
