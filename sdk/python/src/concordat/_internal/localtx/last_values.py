"""Keeps a connection from reading the results of another's statements.

A database session remembers the last id that it generated. In MariaDB and MySQL, it also keeps diagnostics of its last
statement, such as ROW_COUNT(). The application expects each connection to have its own values, but in a branch they can
be overwritten by the request's other connections, and the diagnostics also by the library's own SQL.
"""

from __future__ import annotations

from ..branch.branch import Branch
from ..branch.statement import Statement
from .transaction import Checkout


class LastValues:
    """Tracks to which of a request's checkouts the session's last values belong."""

    def __init__(self, branch: Branch, checkouts: set[Checkout]) -> None:
        self._branch = branch
        self._checkouts = checkouts
        self._sender: Checkout | None = None
        self._generator: Checkout | None = None  # the last checkout that may have generated an id

    def check(self, checkout: Checkout, statement: Statement) -> None:
        """Fail the run if the statement would read a value that may have been overwritten.

        Otherwise, record which values the statement overwrites. Call this directly before the statement is sent.
        """
        branch, traits = self._branch, statement.traits
        if "reads-id" in traits and (checkout.lost_id or not self._follows(checkout, self._generator)):
            raise branch.state.forbid(
                "LAST_INSERT_ID, currval or lastval could return an id that another connection of this "
                "request generated, because they share one session; get the id from the INSERT itself, with "
                "RETURNING or the driver's generated keys"
            )

        lost_diagnostics = branch.sent_own_sql or checkout.lost_diagnostics
        if "reads-diagnostics" in traits and (lost_diagnostics or not self._follows(checkout, self._sender)):
            raise branch.state.forbid(
                "FOUND_ROWS(), ROW_COUNT() or SHOW WARNINGS would describe the wrong statement, because the "
                "library or another connection has used the session in between; send both statements in one "
                "local transaction, with no other statement of the request between them"
            )

        if self._sender:
            self._sender.lost_diagnostics = True
        self._sender = checkout
        checkout.lost_diagnostics = branch.sent_own_sql = False

        # A lost id stays lost, because the checkout's next write may generate no id, or use another sequence.
        if "write" in traits or "generates-id" in traits:
            if self._generator and self._generator is not checkout:
                self._generator.lost_id = True
            self._generator = checkout

    def _follows(self, checkout: Checkout, previous: Checkout | None) -> bool:
        """Return whether two checkouts could be on the same session even without the library.

        A pool hands out a released connection again, so a new checkout can ask about the statement before it.
        """
        return previous is checkout or previous not in self._checkouts
