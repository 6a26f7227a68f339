"""The branch used in test mode, which is an ordinary transaction in any database.

Test mode lets applications test their code without a cluster. If the test framework has already opened a transaction,
as Django's TestCase does, the branch is a savepoint inside it, so the test's rollback still cleans up.
"""

from .branch import Branch, FirstStatement
from .isolation import Isolation


class OrdinaryBranch(Branch):
    """A branch that is never prepared, and needs no stored routines. It stays open until ``commit``."""

    is_bound_to_thread = True  # SQLite connections cannot be shared between threads
    can_wait_for_writers = False

    def commit(self) -> None:
        with self.lock:
            if self.is_open:
                self.flush()
                self._end_prepared("COMMIT")
                self.is_open = False

    def has_written(self, counters: object, *, read_only: bool = False) -> bool:
        return False  # test mode detects writes only from the SQL text

    def _start_again(self, isolation: Isolation | None, first: FirstStatement) -> None:
        """Only choose the level that a real branch would have, for the rules that depend on it."""
        if not isolation:
            self._choose_level(first, first.before_start(), may_be_mariadb=True)

    def _begin(self, isolation: Isolation | None, first: FirstStatement, then: list[str]) -> None:
        # A survey of MariaDB or MySQL reports the statements that a real branch would refuse.
        self.keeps_first_snapshot = self.scope.is_surveyed and not self.dialect.has_postgres_syntax
        self.is_open = True
        if self.lease.in_transaction:
            self.query("SAVEPOINT concordat_run")
        else:
            self._batch(*self.dialect.begin_ordinary(self.lease, isolation))
        self.defer(*then)
        if self.keeps_first_snapshot:
            self._start_again(isolation, first)

    def send_prepare(self) -> None:
        self.flush()

    def _roll_back(self) -> None:
        self._end_prepared("ROLLBACK")

    def _end_prepared(self, verb: str) -> None:
        """Commit or roll back. Nothing was really prepared, so this ends the open transaction or savepoint."""
        connection = self.lease.connection
        if self.lease.in_transaction:
            if verb == "ROLLBACK":
                self.query("ROLLBACK TO SAVEPOINT concordat_run")
            self.query("RELEASE SAVEPOINT concordat_run")
        elif getattr(connection, "autocommit", None) is True:
            # Some drivers ignore commit() and rollback() in this mode.
            self.query(verb)
        else:
            (connection.commit if verb == "COMMIT" else connection.rollback)()
