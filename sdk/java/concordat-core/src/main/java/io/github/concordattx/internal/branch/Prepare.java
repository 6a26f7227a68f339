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
     * How long to keep the marker of a watched branch, in milliseconds after the run's timeout.
     *
     * <p>A service with after-commit or after-rollback callbacks needs to know the run's outcome, so it
     * <em>watches</em> a branch by polling the database. The branch's marker is the only evidence of a commit, so it
     * must be kept long enough for the service to see it.
     */
    public static final long MARKER_LIFE = 60_000;

    private Prepare() {}

    /**
     * Prepares the branch. Errors are recorded as failures of the run.
     *
     * @param watched whether a service will poll the database for this branch's outcome (see {@link #MARKER_LIFE}). A
     *     watched branch is prepared even if it is read-only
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
        boolean isNeeded = dialect.needsPrepare(watched);
        dialect.call.hasSentEnding = true;
        if (isNeeded) {
            branch.isLeftToAgent = !dialect.maySettle();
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
