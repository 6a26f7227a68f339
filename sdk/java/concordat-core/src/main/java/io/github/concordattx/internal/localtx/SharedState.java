package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;

/**
 * Guards the session state that savepoints cannot isolate: the snapshot, session locks, and settings with unknown
 * names. Local transactions on separate connections would not share this state. This class records the first user of
 * each kind of state, and fails the run if sharing it could change the result for another user. All methods require the
 * branch's lock.
 */
final class SharedState {
    private final Branch branch;

    /** The transaction that may have established the branch's snapshot, or null. */
    private SavepointTransaction snapshotOwner;
    /** The open session that has taken a session lock, or null. */
    private Session lockOwner;
    /** The transaction that executed a SET LOCAL that cannot be reverted, or null. */
    private SavepointTransaction settingOwner;

    SharedState(Branch branch) {
        this.branch = branch;
    }

    /** The calls of a hold share a snapshot, as the local transactions of one request do. */
    void continueAfter(SharedState earlierCall) {
        snapshotOwner = earlierCall.snapshotOwner;
    }

    /**
     * Tracks which transaction established the snapshot, through a nonlocking read or a procedure call, and checks
     * later transactions, which would expect a fresh snapshot.
     */
    void checkSnapshot(SavepointTransaction transaction, SqlText text) {
        boolean writes = text.has(SqlText.Trait.WRITE);
        if (!writes && !text.has(SqlText.Form.QUERY)) {
            return;
        }

        if (snapshotOwner == null) {
            boolean onlyLocks = text.onlyChangesRows() || (text.has(SqlText.Form.QUERY) && writes);
            snapshotOwner = onlyLocks ? null : transaction;
        } else if (transaction.kind != SavepointTransaction.Kind.STATEMENT && !transaction.equals(snapshotOwner)) {
            branch.checkSharedSnapshot();
        }
    }

    /**
     * Allows only one connection to take session locks. The locks are reentrant, so two connections that share a
     * database session would not block each other.
     */
    void takesSessionLock(Session session) {
        if (lockOwner != null && !lockOwner.equals(session)) {
            throw branch.run.refuse(Overlap.describe("both take session locks, which would not exclude each other"));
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
                    "another local transaction has changed a setting by set_config with a computed name or"
                            + " scope, so it would leak into this one. Use a literal or a parameter for both");
        }
    }

    void recordSettings(SavepointTransaction transaction) {
        settingOwner = transaction.hasUnknownSetting ? transaction : null;
    }

    /** A rollback undoes the settings of a transaction, but neither its snapshot nor its session locks. */
    void rolledBack(SavepointTransaction transaction) {
        if (transaction.equals(settingOwner)) {
            settingOwner = null;
        }
    }
}
