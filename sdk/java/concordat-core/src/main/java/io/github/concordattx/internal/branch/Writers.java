package io.github.concordattx.internal.branch;

import java.sql.Connection;
import java.sql.SQLException;

/** A database's way to let the read of an ordinary request wait for the branches that have written to its tables. */
public sealed interface Writers permits AwaitWriters, LockTest {
    Syntax syntax();

    /**
     * Waits on a connection that is in no branch. Even after an error, the application's transaction is as it was.
     *
     * @param isFirst whether the read would be the first statement of its transaction, or is in auto-commit mode
     */
    void awaitOutside(Connection connection, ReadWait wait, boolean isFirst) throws SQLException;
}
