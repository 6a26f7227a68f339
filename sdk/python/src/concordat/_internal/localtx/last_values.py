"""Keeps a connection from reading the results of another's statements.

A database session remembers the last id that it generated. In MariaDB and MySQL, it also keeps diagnostics of its last
statement, such as ROW_COUNT(). The application expects each connection to have its own values, but in a branch they can
be overwritten by the request's other connections, and the diagnostics also by the library's own SQL.
"""

from ..branch.branch import Branch
from ..branch.statement import Statement
from ..wire.problem import Problem
from .transaction import Checkout, LastValue


class LastValues:
    """Tracks to which of a request's checkouts the session's last values belong."""

    def __init__(self, branch: Branch, checkouts: set[Checkout]) -> None:
        self._branch = branch
        self._checkouts = checkouts
        self._owners: dict[LastValue, Checkout] = {}  # the last checkout that may have set each value
        self.statements = 0  # how many the application has sent

    def check(self, checkout: Checkout, statement: Statement) -> None:
        """Fail the run if the statement would read a value that may have been overwritten.

        Otherwise, record which values the statement overwrites. Call this directly before the statement is sent.
        """
        branch, traits = self._branch, statement.traits
        lost_id = "reads-id" in traits and not self._may_read(checkout, "insert-id")
        lost_sequence = "reads-sequence" in traits and not self._may_read(checkout, "sequence")
        if lost_id or lost_sequence:
            raise branch.scope.forbid(
                Problem(
                    "last-value-overwritten",
                    "LAST_INSERT_ID, currval or lastval could return an id that another connection of this "
                    "request generated, because they share one session; get the id from the INSERT itself, with "
                    "RETURNING or the driver's generated keys",
                )
            )

        if "reads-diagnostics" in traits and (branch.call.sent_own_sql or not self._may_read(checkout, "diagnostics")):
            raise branch.scope.forbid(
                Problem(
                    "last-value-overwritten",
                    "FOUND_ROWS(), ROW_COUNT() or SHOW WARNINGS would describe the wrong statement, because the "
                    "library or another connection has used the session in between; send both statements in one "
                    "local transaction, with no other statement of the request between them",
                )
            )

        self.statements += 1
        checkout.last_statement = self.statements

        self._overwrite(checkout, "diagnostics")
        checkout.lost.discard("diagnostics")
        branch.call.sent_own_sql = False

        # Any write can advance a sequence, through a trigger or a default. LAST_INSERT_ID() changes less often,
        # because the server restores it when a trigger or function ends. A lost id stays lost: the connection's next
        # write may generate no id, or use another sequence.
        if "generates-id" in traits or "write" in traits:
            self._overwrite(checkout, "sequence")
        if "generates-id" in traits or statement.may_insert:
            self._overwrite(checkout, "insert-id")

    def _overwrite(self, checkout: Checkout, value: LastValue) -> None:
        """Make a checkout the owner of a value, which the previous owner loses."""
        owner = self._owners.get(value, checkout)
        if owner is not checkout:
            owner.lost.add(value)
        self._owners[value] = checkout

    def _may_read(self, checkout: Checkout, value: LastValue) -> bool:
        """Return whether a checkout could see the session's value even without the library.

        A pool hands out a released connection again, so a new checkout can ask about the statement before it.
        """
        owner = self._owners.get(value, checkout)
        follows_owner = owner not in self._checkouts and checkout.opened_after >= owner.last_statement
        return value not in checkout.lost and (owner is checkout or follows_owner)
