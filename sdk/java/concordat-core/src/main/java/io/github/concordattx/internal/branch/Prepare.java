package io.github.concordattx.internal.branch;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.wire.Receipt;
import java.lang.System.Logger.Level;
import java.sql.SQLException;

/**
 * Prepares a branch, or simply ends it if it was read-only. Each {@link Dialect} supplies the SQL.
 *
 * <p>Preparing is the first phase of two-phase commit: the database stores the branch durably, and keeps its locks
 * until the cluster's decision arrives.
 */
public final class Prepare {
    /**
     * How long a branch's marker is kept after the run's timeout, in milliseconds, if a service is polling for the
     * outcome. The marker is the only evidence that the branch committed.
     */
    public static final long MARKER_LIFE = 60_000;

    private Prepare() {}

    /**
     * Prepares the branch. Errors are recorded as failures of the run.
     *
     * @param watched whether a service will poll this branch to learn the outcome for its callbacks. If so, even a
     *     read-only branch is prepared
     * @return the receipt, or null if the branch failed or had nothing to commit
     */
    public static Receipt prepare(Branch branch, boolean watched) {
        return branch.locked(() -> {
            try {
                if (branch.hasBegun() && branch.isUsable()) {
                    branch.ownRun(() -> finish(branch, watched));
                }
            } catch (ConcordatException e) {
                Log.LOG.log(Level.DEBUG, "the prepare failed", e);
            }

            // This does nothing to a prepared branch. Any other branch is ended, and gives up its connection.
            branch.rollback();
            return branch.receipt;
        });
    }

    private static void finish(Branch branch, boolean watched) throws SQLException {
        Dialect dialect = branch.dialect();
        branch.triedToPrepare = true;
        if (dialect.needsPrepare(watched)) {
            long watchedUntil = watched ? System.currentTimeMillis() + branch.run.timeLeft() + MARKER_LIFE : 0;
            dialect.prepare(watchedUntil);
            branch.receipt = dialect.receipt;
            branch.outcomeQuery = dialect.outcomeQuery(watchedUntil);
            branch.markPrepared();
        } else {
            dialect.endRead();
            branch.markCompleted();
        }
    }
}
