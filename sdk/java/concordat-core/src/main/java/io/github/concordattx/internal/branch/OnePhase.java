package io.github.concordattx.internal.branch;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.branch.ErrorTable.Step;
import io.github.concordattx.internal.support.Log;
import java.lang.System.Logger.Level;
import java.sql.SQLException;

/**
 * Commits a run's only branch directly, instead of going through {@link Prepare}. A one-phase commit writes no marker,
 * so its outcome must be inferred from the database's response. See "One-phase commit" in
 * docs/design/libraries/branch.md for the rules.
 */
public final class OnePhase {
    private static final System.Logger WARNINGS = System.getLogger("io.github.concordattx.Transaction");

    /**
     * The outcome of a one-phase commit.
     *
     * @param unknown the error that left the outcome unknown, or null if the outcome is certain
     */
    public record Outcome(boolean committed, Exception unknown) {
        /** Nothing was committed: either the branch was read-only, or it rolled back and the run has failed. */
        public static final Outcome NO_COMMIT = new Outcome(false, null);
    }

    private OnePhase() {}

    /**
     * Ends a branch that has begun, and releases its connection. The returned outcome takes precedence over any failure
     * that the run records meanwhile. For example, a commit that succeeds after the run's timeout is still a commit.
     */
    public static Outcome commit(Branch branch) {
        return branch.locked(() -> {
            try {
                if (branch.isUsable() && !branch.own(() -> endIfOnlyRead(branch))) {
                    branch.run.throwFailure(); // The run may have timed out while checking for writes.
                    return commitWriter(branch);
                }
            } catch (ConcordatException recorded) {
                Log.LOG.log(Level.DEBUG, "the branch failed before its one-phase commit", recorded);
            }
            branch.rollback();
            return Outcome.NO_COMMIT;
        });
    }

    /**
     * If the branch wrote nothing, ends it and returns true. Otherwise, leaves it open and returns false.
     */
    private static boolean endIfOnlyRead(Branch branch) throws SQLException {
        Dialect dialect = branch.dialect();
        // After a failover, a database refuses branches until the cluster has checked it (rule F3 in
        // docs/design/failover.md). The caller triggers that check by sending the cluster a Release request when a run
        // fails. Nothing is prepared here, but set the flag anyway so that the caller sends that request.
        branch.triedToPrepare = true;
        boolean hasWritten = dialect.needsOnePhaseCommit();
        dialect.call.hasSentEnding = true;
        if (hasWritten) {
            return false;
        }

        dialect.endRead();
        branch.markCompleted();
        return true;
    }

    /** Sends the commit. After an error, the outcome is unknown unless the database has provably rolled back. */
    private static Outcome commitWriter(Branch branch) {
        Dialect dialect = branch.dialect();
        try {
            dialect.commitOnePhase();
        } catch (SQLException e) {
            // After losing its connection, MariaDB's driver can reconnect and replay the transaction. An error from the
            // new session does not show whether the commit in the original session succeeded.
            boolean isAboutThisCommit = dialect.hasFirstSession();
            branch.failOwn(e, Step.COMMIT);
            branch.rollback();

            // The transaction has certainly rolled back if the error says so. Otherwise, two conditions must hold: the
            // error is of a kind that cannot occur after a commit, and the rollback above succeeded. The second
            // condition is needed because a crashing server can send any SQLSTATE.
            boolean confirmed = (branch.rolledBack && !SqlError.canFollowCommit(e, dialect))
                    || SqlError.reportsRollback(e, dialect);
            return isAboutThisCommit && confirmed ? Outcome.NO_COMMIT : new Outcome(false, e);
        } catch (RuntimeException ofDriver) {
            branch.discard();
            return new Outcome(false, ofDriver);
        }

        branch.markCompleted();
        cleanUp(branch);
        return new Outcome(true, null);
    }

    /** Releases the connection after a commit. Errors are only logged, because the run has already committed. */
    private static void cleanUp(Branch branch) {
        try {
            branch.dialect().restoreSession();
            branch.close();
        } catch (SQLException | RuntimeException e) {
            WARNINGS.log(
                    Level.WARNING,
                    "transaction " + branch.run.id + " committed in one phase, but its connection was closed because of"
                            + " a later error",
                    e);
            branch.discard();
        }
    }
}
