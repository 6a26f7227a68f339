package io.github.concordattx;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.HashMap;
import java.util.Map;

/**
 * A branch in {@link TestMode}: an ordinary transaction, or a savepoint in the test's own. It uses only JDBC, and so
 * cannot ask the database what has written, nor end a SET LOCAL before the run ends.
 */
final class TestDatabase extends Database {
    private final String product;
    private final boolean inTestTransaction;
    private final Map<String, Savepoint> savepoints = new HashMap<>();
    private Savepoint start;
    private Integer isolationToRestore;
    private int writes;

    TestDatabase(
            Connection connection,
            ConcordatDataSource source,
            Request request,
            String product,
            boolean inTestTransaction) {
        super(connection, source, request);
        this.product = product;
        this.inTestTransaction = inTestTransaction;
    }

    @Override
    boolean isMysql() {
        return product.equals("MariaDB") || product.equals("MySQL");
    }

    @Override
    boolean isPostgres() {
        return product.equals("PostgreSQL");
    }

    @Override
    void begin(Isolation isolation) throws SQLException {
        if (inTestTransaction) {
            start = connection.setSavepoint();
            return;
        }

        if (isolation != Isolation.DEFAULT) {
            isolationToRestore = connection.getTransactionIsolation();
            connection.setTransactionIsolation(isolation.level);
        }
        connection.setAutoCommit(false);
    }

    @Override
    boolean prepare(boolean watched) {
        receipt = new Receipt("test", request.id, request.terms.run(), "test");
        return true;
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

    /** Nothing was really prepared, so the commit can still fail, for example on a deferred constraint. */
    private void commit() throws SQLException {
        try {
            connection.commit();
        } catch (SQLException e) {
            request.failUnlessFailed("the commit failed: " + e.getMessage(), e);
            throw e;
        }
    }

    @Override
    void beforeStatement(SqlText text) {
        if (text.has(SqlText.Trait.WRITE)) {
            writes++;
        }
    }

    @Override
    boolean hasWritten() {
        return writes > 0;
    }

    @Override
    Work<Boolean, SQLException> watchWrites() {
        int before = writes;
        return () -> writes > before;
    }

    @Override
    void setSavepoint(String name) throws SQLException {
        savepoints.put(name, connection.setSavepoint());
    }

    @Override
    void releaseSavepoint(String name) {
        savepoints.remove(name);
    }

    @Override
    void rollbackTo(String name) throws SQLException {
        connection.rollback(savepoints.get(name));
        setSavepoint(name); // Some drivers allow only one rollback to a savepoint.
    }
}
