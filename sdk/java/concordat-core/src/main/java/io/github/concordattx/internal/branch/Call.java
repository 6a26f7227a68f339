package io.github.concordattx.internal.branch;

import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.RunState;
import java.sql.SQLException;

/** The part of a branch that is replaced whole whenever a held branch passes to the next request. */
final class Call {
    /** The request that is using the branch. */
    final RunState run;

    final Maintenance maintenance;

    /** The run's first failure in this database, after which the branch cannot commit, or null. */
    Failure lost;
    /** The error with which an interrupt closed the connection, or null. It explains every later error. */
    SQLException interruption;
    /** Whether the session was given up on this side: after the application's timeout, or by the pool after an error. */
    boolean wasClosedByClient;
    /** Whether a PREPARE or COMMIT may have been sent, so that a lost session no longer proves a rollback. */
    boolean hasSentEnding;
    /** When the application's latest statement was sent, by {@link System#nanoTime}. */
    long statementSent;
    /** The last statement that this database rejected as invalid, or null. */
    RunState.InvalidSql invalidSql;

    /**
     * Whether the library has sent SQL since the application's last statement. In MariaDB and MySQL, that overwrites
     * values such as ROW_COUNT().
     */
    boolean sentOwnSql;
    /** Whether the application set its own lock timeout, and therefore expects lock timeout errors. */
    boolean hasOwnLockTimeout;

    Call(RunState run, Maintenance maintenance) {
        this.run = run;
        this.maintenance = maintenance;
    }
}
