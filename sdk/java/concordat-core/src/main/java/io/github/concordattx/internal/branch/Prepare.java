package io.github.concordattx.internal.branch;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.wire.Receipt;
import java.lang.System.Logger.Level;
import java.sql.SQLException;

/** Prepares a branch, or ends it if it only read. The SQL is in each {@link Dialect}. */
public final class Prepare {
    /** For how long after its timeout the database remembers the commit of a watched branch, in milliseconds. */
    public static final long MARKER_LIFE = 60_000;

    private Prepare() {}

    /** Prepares the branch, and returns its receipt or null. If that fails, the request has a failure. */
    public static Receipt prepare(Branch branch, boolean watched) {
        return branch.locked(() -> {
            try {
                if (branch.hasBegun() && branch.isUsable()) {
                    branch.ownRun(() -> finish(branch, watched));
                }
            } catch (ConcordatException e) {
                Log.LOG.log(Level.DEBUG, "the prepare failed", e);
            }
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
        } else {
            dialect.endRead();
        }
        branch.finished = true;
    }
}
