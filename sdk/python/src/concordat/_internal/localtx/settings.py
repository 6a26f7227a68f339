"""Prevents database settings, such as a tenant id, from leaking from one part of a request to another.

Each connection that a request takes from a pool (a *checkout*) looks private, but they all share one database session.
The application's own (*local*) transactions are savepoints in that session. Settings can therefore leak in two ways:

- A transaction runs ``SET LOCAL app.tenant = 'a'`` and commits. A real commit would reset the tenant, but PostgreSQL
  keeps it when a savepoint is released. The library saves the old value before the SET, and restores it at the commit.
- One checkout runs a session-level SET while another is open. The library cannot hide that change, so the other
  checkout's next statement fails the run.

The saving and restoring is done by routines that Concordat installs in the database. The application's own stored
functions can also change settings, which the SQL text does not reveal. Concordat's routines detect those changes only
for settings that an administrator has registered.
"""

from ..branch.branch import Branch
from ..branch.statement import UNKNOWN, Statement
from ..wire.problem import Problem
from .transaction import Checkout, LocalTransaction, forbid_overlap


class Settings:
    """Tracks changes to the settings of a branch's session during one request."""

    def __init__(self, branch: Branch, checkouts: set[Checkout]) -> None:
        self._branch = branch
        self._state = branch.scope
        self._checkouts = checkouts
        self._unknown_settings = False  # a committed transaction left a setting that cannot be restored

    def check(self, transaction: LocalTransaction, open_transactions: set[LocalTransaction]) -> None:
        """Fail the run if the transaction would inherit a setting from another transaction or checkout."""
        own = transaction.checkout
        if own.has_foreign_state or any(other.changed_session for other in self._checkouts - {own}):
            raise forbid_overlap(self._state, "one changed a session setting, which would also apply to the other")

        if self._unknown_settings or any(other.unknown_settings for other in open_transactions - {transaction}):
            raise self._state.forbid(
                Problem(
                    "cannot-restore-setting",
                    "another local transaction changed a setting whose name or scope is not clear from the SQL text, "
                    "so it cannot be restored: give set_config a literal name and scope, and use one scope in each SQL "
                    "string",
                )
            )

    def before_savepoint(self, statement: Statement) -> None:
        """Run the deferred triggers of earlier transactions, if the statement will change the settings they need."""
        if statement.local or statement.session:
            self._branch.run_earlier_triggers(statement)

    def before_change(self, transaction: LocalTransaction, statement: Statement) -> None:
        """Save the settings that a statement is about to change, or record that they cannot be restored."""
        if not self._branch.saves_settings or not statement.changes_settings:
            return

        # ``local`` lists the settings that the statement changes for this transaction, and ``session`` lists those that
        # it changes for the session. UNKNOWN stands for a name that is computed at run time.
        #
        # The library cannot undo a local change in two cases:
        # - The setting's name is unknown.
        # - The same setting may also be changed for the session, so it is unclear which value should remain.
        local, session = set(statement.local), set(statement.session)
        if UNKNOWN in local or local & session or (UNKNOWN in session and transaction.saved_settings):
            transaction.unknown_settings = True

        # In a hold, the next call reuses this session. If a setting cannot be restored, it would leak into that call,
        # so the library must reject the call. Store the reason now, for use in the error message.
        if UNKNOWN in session or transaction.unknown_settings:
            self._branch.unrestorable_session = (
                "that call changed a setting whose name or scope is not clear from the SQL text: give set_config a "
                "literal name and scope"
            )

        for savepoint in transaction.savepoints:
            savepoint.changed_settings = True

        transaction.saved_settings |= bool(local)
        if local or session:
            self._branch.save_settings(statement)

    def restore(self, transaction: LocalTransaction) -> None:
        """Restore the settings after a committed transaction's savepoint has been released."""
        self._branch.restore_settings()
        self._unknown_settings |= transaction.unknown_settings

    def suspend(self, transaction: LocalTransaction) -> None:
        """Set a transaction's local settings aside while another transaction uses the connection."""
        if transaction.scope:
            transaction.suspended_settings = self._branch.suspend_settings()
        else:
            # This is a single autocommit statement. It will never be resumed, so there is no need to save its settings.
            # Call ``hide_settings`` anyway, because it also checks whether a stored function has changed a session
            # setting.
            self._branch.hide_settings()

        # Suspending a transaction releases its savepoints, and they cannot always be recreated exactly. Suppose that
        # the application ran ``SAVEPOINT s`` and then ``SET LOCAL``. A rollback to ``s`` should undo the SET. When the
        # transaction resumes, however, the library reapplies the setting first and creates ``s`` afterwards. A rollback
        # to ``s`` would now leave the setting in place.
        #
        # Mark the affected savepoints, so that rolling back to one of them fails the run.
        for savepoint in transaction.savepoints:
            savepoint.lost_settings = savepoint.changed_settings

    def resume(self, transaction: LocalTransaction) -> None:
        """Reapply the settings that ``suspend`` set aside."""
        self._branch.resume_settings(transaction.suspended_settings)

    def session_values(self, statement: Statement) -> object:
        """Return the current values of the settings that a statement assigns, if another checkout is open.

        A SET that leaves the values unchanged cannot affect the other checkout, so they are compared before and after
        the statement. Return None if the values are unknown or not needed.
        """
        if len(self._checkouts) < 2 or not statement.session or UNKNOWN in statement.session + statement.local:
            return None
        with self._branch.breaking_on_error():
            return self._branch.dialect.setting_values(statement.session, self._branch.query)

    def note_session_change(self, checkout: Checkout) -> None:
        """Record that a checkout has changed the session, which makes the other open checkouts unusable."""
        checkout.changed_session = True
        for other in self._checkouts - {checkout}:
            other.has_foreign_state = True
