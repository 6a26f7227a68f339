package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;

/**
 * Guards the state of a database session that savepoints do not separate: its snapshot, its session locks, and settings
 * whose names are unknown. On connections of their own, local transactions would not share these. This class remembers
 * who has used each first, and checks any other user. All methods need the lock of the branch.
 */
final class SharedState {
    private final Branch branch;

    /** The transaction whose statement may have fixed the snapshot of the branch, or null. */
    private SavepointTransaction snapshotOwner;
    /** The open session that has taken a session lock, or null. */
    private Session lockOwner;
    /** The transaction that has made a SET LOCAL which cannot be restored, or null. */
    private SavepointTransaction settingOwner;

    SharedState(Branch branch) {
        this.branch = branch;
    }

    /** The calls of a hold share a snapshot, as the local transactions of one request do. */
    void continueAfter(SharedState earlierCall) {
        snapshotOwner = earlierCall.snapshotOwner;
    }

    /** A plain read or a procedure may fix the snapshot. A later transaction would expect one of its own. */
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

    /** A database session gets a lock that it has already, so one connection would not wait for the other. */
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

    /** Refuses a statement that would inherit a setting of another transaction. */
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
