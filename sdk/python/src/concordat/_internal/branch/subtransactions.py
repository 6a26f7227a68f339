"""Counts a branch's savepoints as PostgreSQL does, which slows down other sessions if too many of them have an id.

A write gives an id to each enclosing savepoint that has none, and the id stays in the server's cache until that
savepoint, or one around it, is rolled back.
"""


class Subtransactions:
    """The savepoints that have an id.

    A ``depth`` is the position of an open savepoint, from 1: first the calls of a hold, then the current local
    transaction, and then the savepoints inside it.
    """

    def __init__(self) -> None:
        self.count = 0
        self._before: list[int] = []  # for each open savepoint that has an id, the count before it got one

    def write(self, depth: int) -> None:
        """Record a write inside the savepoint at ``depth``."""
        while len(self._before) < depth:
            self._before.append(self.count)
            self.count += 1

    def release(self, depth: int) -> None:
        """Record that the savepoint at ``depth`` has ended, along with those inside it."""
        del self._before[depth - 1 :]

    def roll_back(self, depth: int) -> None:
        """Record a rollback to the savepoint at ``depth``."""
        if depth <= len(self._before):
            self.count = self._before[depth - 1]
        self.release(depth)
