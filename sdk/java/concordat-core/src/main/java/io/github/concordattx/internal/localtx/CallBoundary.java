package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import java.util.concurrent.Semaphore;

/**
 * Hooks that isolate successive calls from each other when a service holds one branch open across them. Each call must
 * be able to roll back separately, and must not inherit an earlier call's tenant or role.
 *
 * <p>All methods are called with the branch's lock held. The default implementations do nothing, which suits a branch
 * that serves a single request.
 */
public interface CallBoundary {
    CallBoundary NONE = new CallBoundary() {};

    /**
     * Called when the application opens a connection. Fails the run if that connection would have the wrong session
     * settings.
     */
    default void checkSession(Branch branch, Handle handle) {}

    /**
     * Returns the semaphore that limits how many of a pool's connections are held between calls, or null if there is no
     * limit. The branch acquires a permit before it takes a connection.
     */
    default Semaphore places(Branch branch) {
        return null;
    }

    /** Called before each application statement, and before its local transaction sets a savepoint. */
    default void beforeStatement(Branch branch, SqlText text) {}

    default void statementFailed() {}

    /**
     * Called after the rollback of a local transaction that only locked rows, as with SELECT FOR UPDATE. The rollback
     * may have released locks that later calls depend on.
     */
    default void lockingReadRolledBack(Branch branch) {}

    /** Records a session change that only the pool knows how to reset. */
    default void cannotRestoreSession() {}

    /** Returns whether any completed call changed the session. */
    default boolean hasChangedSession() {
        return false;
    }
}
