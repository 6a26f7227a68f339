"""The dialect and the branch for PostgreSQL, based on PREPARE TRANSACTION.

The branch calls routines that Concordat installs in the database. begin_branch follows BEGIN, name_branch returns the
*receipt* that identifies the prepared transaction, and mark_branch writes a marker row that later serves as proof of
the commit.

Much of the remaining code deals with session-level advisory locks, which must last until the global commit even if the
application unlocks them earlier. keep_locks acquires each lock a second time, so that it survives the application's
unlock. transfer_locks then hands the locks to the prepared transaction. If the application was already using the
connection before the transaction, the connection is *borrowed*, and may hold locks from that earlier use. Those locks
are *exempt*: the library leaves them alone.
"""

import hashlib
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from ..wire.names import milliseconds
from ..wire.problem import Problem
from ..wire.signing import Waits
from .branch import Branch, FirstStatement
from .carrier import Carrier
from .dialect import Dialect, Query
from .driver import Lease
from .error_table import Kind, classify
from .isolation import Isolation, parse_level
from .session_locks import marked_connections
from .sql_error import NOT_SUPPORTED, error_code
from .statement import UNKNOWN, Statement
from .tracked_settings import SettingsList

_REVISION = 9  # of the routines that this library needs

_SETTINGS_LISTS = {Kind.LISTED_SETTINGS: SettingsList.LISTED, Kind.SCOPED_SETTINGS: SettingsList.SCOPED}
_SUSPEND_SETTINGS = "SELECT concordat.suspend_settings()"
_WRITE_WITHOUT_LOCK = Problem(
    "lock-released",
    "this write could lose an update: an earlier call did a locking read, such as FOR UPDATE, and then released the "
    "lock by rolling back or by closing its session. Commit in that handler, or give the service the option "
    'isolation="REPEATABLE READ"',
)


class _Postgres(Dialect):
    error_aborts_transaction = True
    read_only = "SET LOCAL transaction_read_only = on"
    read_only_by_default = (
        "SELECT pg_catalog.set_config('transaction_read_only', 'on', true)"
        " WHERE pg_catalog.current_setting('default_transaction_read_only')::pg_catalog.bool"
    )
    set_may_read = False
    destination = (
        "SELECT pg_catalog.inet_server_addr(), pg_catalog.inet_server_port(), pg_catalog.current_database(), "
        "current_user, current_schema"
    )

    def session_level(self, lease: Lease, query: Query) -> Isolation | None:
        driver_level = parse_level(lease.setting("isolation_level"))
        return driver_level or parse_level(query("SHOW default_transaction_isolation")[0][0])

    def setting_values(self, names: list[str], query: Query) -> object:
        values = ", ".join(f"pg_catalog.current_setting('{name}', true)" for name in names)
        return query(f"SELECT ARRAY[{values}]::pg_catalog.text")

    def begin_ordinary(self, lease: Lease, isolation: Isolation | None) -> list[str]:
        return ["BEGIN", f"SET TRANSACTION ISOLATION LEVEL {isolation}"] if isolation else ["BEGIN"]

    def interrupter(self, connection: Any) -> Callable[[], object]:
        cancel: Callable[[], object] = connection.cancel
        return cancel

    def is_in_transaction(self, connection: Any) -> bool:
        return not connection.closed and bool(connection.info.transaction_status)


POSTGRES: Final[Dialect] = _Postgres()


def _names(settings: list[str]) -> str:
    """Format setting names as the space-separated SQL literal that the stored routines expect."""
    return "'" + " ".join(settings) + "'"


def _has_left_transaction(driver: Any) -> bool:
    """Return whether the server has told the driver that no transaction is open. This needs no round trip."""
    # Only psycopg needs this check, because its commit and rollback methods let an application end the branch by
    # accident.
    return "psycopg" in type(driver).__module__ and driver.info.transaction_status == 0


