"""The dialect and the XA-based branch for MariaDB and MySQL.

A branch runs between XA START and XA PREPARE. Concordat's stored procedures name the branch, and write a marker row
that later serves as proof of the commit. A read-only branch normally need not be prepared, but even a SELECT can write
through one of the application's stored functions. To detect such writes, this module compares the session's *write
counters*, such as Handler_write, before and after the work.

Every query here sets its own row limit, so that the session's sql_select_limit cannot suppress the result.

Where the two products need different SQL, the queries use executable comments: only MariaDB runs /*M! ... */, and only
MySQL runs /*!80000 ... */.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from ..log import logger
from .branch import Branch, FirstStatement
from .dialect import Dialect, Query
from .driver import Lease
from .isolation import Isolation, parse_level
from .lock_probe import LockProbe
from .reconnect import pin_session
from .sql_error import NEEDS_AUTOCOMMIT, error_code
from .state import State
from .statement import Statement
from .stored_code import StoredCode, matches

# Returns the sum of the session's write counters, or no row if any counter is missing.
_COUNTERS = (
    "SELECT CAST(SUM(variable_value) AS CHAR) FROM /*M! information_schema.session_status */"
    " /*!80000 performance_schema.session_status */"
    " WHERE variable_name IN ('Handler_write', 'Handler_update', 'Handler_delete') HAVING COUNT(*) = 3 LIMIT 1"
)
# Counts the session's write statements, including those inside stored functions and procedures.
_STATEMENT_COUNTERS = "SHOW SESSION STATUS WHERE Variable_name REGEXP '^Com_(insert|update|delete|replace|load)'"
_STATEMENT_COUNTER_ROWS = 9  # SHOW accepts no LIMIT, so sql_select_limit may truncate the result
_READ_ONLY_DEFAULT = "SELECT /*M! @@tx_read_only */ /*!80000 @@transaction_read_only */ LIMIT 1"

# Returns "ON" if REPEATABLE READ prevents lost updates, which is possible only in MariaDB. In MySQL, the query selects
# a constant instead, because SHOW VARIABLES would change the session's write counters.
_SNAPSHOT_ISOLATION = (
    "/*M! SET STATEMENT sql_select_limit = 1 FOR SHOW VARIABLES LIKE 'innodb_snapshot_isolation' */"
    " /*!80000 SELECT 'OFF' LIMIT 1 */"
)


class _MySQL(Dialect):
    has_postgres_syntax = False
    set_transaction_applies_to_next = replaces_savepoints = has_late_results = True
    destination = "SELECT @@hostname, @@port, DATABASE(), CURRENT_USER() LIMIT 1"

    def session_level(self, lease: Lease, query: Query) -> Isolation | None:
        # SHOW VARIABLES would write to a temporary table, which could increment MySQL's write counters.
        return parse_level(query("SELECT /*M! @@tx_isolation */ /*!80000 @@transaction_isolation */ LIMIT 1")[0][0])

    def prevents_lost_updates(self, level: Isolation | None, query: Query) -> bool:
        if level == "REPEATABLE READ":
            return any("ON" in row for row in query(_SNAPSHOT_ISOLATION))
        return super().prevents_lost_updates(level, query)

    def may_change_read_only(self, statement: Statement) -> bool:
        return statement.mentions_read_only

    def begin_ordinary(self, lease: Lease, isolation: Isolation | None) -> list[str]:
        return [f"SET TRANSACTION ISOLATION LEVEL {isolation}", "BEGIN"] if isolation else ["BEGIN"]


MYSQL: Final[Dialect] = _MySQL()


class MySQLBranch(Branch):
    """A branch that runs as an XA transaction. The base class documents the methods that are overridden here."""

    keeps_first_snapshot = True

    _participant = ""
    _unpin_session: Callable[[], None] | None = None

    def _before_statement(self, statement: Statement) -> None:
        # A change to the session cannot be undone. Record it, so that if the branch stays open in a hold, the next call
        # fails instead of inheriting the change.
        if "session" in statement.traits:
            self.unrestorable_session = (
                "MariaDB and MySQL cannot restore what SET or USE has changed: pass the value as a parameter, use one "
                "pool for each database, or merge the calls"
            )

        # Record the write counters before the first read. They are not needed after an obvious write, because the
        # branch must then be prepared anyway.
        may_only_read = not self.call.wrote and "write" not in statement.traits
        if may_only_read and self.call.first_counters is None:
            self.call.first_counters = self.write_counters()
        if may_only_read and matches(self.stored_code.locking, statement.text):
            self.effects.named_locking_code = True

        self.call.counters = None

    @property
    def may_settle(self) -> bool:
        # MySQL can crash after a session that has sent XA START commits or rolls back a prepared branch.
        return self.database.is_mariadb

    @property
    def lock_timeout_ms(self) -> int | None:
        return max(self.scope.header.lock_timeout_ms // 1000, 1) * 1000 if self._wait_policy == "checked" else None

    def _limit_lock_waits(self) -> None:
        # Without an agent, nothing else limits a write. So any other branch has a timeout that outlasts its run.
        limit = self.lock_timeout_ms
        seconds = limit // 1000 if limit else math.ceil(max(self.scope.remaining(), 0)) + 1
        self.defer(
            f"SET SESSION innodb_lock_wait_timeout = CAST(LEAST(@@innodb_lock_wait_timeout, {seconds}) AS UNSIGNED),"
            f" lock_wait_timeout = CAST(LEAST(@@lock_wait_timeout, {seconds}) AS UNSIGNED)"
        )

    def release_savepoint(self, name: str) -> None:
        """Do nothing. RELEASE would cost a round trip, and the next savepoint with this name replaces the old one."""

    def is_read_only_by_default(self) -> bool:
        with self.breaking_on_error():
            return bool(self.query(_READ_ONLY_DEFAULT)[0][0])

    def write_counters(self, *, read_only: bool = False) -> object:
        # MySQL's row counters include writes to a query's internal temporary tables, so a pure read can look like a
        # write. That would wrongly fail a read-only transaction, for which the statements are counted instead.
        if read_only and not self.database.is_mariadb:
            statements = self.query(_STATEMENT_COUNTERS)
            if len(statements) >= _STATEMENT_COUNTER_ROWS:
                return statements

        self.call.counters = self.call.counters or self.query(_COUNTERS)
        return self.call.counters

    def has_written(self, counters: object, *, read_only: bool = False) -> bool:
        # Assume a write if the counters are unreadable.
        return not counters or counters != self.write_counters(read_only=read_only)

    @property
    def _xid(self) -> str:
        id, run, qualifier = self.name.split(":", 2)
        return f"'{id}:{run}','{qualifier}'"

    @property
    def _end_branch(self) -> str:
        """The statement that resets the session.

        It fails if a session lock is still held. This check is skipped if the lock may date from an earlier use of the
        connection.
        """
        return self.database.call(f"end_branch_2({str(self._may_have_earlier_locks).lower()})")

    def _may_protect_reads(self, level: Isolation | None) -> bool:
        if level == "REPEATABLE READ":  # only MariaDB can prevent lost updates at this level
            return self.database.is_mariadb and not self.isolation.runs_read_committed
        return super()._may_protect_reads(level)

    def _routine_query(self, routine: str, argument: str) -> str:
        return self.database.call(f"{routine}({argument})")

    def _begin(self, isolation: Isolation | None, first: FirstStatement, then: list[str]) -> None:
        if not self.database.name:
            name, version = self.query("SELECT DATABASE(), VERSION() LIMIT 1")[0]
            self.database.is_mariadb = "MariaDB" in version
            self.database.name = name or ""

        arguments = f"{self._begin_arguments()}, '{self._wait_policy}', {self.scope.header.began_ms}"
        result = self.query(self.database.call(f"begin_branch_4({arguments})"))[0][0]
        receipt, level, snapshot_isolation, counters, *patterns = result.split("\t")
        self.isolation.default_level = parse_level(level)
        self.isolation.has_snapshot_isolation = snapshot_isolation == "ON"
        self.call.counters = [(counters,)] if counters else None
        self.stored_code = StoredCode(*patterns)
        self._participant, self.name = receipt.split("=")
        self.database.reported_participant = self._participant
        self._start(isolation, first)
        self.isolation.has_snapshot_isolation = None  # the application can change it
        self.defer(*then)

    def _only_read(self) -> bool:
        known_to_need_prepare = self.effects.earlier_call_wrote or self.call.wrote or self.effects.named_locking_code
        return not (known_to_need_prepare or self.call_has_written())

    def call_has_written(self) -> bool:
        return self.call.first_counters is not None and self.has_written(self.call.first_counters)

    def _end_call(self, wrote: bool) -> None:
        self.effects.earlier_call_wrote |= wrote
        self.defer(
            self.database.call("end_call()")
        )  # reset any user variables set by the application's stored programs

    def _participant_name(self) -> str:
        # If begin_branch failed, it returned no name, so fall back to the last name seen on this pool.
        return self._participant or self.database.reported_participant

    def has_only_read(self) -> bool:
        with self.breaking_on_error():
            if (baseline := self.call.statement_counters) is None:
                return not self.call_has_written()
            return len(baseline) >= _STATEMENT_COUNTER_ROWS and baseline == self.query(_STATEMENT_COUNTERS)

    def before_temporary_table(self) -> None:
        # MySQL counts the rows of such a table as written, so ``has_only_read`` must count statements from here on.
        if not self.database.is_mariadb and self.call.statement_counters is None:
            with self.breaking_on_error():
                self.call.statement_counters = self.query(_STATEMENT_COUNTERS) if self.has_only_read() else []

    def await_unlocked(self, probe: str, parameters: object, limit_ms: int) -> bool:
        self.call.sent_own_sql = True
        self.call.counters = None  # the test may fill a temporary table
        begin = "START TRANSACTION READ ONLY" if self._has_autocommit() else ""
        lock_probe = LockProbe(self.database, self.lease.connection, probe, parameters, begin)
        return bool(lock_probe.wait(limit_ms / 1000, is_wanted=self.scope.may_commit))

    def _start_again(self, isolation: Isolation | None, first: FirstStatement) -> None:
        self.query(f"XA END {self._xid}")
        self.query(f"XA ROLLBACK {self._xid}")
        self.call.first_counters = self.call.counters = self.call.statement_counters = None
        self._start(isolation, first)
        self.defer(*self._call_savepoint())

    def _start(self, isolation: Isolation | None, first: FirstStatement) -> None:
        with self.breaking_on_error():
            accesses = first.before_start()
            if level := isolation or self._choose_level(first, accesses, self.database.is_mariadb):
                self.query(f"SET TRANSACTION ISOLATION LEVEL {level}")
            self.query(f"XA START {self._xid}")
        self.is_open = True
        self._unpin_session = self._unpin_session or pin_session(self.lease.driver)

        if self.step is not None or self.scope.header.serializable:
            # Held and serializable branches must keep their read locks and their snapshot. However, if a savepoint is
            # set before the transaction has accessed any table, rolling back to it discards the locks and the snapshot.
            # To avoid this, call hold_branch, which accesses a table before any savepoint is set.
            with self.breaking_on_error():
                self.query(self.database.call("hold_branch()"))

    def send_prepare(self) -> None:
        self._deferred.clear()  # the deferred statements only set savepoints
        if self.is_prepared_even_if_only_read or not self._only_read():
            self._prepare()
        else:
            self._abort()
            self._refuse_session_locks()

    def _prepare(self) -> None:
        """Prepare the branch and reset the session, stopping at the first error. On MariaDB this is one round trip."""
        statements = [
            self.database.call(f"mark_branch_2({self.watched_until})"),
            f"XA END {self._xid}",
            f"XA PREPARE {self._xid}",
        ]

        # Set the receipt first, because the branch may be prepared even if the batch reports an error.
        self.receipt = f"{self._participant}={self.name}"
        if self.database.is_mariadb:
            self._send(f"BEGIN NOT ATOMIC {'; '.join([*statements, self._end_branch])}; END")
            self.is_open = False
        else:
            self._batch(*statements)
            self.is_open = False  # if the next statement fails, the agent must do the rollback
            self._send(self._end_branch)

    def send_one_phase_commit(self) -> None:
        self._deferred.clear()  # the deferred statements only set savepoints
        if self._only_read():
            self.send_prepare()  # ends a read-only branch without preparing it
            return

        with self._committing():
            self.query(self.database.call("allow_one_phase_commit_2()"))
            self.query(f"XA END {self._xid}")
            self.query(f"XA COMMIT {self._xid} ONE PHASE")

        try:
            with self.breaking_on_error():
                self.query(self._end_branch)
        except Exception as error:
            message = (
                "transaction %s committed in one phase, but its connection was closed because of a later error: %s"
            )
            logger.warning(message, self.scope.id, error)

    def _refuse_session_locks(self) -> None:
        """Fail if one of the application's triggers or stored functions has left a session lock behind."""
        if not self._may_have_earlier_locks:
            self.query(self._end_branch)

    def _restore_connection(self) -> bool:
        if self._unpin_session:
            self._unpin_session()
        if self.state in (State.NOT_BEGUN, State.PREPARED, State.COMPLETED):
            return True
        self._refuse_session_locks()

        # The connection cannot be reused if the application changed session variables. A rollback does not restore
        # them, and neither can the application, because a failed run rejects all further statements.
        return not self.settings.changed_session

    def _stop_statement(self) -> None:
        # Kill the session, or the server would keep running the statement and holding the branch's locks. Each branch's
        # session holds a named lock, whose name is the branch's XA qualifier. IS_USED_LOCK returns the id of the
        # session that holds it.
        self.database.query(f"KILL IS_USED_LOCK('{self.name.split(':', 2)[2]}')")

    def _roll_back(self) -> None:
        with suppress(Exception):  # XA END fails after a deadlock
            self.query(f"XA END {self._xid}")
        try:
            self.query(f"XA ROLLBACK {self._xid}")
        except Exception as error:
            if not (self.receipt and self.may_settle) or error_code(error) != NEEDS_AUTOCOMMIT:
                raise
            self._end_prepared("ROLLBACK")  # the prepare succeeded, but end_branch then raised an error
        # Pass true to skip the check for leftover session locks. An error from that check would be mistaken for a
        # failed rollback.
        self.query(self.database.call("end_branch_2(true)"))

    def _end_prepared(self, verb: str) -> None:
        # MariaDB rejects the XA statement with error 1400 if autocommit is off, as it is by default in Python drivers.
        had_autocommit = self._has_autocommit()
        if not had_autocommit:
            self.query("SET autocommit = 1")
        try:
            self.query(f"XA {verb} {self._xid}")
        finally:
            if not had_autocommit:
                self.query("SET autocommit = 0")

    def _has_autocommit(self) -> bool:
        """Return whether the session is in autocommit mode. Most drivers know this without a round trip."""
        if get_autocommit := getattr(self.lease.driver, "get_autocommit", None):
            return bool(get_autocommit())
        return bool(self.query("SELECT @@autocommit LIMIT 1")[0][0])
