package io.github.concordattx.spring.internal.transactions;

import java.sql.Connection;
import java.sql.SQLException;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.TransactionSystemException;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Shows the library the transaction that a test has opened, so that a run in test mode can be a savepoint in it. */
final class TestTransactions {
    private TestTransactions() {}

    /**
     * The library recognizes the begin of a transaction by {@code setAutoCommit(false)}. Spring and Hibernate omit that
     * call if the pool has already turned auto-commit off, and repeating it has no effect on the database.
     */
    static void announce() {
        for (Object resource :
                TransactionSynchronizationManager.getResourceMap().values()) {
            if (resource instanceof ConnectionHolder holder && holder.getConnectionHandle() != null) {
                announce(holder.getConnection());
            }
        }
    }

    private static void announce(Connection connection) {
        try {
            if (!connection.getAutoCommit()) {
                connection.setAutoCommit(false);
            }
        } catch (SQLException e) {
            throw new TransactionSystemException(e.getMessage(), e);
        }
    }
}
