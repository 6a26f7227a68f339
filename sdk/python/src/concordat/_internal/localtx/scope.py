"""Tracks which local transactions enclose an outgoing call or the registration of a callback.

Suppose a handler begins its own (*local*) transaction, calls a service that writes, and then rolls back. The rollback
cannot undo the service's write, so the whole distributed transaction must fail. Similarly, an ``after_commit`` callback
that was registered inside the local transaction must not run.
"""

from contextvars import ContextVar

# The scopes that enclose the running thread or task. In contrast, a request's ``open_scopes`` covers all its threads.
entered_scopes: ContextVar[tuple[Scope, ...]] = ContextVar("concordat_scopes", default=())


class Scope:
    """The lifetime of a local transaction or savepoint. If it rolls back, calls made inside it must not commit."""

    def __init__(self, open_scopes: set[Scope]) -> None:
        """Open and enter the scope. It stays in the request's ``open_scopes`` until ``close`` is called."""
        self._open_scopes = open_scopes
        self.rolled_back = False
        # True if, while this scope was open, a called service wrote or a payload was added.
        self.has_remote_writes = False
        open_scopes.add(self)
        self.enter()

    def enter(self) -> None:
        """Record that the current thread or task, and any that inherit its context, run inside this scope."""
        entered = entered_scopes.get()
        if self not in entered:
            # Drop the scopes that have been closed since, so that the tuple does not keep growing.
            entered_scopes.set((*self._open_scopes.intersection(entered), self))

    def for_savepoint(self) -> Scope:
        """Open the scope of a savepoint in this transaction."""
        return Scope(self._open_scopes)

    def close(self) -> None:
        self._open_scopes.discard(self)
