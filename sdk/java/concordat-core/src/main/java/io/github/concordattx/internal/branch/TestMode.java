package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.Receipt;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.HashMap;
import java.util.Map;

/**
 * Implements a branch in test mode, in which an application's tests run without a cluster. The branch is an ordinary
 * transaction, or a savepoint if the test has already begun a transaction. This class uses only portable JDBC, so it
 * infers writes from the SQL text instead of asking the database. It also cannot revert a SET LOCAL when a local
 * transaction commits, so the setting stays in effect until the run ends.
 */
final class TestMode extends Dialect {
    private final boolean inTestTransaction;
    private final Map<String, Savepoint> savepoints = new HashMap<>();
    /** The savepoint at which the branch began inside the test's transaction, or null. */
    private Savepoint start;

    private Integer isolationToRestore;
    private int writes;

    TestMode(Connection connection, Pool pool, Call call, Effects effects, Product product, boolean inTestTransaction)
            throws SQLException {
        super(product, connection, pool, call, effects);
        this.inTestTransaction = inTestTransaction;
    }

    /** A survey applies the rules for snapshots, so that it finds the requests that production would refuse. */
    @Override
    public boolean takesSnapshotLate() {
        return call.run.survey != null && syntax() == Syntax.MYSQL;
    }

    @Override
    void begin(boolean independent) {
        // Test mode has no routines to call.
    }

    @Override
    void undoStart() throws SQLException {
        settle(false);
        isolationToRestore = null;
    }

    @Override
    void start(Isolation isolation) throws SQLException {
        if (inTestTransaction) {
            start = connection.setSavepoint();
            return;
        }

        if (isolation != Isolation.DEFAULT) {
            isolationToRestore = connection.getTransactionIsolation();
            connection.setTransactionIsolation(IsolationLevels.toJdbc(isolation));
        }
        connection.setAutoCommit(false);
    }

    /** Issues a dummy receipt and always returns true, so that the branch stays open until {@link #settle}. */
    @Override
    boolean needsPrepare(boolean watched) {
        receipt = new Receipt("test", call.run.id, call.run.terms.run(), "test");
        return true;
    }

    @Override
    void prepare(long watchedUntil) {
        // The transaction stays open until it is settled.
    }

    @Override
    void commitOnePhase() {
        throw new UnsupportedOperationException(
                ErrorNames.message("internal-error", "test mode ignores one-phase commit"));
    }

    @Override
    void endRead() {
        throw new UnsupportedOperationException(
                ErrorNames.message("internal-error", "test mode prepares every branch"));
    }

    @Override
    void rollback() throws SQLException {
        settle(false);
    }

    @Override
    void settle(boolean commit) throws SQLException {
        if (inTestTransaction) {
            if (!commit && start != null) {
                connection.rollback(start);
            }
            return;
        }

        if (commit) {
            commit();
        } else {
            connection.rollback();
        }
        if (isolationToRestore != null) {
            connection.setTransactionIsolation(isolationToRestore);
        }
    }

    /**
     * Commits the branch. It was never really prepared, so this can still fail, for example on a deferred constraint.
     */
    private void commit() throws SQLException {
        try {
            connection.commit();
        } catch (SQLException e) {
            call.run.failUnlessFailed("cannot-prepare", "the commit failed: " + e.getMessage(), e);
            throw e;
        }
    }

    @Override
    public void beforeStatement(SqlText text, Work<?, SQLException> method) {
        if (text.has(SqlText.Trait.WRITE)) {
            writes++;
        }
    }

    @Override
    public boolean hasWritten() {
        return writes > 0;
    }

    @Override
    public Work<Boolean, SQLException> watchWrites(boolean readOnly) {
        int before = writes;
        return () -> writes > before;
    }

    @Override
    public void setSavepoint(String name) throws SQLException {
        savepoints.put(name, connection.setSavepoint());
    }

    @Override
    public void releaseSavepoint(String name) {
        savepoints.remove(name);
    }

    @Override
    public void rollbackTo(String name) throws SQLException {
        connection.rollback(savepoints.get(name));
        setSavepoint(name); // Some drivers allow only one rollback to a savepoint.
    }
}
