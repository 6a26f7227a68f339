"""A branch in MariaDB or MySQL."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ._branch import Branch
from ._isolation import Isolation
from ._statements import Statement

_COUNTERS = "SHOW SESSION STATUS WHERE Variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete')"


class MySQLBranch(Branch):
    _participant = ""
    _looked_like_write = False
    _first_counters: object = None
    _counters: object = None  # the latest, until the application's next statement
    _changed_session = False
    _succeeded = False

    @contextmanager
    def executing(self, statement: Statement) -> Iterator[None]:
        self._looked_like_write |= "write" in statement.traits
        self._changed_session |= "session" in statement.traits
        if not self._looked_like_write and self._first_counters is None:
            self._first_counters = self.write_counters()

        self._counters = None
        with super().executing(statement):
            yield

    def write_counters(self) -> object:
        self._counters = self._counters or self.query(_COUNTERS)
        return self._counters

    def has_written(self, counters: object) -> bool:
        return counters != self.write_counters()

    @property
    def _xid(self) -> str:
        id, run, qualifier = self.name.split(":", 2)
        return f"'{id}:{run}','{qualifier}'"

    def _begin(self, isolation: Isolation | None) -> None:
        receipt = self.query(f"CALL concordat_begin_branch({self._begin_arguments()})")[0][0]
        self._participant, self.name = receipt.split("=")

        with self.fragile():
            if isolation:
                self.query(f"SET TRANSACTION ISOLATION LEVEL {isolation}")
            self.query(f"XA START {self._xid}")
        self._open = True

    def _prepare(self) -> None:
        self._deferred.clear()  # they only release savepoints
        if self.watched or self._looked_like_write or self.has_written(self._first_counters):
            self.query(f"CALL concordat_mark_branch({str(self.watched).lower()})")
            self.query(f"XA END {self._xid}")
            self.receipt = f"{self._participant}={self.name}"
            self.query(f"XA PREPARE {self._xid}")
            self._open = False
            with self.fragile():
                self.query("CALL concordat_end_branch()")
        else:
            self._abort()

        self._refuse_session_locks()
        self._succeeded = True

    def _refuse_session_locks(self) -> None:
        """Fail if a trigger or a stored function has left one."""
        if not self.lease.borrowed:
            self.query("CALL concordat_refuse_session_locks()")

    def _restore_connection(self) -> bool:
        if self._succeeded or not self.begun:
            return True
        self._refuse_session_locks()

        # No rollback restores the session's variables, and a failed run has refused the application's own reset.
        return not self._changed_session

    def _stop_statement(self) -> None:
        # The server would go on with it, and keep the branch's locks.
        self.database.query(f"KILL IS_USED_LOCK('{self.name.split(':', 2)[2]}')")

    def _roll_back(self) -> None:
        with suppress(Exception):  # after a deadlock
            self.query(f"XA END {self._xid}")
        self.query(f"XA ROLLBACK {self._xid}")
        self.query("CALL concordat_end_branch()")

    def _end_prepared(self, verb: str) -> None:
        # Python's drivers turn autocommit off by default, and MariaDB then refuses with error 1400.
        had_autocommit = self.query("SELECT @@autocommit")[0][0]
        if not had_autocommit:
            self.query("SET autocommit = 1")
        try:
            self.query(f"XA {verb} {self._xid}")
        finally:
            if not had_autocommit:
                self.query("SET autocommit = 0")
