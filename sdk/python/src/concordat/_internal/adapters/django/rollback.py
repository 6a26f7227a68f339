"""The counterpart of ``on_commit`` that Django lacks. ``concordat.after_rollback`` needs it outside a run."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from dataclasses import dataclass

_positions = itertools.count()


@dataclass
class _Hook:
    callback: Callable[[], None]
    savepoints: set[str | None]  # that were open
    undone: bool = False


class RollbackHooks:
    """Those of one transaction. Like Django's own hooks, they run when the connection is in autocommit mode again."""

    def __init__(self) -> None:
        self.position = next(_positions)  # a later transaction has a higher one
        self._hooks: list[_Hook] = []

    def add(self, callback: Callable[[], None], savepoints: Iterable[str | None]) -> None:
        self._hooks.append(_Hook(callback, set(savepoints)))

    def note_rollback(self, savepoint: str | None = None) -> None:
        """Note that the database has confirmed a rollback: to a savepoint, or else of the whole transaction."""
        for hook in self._hooks:
            hook.undone |= savepoint is None or savepoint in hook.savepoints

    def run(self) -> None:
        for hook in self._hooks:
            if hook.undone:
                hook.callback()
