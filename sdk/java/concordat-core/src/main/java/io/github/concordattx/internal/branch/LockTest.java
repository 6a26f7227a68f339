package io.github.concordattx.internal.branch;

import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.support.Timers;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.function.BooleanSupplier;

/**
 * Lets a read wait in MariaDB or MySQL. A locking form of the read fails if it meets an uncommitted change. Only a
 * rollback releases its locks, so the session must not have an open transaction.
 *
 * @param routines the prefix that qualifies the names of Concordat's routines
 */
record LockTest(String routines, boolean isMariadb) implements Writers {
    /** The time between two tests, in milliseconds. */
    private static final long PAUSE = 10;

    @Override
    public Syntax syntax() {
        return Syntax.MYSQL;
    }

    /** Only the driver knows of a transaction that the application has begun in SQL, which the test would end. */
    @Override
    public void awaitOutside(Connection connection, ReadWait wait, boolean isFirst) throws SQLException {
        if (isFirst && !KnownPools.isInTransaction(connection).orElse(true)) {
            await(connection, wait, () -> true);
        }
    }

    /** Repeats the test for as long as it fails, another branch is undecided, and {@code goesOn} holds. */
    void await(Connection connection, ReadWait wait, BooleanSupplier goesOn) throws SQLException {
        if (!wait.parameters.areRepeatable()) {
            return;
        }

        long deadline = Timers.now() + wait.limitOn(connection);
        while (isLocked(connection, wait)) {
            List<String> branches = Dialect.run(connection, "CALL " + routines + "concordat_undecided_branches()");
            wait.skipped.retainAll(branches);
            branches.removeAll(wait.skipped);
            if (branches.isEmpty()) {
                return;
            }
            if (Timers.now() >= deadline || !goesOn.getAsBoolean() || !pause()) {
                wait.undecided.addAll(branches);
                return;
            }
        }
    }

    private boolean isLocked(Connection connection, ReadWait wait) throws SQLException {
        if (connection.getAutoCommit()) {
            Dialect.run(connection, "START TRANSACTION READ ONLY");
        }

        boolean isLocked = false;
        try {
            readWithLocks(connection.unwrap(Connection.class), wait);
        } catch (SQLException e) {
            if (SqlError.hasEndedSession(e)) {
                throw e;
            }
            isLocked = SqlError.isLockDenied(e);
            Log.LOG.log(Level.TRACE, "the locking form of a read failed", e);
        }
        Dialect.run(connection, "ROLLBACK");
        return isLocked;
    }

    private void readWithLocks(Connection driver, ReadWait wait) throws SQLException {
        String sql = wait.text.locking(isMariadb ? "LOCK IN SHARE MODE NOWAIT" : "FOR SHARE NOWAIT");
        boolean isPrepared = wait.parameters.isPrepared();
        try (Statement test = isPrepared ? driver.prepareStatement(sql) : driver.createStatement()) {
            // The test must not take more time or memory than the application allows its read.
            test.setQueryTimeout(wait.statement.getQueryTimeout());
            test.setFetchSize(wait.statement.getFetchSize());
            test.setMaxRows(wait.statement.getMaxRows());
            if (isPrepared) {
                wait.parameters.bindTo((PreparedStatement) test, 0);
            }

            ResultSet rows = isPrepared ? ((PreparedStatement) test).executeQuery() : test.executeQuery(sql);
            while (rows.next()) {
                // In a streamed result, any row can be the locked one.
            }
        }
    }

    /** Returns false if the thread was interrupted. */
    private static boolean pause() {
        try {
            Thread.sleep(PAUSE);
            return true;
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            return false;
        }
    }
}
