package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;

/**
 * Guards the database session state that savepoints cannot isolate: the snapshot, session-level advisory locks, and
 * settings that the library cannot revert because their names are computed at run time.
 *
 * <p>The application expects its local transactions to be independent, but inside a run they are savepoints in one
 * database session. For example, if two of the application's JDBC connections request the same advisory lock, both get
 * it at once.
 *
 * <p>This class records an owner for each kind of state: the transaction or connection that used it first. The run
 * fails if that state could affect the results of a different transaction or connection. All methods require the
 * branch's lock.
 */
final class SharedState {
    private final Branch branch;

    private Snapshot snapshot = new Snapshot();
    /** The application's open JDBC connection that has taken a session-level lock, or null. */
    private Session lockOwner;
    /** The transaction that executed a SET LOCAL that cannot be reverted, or null. */
    private SavepointTransaction settingOwner;

    SharedState(Branch branch) {
        this.branch = branch;
    }

    /** Inherits the earlier call's snapshot, which all calls in a hold share. */
    void continueAfter(SharedState earlierCall) {
        snapshot = earlierCall.snapshot;
    }

    void forgetSnapshot() {
        snapshot = new Snapshot();
    }

    void checkSnapshot(Session session, SavepointTransaction transaction, SqlText text) {
        snapshot.check(branch, transaction, session.handle.isolation, text);
    }

    /**
     * Allows only one of the application's JDBC connections to take session locks. The locks are reentrant, so two
     * connections that share a database session would not block each other.
     */
    void takesSessionLock(Session session) {
        if (lockOwner != null && !lockOwner.equals(session)) {
            throw branch.run.fail(Overlap.failure("both take session locks, which would not block each other"));
        }
        lockOwner = session;
    }

    void closed(Session session) {
        if (session.equals(lockOwner)) {
            lockOwner = null;
        }
    }

    /** Rejects a statement that would inherit another transaction's setting. */
    void checkSettings(SavepointTransaction transaction) {
        if (settingOwner != null && !settingOwner.equals(transaction)) {
            throw branch.run.refuse(
                    "cannot-restore-setting",
                    "another local transaction changed a setting through set_config with a computed name or scope, so"
                            + " it would leak into this one. Use a literal or a parameter for both");
        }
    }

    /**
     * Records whether the transaction has changed a setting that the library cannot revert. Such a change would remain
     * in effect after the transaction commits.
     */
    void recordSettings(SavepointTransaction transaction) {
        settingOwner = transaction.hasUnknownSetting ? transaction : null;
    }

    /** Records a rollback, which undoes the transaction's settings but releases no snapshot or session lock. */
    void rolledBack(SavepointTransaction transaction) {
        if (transaction.equals(settingOwner)) {
            settingOwner = null;
        }
    }
}
