"""Test mode, in which a run is an ordinary transaction in each database. ``concordat.testing`` turns it on."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from ._branch import Branch
from ._isolation import Isolation


@dataclass
class Mode:
    """The state of test mode."""

    force_retry: bool
    payloads: list[tuple[str, Any]] = field(default_factory=list)
    """The participant and the payload of each submitted branch that has committed, in order."""


# This is no context variable, because a test client may run the application in another thread.
active: Mode | None = None


class OrdinaryBranch(Branch):
    """It needs none of the agent's routines, and stays open until ``commit``."""

    def commit(self) -> None:
        with self.lock:
            if self._open:
                self.flush()
                self._end_prepared("COMMIT")
                self._open = False

    def has_written(self, counters: object) -> bool:
        return False  # only the text tells

    def _begin(self, isolation: Isolation | None) -> None:
        self._open = True
        if self.lease.in_transaction:
            self.query("SAVEPOINT concordat_run")
            return

        level = [f"SET TRANSACTION ISOLATION LEVEL {isolation}"] if isolation else []
        if self.database.dialect == "postgres":
            self._batch("BEGIN", *level)
        elif self.database.dialect == "mysql":
            self._batch(*level, "BEGIN")
        elif not self.lease.setting("in_transaction"):  # sqlite3 with autocommit=False always has one
            self.query("BEGIN")

    def _prepare(self) -> None:
        self.flush()

    def _roll_back(self) -> None:
        self._end_prepared("ROLLBACK")

    def _end_prepared(self, verb: str) -> None:
        connection = self.lease.connection
        if self.lease.in_transaction:
            if verb == "ROLLBACK":
                self.query("ROLLBACK TO SAVEPOINT concordat_run")
            self.query("RELEASE SAVEPOINT concordat_run")
        elif getattr(connection, "autocommit", None) is True:  # some drivers ignore their methods then
            self.query(verb)
        else:
            (connection.commit if verb == "COMMIT" else connection.rollback)()
