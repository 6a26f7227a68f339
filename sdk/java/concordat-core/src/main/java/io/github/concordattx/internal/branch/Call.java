package io.github.concordattx.internal.branch;

import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.RunState;
import java.sql.SQLException;

/** The part of a branch that is replaced whole whenever a held branch passes to the next request. */
final class Call {
    /** The request that is using the branch. */
    final RunState run;

    /** The run's first failure in this database, after which the branch cannot commit, or null. */
    Failure lost;
    /** The error with which an interrupt closed the connection, or null. It explains every later error. */
    SQLException interruption;
    /** The last statement that this database rejected as invalid, or null. */
    RunState.InvalidSql invalidSql;

    /**
     * Whether the library has sent SQL since the application's last statement. In MariaDB and MySQL, that overwrites
     * values such as ROW_COUNT().
     */
    boolean sentOwnSql;
    /** Whether the application set its own lock timeout, and therefore expects lock timeout errors. */
    boolean hasOwnLockTimeout;

    Call(RunState run) {
        this.run = run;
    }
}
