"""Which local transactions are open around a call or a callback."""

from __future__ import annotations

from contextvars import ContextVar

entered_scopes: ContextVar[tuple[Scope, ...]] = ContextVar("concordat_scopes", default=())


class Scope:
    """The extent of a local transaction or savepoint. If it rolls back, the calls made inside it must not commit."""

    def __init__(self, open_scopes: set[Scope]) -> None:
        """It is one of the request's ``open_scopes`` until ``close``."""
        self._open_scopes = open_scopes
        self.rolled_back = False
        self.has_branches = False  # a call has returned receipts, or a payload was added
        open_scopes.add(self)
        self.enter()

    def enter(self) -> None:
        """Note that this thread or task, and those that it starts, work inside the scope."""
        entered = entered_scopes.get()
        if self not in entered:
            entered_scopes.set((*self._open_scopes.intersection(entered), self))

    def for_savepoint(self) -> Scope:
        """Open the scope of a savepoint in this transaction."""
        return Scope(self._open_scopes)

    def close(self) -> None:
        self._open_scopes.discard(self)
