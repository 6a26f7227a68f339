package io.github.concordattx.internal.branch;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Collections;
import java.util.Set;
import java.util.WeakHashMap;

/**
 * The session locks that a branch's statements take and release, over all its calls. They must last until the global
 * commit, whereas those that the connection had before the branch must be left alone.
 */
public final class SessionLocks {
    /** The physical connections on which a statement outside a branch has named a session lock. */
    private static final Set<Connection> MARKED =
            Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

    /** Whether any statement's SQL took or released one. */
    boolean areUsed;
    /** Whether a statement may have done so since the last call to keep_locks. */
    boolean haveChanged;
    /** The locks that are being kept for the global commit, as encoded by the keep_locks routine. */
    String kept = "";

    /** Whether the connection may have locks already, because it is marked or the application opened it before the run. */
    boolean mayPrecedeBranch;
    /** Whether such a connection is known to have locks or settings, which ending its session would destroy. */
    boolean hasEarlierState;
    /** In PostgreSQL, the earlier locks. If there may be any, this is null until they are queried. */
    String exempt;

    /** Whether the connection is marked, so that its locks are listed before stored code can take another. */
    boolean isMarked;

    SessionLocks() {}

    /** Notes that a connection may keep a session lock after it has returned to its pool, as a leader's does. */
    public static void mark(Connection connection) throws SQLException {
        MARKED.add(connection.unwrap(Connection.class));
    }

    static void unmark(Connection connection) throws SQLException {
        MARKED.remove(connection.unwrap(Connection.class));
    }

    /** Notes the connection that the branch is about to begin on. */
    void inspect(Connection connection) throws SQLException {
        isMarked = MARKED.contains(connection.unwrap(Connection.class));
        mayPrecedeBranch |= isMarked;
        hasEarlierState |= isMarked;
    }
}
