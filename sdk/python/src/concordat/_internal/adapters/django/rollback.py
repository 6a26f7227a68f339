"""The rollback counterpart of Django's ``on_commit``.

When no distributed transaction is active, ``concordat.after_rollback`` waits for the enclosing ``atomic`` block
instead. Django has no rollback hooks, so the library records the callbacks here, along with the rollbacks that it
observes.
"""

import itertools
from collections.abc import Callable, Iterable
from dataclasses import dataclass

_positions = itertools.count()


@dataclass
class _Hook:
    callback: Callable[[], None]
    savepoints: set[str | None]  # the savepoints that were open when the hook was added
    # True once the transaction, or one of those savepoints, has been rolled back.
    undone: bool = False


class RollbackHooks:
    """The rollback hooks of one transaction. Like Django's commit hooks, they run once autocommit is restored."""

    def __init__(self) -> None:
        self.position = next(_positions)  # orders transactions by when they began
        self._hooks: list[_Hook] = []

    def add(self, callback: Callable[[], None], savepoints: Iterable[str | None]) -> None:
        self._hooks.append(_Hook(callback, set(savepoints)))

    def note_rollback(self, savepoint: str | None = None) -> None:
        """Record a confirmed rollback to a savepoint or, if ``savepoint`` is None, of the whole transaction."""
        for hook in self._hooks:
            hook.undone |= savepoint is None or savepoint in hook.savepoints

    def run(self) -> None:
        for hook in self._hooks:
            if hook.undone:
                hook.callback()