class PostgresBranch(Branch):
    """A branch that ends with PREPARE TRANSACTION. The base class documents the methods that are overridden here."""

    saves_settings = shares_reads = reports_writes = True
    cached_subtransactions = 64
    forbid_writes = "CALL concordat.forbid_writes()"
    check_no_writes = "CALL concordat.check_no_writes()"

    # The driver's autocommit mode before the branch took the connection.
    _had_autocommit = True

    def admit(self, changes_rows: bool) -> None:
        # With no transaction open, the statement would autocommit.
        if _has_left_transaction(self.lease.driver):
            raise self.scope.forbid(
                Problem(
                    "transaction-control",
                    "the application ended the transaction on the underlying driver connection, for example with "
                    "cursor.connection.rollback(): end local transactions through the ORM",
                )
            )

        if changes_rows and self.effects.lost_locks:
            raise self.scope.forbid(_WRITE_WITHOUT_LOCK)

    def _before_statement(self, statement: Statement) -> None:
        self.session_locks.are_used |= statement.names_session_lock
        if not self.effects.changed_rows:
            self.effects.texts.add(statement.text)

    @property
    def lock_timeout_ms(self) -> int | None:
        return self.scope.header.lock_timeout_ms if self._wait_policy in ("checked", Waits.SHORT) else None

    @property
    def accepts_carriers(self) -> bool:
        # In a timed branch, the library must know how long the statement itself has taken. The locks of a marked
        # connection must be listed before any statement.
        return self.lock_timeout_ms is None and not self.session_locks.may_predate

    def _limit_lock_waits(self) -> None:
        if limit := self.lock_timeout_ms:
            self.defer(f"SELECT concordat.shorten_timeout('lock_timeout', {limit})")

    def keep_locks(self, statement: Statement) -> None:
        """Call the keep_locks routine before and after each statement that acquires or releases a session lock."""
        try:
            # If the statement takes a transaction-level advisory lock, look up the exempt locks first. The pg_locks
            # view does not distinguish transaction-level from session-level locks, so a later lookup would wrongly
            # include the new lock.
            if statement.names_transaction_lock:
                self._find_exempt_locks()
            if statement.names_session_lock or self.session_locks.have_changed:
                self.session_locks.kept = self.query(f"SELECT concordat.keep_locks({self._lock_arguments()})")[0][0]
        except Exception as error:
            raise self.scope.forbid(
                Problem("session-lock", f"the database rejected a session lock: {error}"), error
            ) from error
        self.session_locks.have_changed = statement.names_session_lock

    def _find_exempt_locks(self) -> str:
        """Return the locks that a borrowed connection held before the run.

        Reading pg_locks is slow, so the query is postponed until a statement mentions an advisory lock.
        """
        if self.session_locks.exempt is None and self._may_have_earlier_locks:
            self.session_locks.exempt = self.query("SELECT concordat.exempt_locks()")[0][0]
        return self.session_locks.exempt or ""

    def _lock_arguments(self) -> str:
        kept, exempt = self.session_locks.kept, self._find_exempt_locks()
        return f"'{kept}', '{exempt}'" if exempt else f"'{kept}'"

    def run_earlier_triggers(self, statement: Statement) -> None:
        if self.settings.has_commit:
            self.defer(f"CALL concordat.end_earlier_transactions({_names(statement.local + statement.session)})")

    def save_settings(self, statement: Statement) -> None:
        self.settings.is_tracking = True
        if self.settings.has_untracked_commit:
            self.defer(f"CALL concordat.check_earlier_transactions({_names(statement.local + statement.session)})")
        self.defer(f"CALL concordat.save_settings({_names(statement.local)}, {_names(statement.session)})")

    def keep_settings(self, statement: Statement) -> None:
        if known := [name for name in statement.session if name != UNKNOWN]:
            self.defer(f"CALL concordat.keep_settings({_names(known)})")

    def restore_settings(self) -> None:
        self.settings.note_commit()
        self._defer_if_tracking("SELECT concordat.restore_settings()")

    def hide_settings(self) -> None:
        self._defer_if_tracking(_SUSPEND_SETTINGS)

    def suspend_settings(self) -> str:
        if not self.settings.is_tracking:
            return ""
        with self.breaking_on_error():
            suspended: str = self.query(_SUSPEND_SETTINGS)[0][0]
        return suspended

    def resume_settings(self, suspended: str) -> None:
        if suspended:
            self.defer(f"CALL concordat.resume_settings('{suspended}')")

    def end_shared_reads(self) -> None:
        self.settings.note_commit()
        self._defer_if_tracking("CALL concordat.end_shared_reads()")

    def _defer_if_tracking(self, sql: str) -> None:
        """Queue a statement only if the branch tracks settings. Most branches do not, and avoid the cost."""
        if self.settings.is_tracking:
            self.defer(sql)

    def begin_shared_reads(self) -> None:
        self.defer(f"CALL concordat.begin_shared_reads({len(self._steps)})")

    def shared_reads_have_written(self, reads: str) -> bool:
        return self._ask(f"shared_reads_have_written({len(self._steps)}, '{reads.encode(errors='replace').hex()}')")

    def has_written(self, counters: object, *, read_only: bool = False) -> bool:
        return self._savepoint_has_written(len(self._steps) + 1)

    def call_has_written(self) -> bool:
        return self._savepoint_has_written(len(self._steps))

    def _savepoint_has_written(self, depth: int) -> bool:
        """Return whether any data was written inside the savepoint at ``depth``.

        Depth 0 is the whole branch. Each call in a hold adds a level, and the current local transaction adds one more.
        """
        return self._ask(f"savepoint_has_written({depth})")

    def _ask(self, call: str) -> bool:
        # Cast the result to text, because the application may have installed its own loader for booleans.
        answer: str = self.query(f"SELECT concordat.{call}::pg_catalog.text")[0][0]
        return answer == "true"

    def _end_call(self, wrote: bool) -> None:
        """End a call in a hold, and guard against row locks that were released too early.

        Suppose a handler reads a balance with SELECT FOR UPDATE, and then closes its ORM session, which rolls back.
        PostgreSQL releases the lock, but the caller believes that the row is still locked. If the next call wrote the
        new balance, it could overwrite a concurrent update. To prevent that, any write in a later call fails the run.
        """
        # ``admit`` has rejected the obvious writes. Ask the database about writes hidden in the application's
        # functions.
        if wrote and self.effects.lost_locks and self.call_has_written():
            self.scope.forbid(_WRITE_WITHOUT_LOCK)

        # Remember whether a local rollback in this call released row locks. Skip failed calls, because the caller does
        # not expect them to keep their locks.
        #
        # Checking ``wrote`` tells us whether the call succeeded. It is always False for a failed call. It is True for
        # any successful call that locked rows, because a locking read counts as a write.
        if wrote and self.call.released_locks:
            # REPEATABLE READ and SERIALIZABLE prevent lost updates even without the lock.
            self.effects.lost_locks = self.level() in ("READ UNCOMMITTED", "READ COMMITTED")

        self._defer_if_tracking("CALL concordat.end_call()")

    def _participant_name(self) -> str:
        database = self.database
        if not database.reported_participant and not self._broken:
            name = self.query("SELECT concordat.participant_name()")[0][0]
            database.reported_participant = name or ""
        return database.reported_participant

    def _take_connection(self) -> None:
        # Stop the driver from managing transactions, because it would not notice that PREPARE TRANSACTION ends one.
        connection = self.lease.connection
        self._had_autocommit = connection.autocommit
        if not self._had_autocommit:
            connection.commit()  # commit any work done by the pool's listeners
            connection.autocommit = True

    def _restore_connection(self) -> bool:
        # Settings need no reset: every statement ran inside the branch, so a rollback has already restored them.
        if not self._had_autocommit:
            self.lease.connection.autocommit = False
        return True

    def _begin(self, isolation: Isolation | None, first: FirstStatement, then: list[str]) -> None:
        assumed = self.database.known_settings.case
        try:
            self._send_begin(isolation, assumed, then, first.carrier)
        except Exception as error:
            if self.scope.header.serializable and error_code(error) == NOT_SUPPORTED:  # the server is a standby
                raise self.refuse_read_only() from None
            reported = _SETTINGS_LISTS.get(classify(error, "begin").kind, SettingsList.NONE)
            if reported <= assumed:
                raise

            # No application statement has run yet, so the retry is invisible.
            self.database.known_settings.case = reported
            self._abort()
            self._begin(isolation, first, then)

    def _lock_key(self) -> int:
        """Return the key of the advisory lock that identifies the run. It must match the stored routine lock_key."""
        digest = hashlib.sha256(f"{self.scope.id}:{self.scope.run}".encode()).digest()
        return int.from_bytes(digest[:8], "big", signed=True)

    def _send_begin(
        self, isolation: Isolation | None, settings: SettingsList, then: list[str], carrier: Carrier | None
    ) -> None:
        begin = "BEGIN"
        if level := isolation or parse_level(self.lease.setting("isolation_level")):
            begin += f" ISOLATION LEVEL {level}"
        if self.lease.setting("read_only") or self.lease.setting("readonly"):
            begin += " READ ONLY"

        self.settings.list = settings
        self.settings.is_tracking = settings is not SettingsList.NONE
        shares_reads = str(self.settings.shares_reads).lower()
        remember = [f"CALL concordat.remember_settings({shares_reads})"] if self.settings.is_tracking else []
        waits = f"waits => '{self._wait_policy}', began => {self.scope.header.began_ms}"
        arguments = f"{self._begin_arguments()}, {_REVISION}, {self._lock_key()}, {waits}"
        statements = begin, *remember, f"CALL concordat.begin_branch({arguments})"

        self.is_open = True
        self._batch_before(carrier, *statements, *then)

        # Stored code could take a lock unnoticed, so this cannot wait for a statement that names one.
        if self.session_locks.may_predate and not self._find_exempt_locks():
            marked_connections.discard(self.lease.driver)

    def send_prepare(self) -> None:
        try:
            if receipt := self._derive_receipt():
                self._prepare_with_derived(receipt)
            elif receipt := self._ask_unless_only_read():
                self._send_ending(*self._prepare_statements(receipt))
            else:
                self._end_read()
        except Exception:
            # The cause may be a failover, which invalidates every connection's cached receipt.
            self.database.last_receipts.clear()
            raise

    def _prepare_with_derived(self, receipt: str) -> None:
        """Prepare the branch. If mark_branch rejects the receipt, return to a savepoint and ask for a current one."""
        try:
            self._send_ending("SAVEPOINT concordat_mark", *self._prepare_statements(receipt))
        except Exception as error:
            if classify(error, "prepare").kind is not Kind.OUTDATED_RECEIPT:
                raise
            self.database.last_receipts.clear()
            self._batch("ROLLBACK TO SAVEPOINT concordat_mark")
            self._batch(*self._prepare_statements(self._ask_for_receipt(even_if_only_read=True)[0]))
            self.is_open = False

    def _prepare_statements(self, receipt: str) -> list[str]:
        """Give the branch this receipt, and return the statements that prepare it."""
        self.receipt, self.name = receipt, receipt.partition("=")[2]
        mark = f"CALL concordat.mark_branch('{receipt}', {self.watched_until})"
        return [mark, f"PREPARE TRANSACTION '{self.name}'", *self._validation()]

    def _validation(self) -> list[str]:
        """Return the statements that check a serializable branch for conflicts after it is prepared (L17).

        They fail if data that the branch read has been overwritten. They leave no transaction open on the connection.
        """
        header = self.scope.header
        if not header.serializable:
            return []

        wait = min(header.lock_timeout_ms, milliseconds(self.scope.remaining()))
        validate = f"CALL concordat.validate_branch('{self.name}', {wait})"
        return ["BEGIN ISOLATION LEVEL SERIALIZABLE READ WRITE", validate, "ROLLBACK"]

    def send_one_phase_commit(self) -> None:
        try:
            # The receipt is used only to learn whether the branch wrote.
            if (
                self.effects.changed_rows
                or self._derive_receipt()
                or self._ask_for_receipt(self.is_prepared_even_if_only_read)[0]
            ):
                with self._committing():
                    self._send_ending("CALL concordat.allow_one_phase_commit()", "COMMIT")
            else:
                self._end_read()
        except Exception:
            # If a restart or failover caused the error, the cached receipts would make the next prepare fail too.
            self.database.last_receipts.clear()
            raise

    def _end_read(self) -> None:
        """End a read-only branch with COMMIT, because ROLLBACK would undo the application's session settings."""
        self._send_ending("CALL concordat.end_read_only_branch()", "COMMIT")

    def _send_ending(self, *ending: str) -> None:
        """Send the queued statements and then ``ending``, which prepares or commits the transaction."""
        if self.session_locks.are_used:  # even if _kept_locks is empty, the last statement may have acquired a lock
            self.defer(f"CALL concordat.transfer_locks({self._lock_arguments()})")
            self.session_locks.are_transferred = True

        deferred, self._deferred = self._deferred, []
        self._batch(*deferred, *ending)
        self.is_open = False

    def _derive_receipt(self) -> str | None:
        """Return a receipt for the branch, or None if the database must be asked."""
        scope, last = self.scope, self.database.last_receipts.get(self.lease.driver)
        is_sure_to_prepare = self.effects.changed_rows or scope.header.serializable
        # Save a round trip by deriving the receipt from the connection's previous one. A receipt has the form
        # PARTICIPANT=ID:RUN:OWNER:TIMEOUT:NONCE, in which PARTICIPANT and OWNER stay the same. mark_branch verifies the
        # derived receipt.
        if last and is_sure_to_prepare:
            participant, owner = last.partition("=")[0], last.split(":")[2]
            qualifier = f"{owner}:{milliseconds(scope.remaining())}:{secrets.token_hex(6)}"
            return f"{participant}={scope.id}:{scope.run}:{qualifier}"
        return None

    def _ask_unless_only_read(self) -> str:
        """Return a receipt for the branch, or "" if the branch only read and need not be prepared."""
        receipt, notifying_code = self._ask_for_receipt(self.is_prepared_even_if_only_read)

        # A pending notification leaves no trace, and the COMMIT of a read-only branch would deliver it before the
        # decision. PostgreSQL refuses to prepare a transaction that has one.
        if (
            not receipt
            and notifying_code
            and (self.effects.changed_rows or self.effects.texts.may_match(notifying_code))
        ):
            return self._ask_for_receipt(even_if_only_read=True)[0]
        return receipt

    def _ask_for_receipt(self, even_if_only_read: bool) -> tuple[str, str]:
        """Return the result of name_branch, and a pattern for the stored code that notifies. Either may be empty."""
        # name_branch normally returns NULL if the branch only read. However, a branch that holds an advisory lock must
        # be prepared, so that the lock lasts until the global commit. Looking for these locks is slow, so name_branch
        # does so only if ``may_lock`` is true.
        watched = str(even_if_only_read).lower()
        may_lock = str(self.effects.sent_write or self.session_locks.are_used).lower()
        receipt, pattern = self.query(
            f"SELECT concordat.name_branch({watched}, {may_lock}), concordat.notifying_code()"
        )[0]
        if receipt:
            self.database.last_receipts[self.lease.driver] = receipt
        return receipt or "", pattern or ""

    def _roll_back(self) -> None:
        self._end_transaction()

        # A serializable branch is checked for conflicts after it has been prepared (see ``_validation``). If the check
        # fails, the prepared transaction remains and blocks other serializable branches. The run can no longer commit,
        # so it is safe to roll that transaction back now instead of waiting for the agent. Ignore errors, because there
        # is nothing to roll back if the prepare itself failed.
        if self.receipt and self.scope.header.serializable:
            with suppress(Exception):
                self._end_prepared("ROLLBACK")

    def _end_transaction(self) -> None:
        """Roll back, and release the request's session locks, which survive a rollback."""
        # Locks that predate the request, such as those from a connect hook, must be kept.
        has_taken_none = not self.session_locks.are_used or (
            self._may_have_earlier_locks and self.session_locks.exempt is None
        )
        if has_taken_none:
            self._batch("ROLLBACK")
            return

        if self.session_locks.exempt:
            release = f"CALL concordat.release_locks('{self.session_locks.exempt}')"
        else:
            release = "SELECT pg_catalog.pg_advisory_unlock_all()"

        # A pooler such as PgBouncer may switch to another session as soon as the transaction ends, but the locks must
        # be released in this one. Either send both statements together, or keep a transaction open with ROLLBACK AND
        # CHAIN. The latter cannot be used if a failed prepare has already ended the transaction.
        if self.session_locks.are_transferred or self.lease.takes_batches:
            self._batch("ROLLBACK", release)
        else:
            self._batch("ROLLBACK AND CHAIN", release, "ROLLBACK")

    def _end_prepared(self, verb: str) -> None:
        self.query(f"{verb} PREPARED '{self.name}'")
