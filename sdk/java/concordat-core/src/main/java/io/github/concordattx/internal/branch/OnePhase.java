package io.github.concordattx.internal.branch;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.support.Log;
import java.lang.System.Logger.Level;
import java.sql.SQLException;

/**
 * Commits the only branch of a run in place of its {@link Prepare}. No marker tells afterwards what has happened, so this
 * judges the database's answer, as the table "One-phase commit" of docs/design/libraries/branch.md says.
 */
public final class OnePhase {
    private static final System.Logger WARNINGS = System.getLogger("io.github.concordattx.Transaction");

    /**
     * What has become of a one-phase commit.
     *
     * @param unknown why the database has told neither a commit nor a rollback, or null
     */
    public record Outcome(boolean committed, Exception unknown) {
        /** The branch only read, or it has rolled back and the run has a failure. */
        public static final Outcome NO_COMMIT = new Outcome(false, null);
    }

    private OnePhase() {}

    /** Ends a branch that has begun, and returns its connection. The outcome overrules a failure of the run. */
    public static Outcome commit(Branch branch) {
        return branch.locked(() -> {
            try {
                if (branch.isUsable() && !branch.own(() -> endIfOnlyRead(branch))) {
                    branch.run.throwFailure(); // The timeout may have passed during that question.
                    return commitWriter(branch);
                }
            } catch (ConcordatException recorded) {
                Log.LOG.log(Level.DEBUG, "the branch has failed before its one-phase commit", recorded);
            }
            branch.rollback();
            return Outcome.NO_COMMIT;
        });
    }

    private static boolean endIfOnlyRead(Branch branch) throws SQLException {
        Dialect dialect = branch.dialect();
        branch.triedToPrepare = true; // After a failure, the Release tells that this database may refuse branches (F3).
        if (dialect.needsPrepare(false)) {
            return false;
        }

        dialect.endRead();
        branch.finished = true;
        return true;
    }

    private static Outcome commitWriter(Branch branch) {
        Dialect dialect = branch.dialect();
        try {
            dialect.commitOnePhase();
        } catch (SQLException e) {
            // The error of a repetition in another session says nothing about the first commit.
            boolean isAboutThisCommit = dialect.hasFirstSession();
            branch.failOwn(e);
            branch.rollback();

            // An error alone proves no rollback: a server that is crashing can send any.
            boolean confirmed = (branch.rolledBack && !dialect.canFollowCommit(e)) || dialect.reportsRollback(e);
            return isAboutThisCommit && confirmed ? Outcome.NO_COMMIT : new Outcome(false, e);
        } catch (RuntimeException ofDriver) {
            branch.discard();
            return new Outcome(false, ofDriver);
        }

        branch.finished = true;
        cleanUp(branch);
        return new Outcome(true, null);
    }

    /** Nothing fails a run that has committed. */
    private static void cleanUp(Branch branch) {
        try {
            branch.dialect().restoreSession();
            branch.close();
        } catch (SQLException | RuntimeException e) {
            WARNINGS.log(
                    Level.WARNING,
                    "transaction " + branch.run.id + " has committed in one phase, and its connection is closed because"
                            + " of a later error",
                    e);
            branch.discard();
        }
    }
}
