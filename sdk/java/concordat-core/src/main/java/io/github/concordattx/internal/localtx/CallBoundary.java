package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import java.util.concurrent.Semaphore;

/**
 * Follows the sessions of a branch that outlives its request, to keep that request's work apart from the others'. All
 * methods are called with the lock of the branch. By default they do nothing, as a branch of one request needs.
 */
public interface CallBoundary {
    CallBoundary NONE = new CallBoundary() {};

    /** Precedes the opening of a session, and fails the run if the connection's state would be wrong. */
    default void checkSession(Branch branch, Handle handle) {}

    /** Returns the places of which the branch needs one before it takes a connection, or null. */
    default Semaphore places(Branch branch) {
        return null;
    }

    /** Precedes each statement of the application, and the savepoint of its local transaction. */
    default void beforeStatement(Branch branch, SqlText text) {}

    default void statementFailed() {}

    /** Follows the rollback of a local transaction that has only locked rows. */
    default void lockingReadRolledBack(Branch branch) {}

    /** Notes a change of the session that only the pool knows how to reset. */
    default void cannotRestoreSession() {}

    /** Returns whether a call that has ended has changed the session. */
    default boolean hasChangedSession() {
        return false;
    }
}
