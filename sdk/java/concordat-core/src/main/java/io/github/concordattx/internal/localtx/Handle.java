package io.github.concordattx.internal.localtx;

import io.github.concordattx.Isolation;
import io.github.concordattx.internal.branch.IsolationLevels;
import io.github.concordattx.internal.branch.Pool;
import io.github.concordattx.internal.support.ErrorNames;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;

/**
 * The state behind one of the application's JDBC connections. The connection may be opened before a run and outlive it,
 * as with JPA's open-in-view pattern. Inside a run, the handle shares the request's branch through a {@link Session}.
 * Outside a run, it uses a pooled connection of its own. This class manages the switch between the two.
 *
 * <p>For example, a controller loads a user on the handle's own connection, and then starts a run. The handle lends
 * that connection to the branch, and normally gets it back when the run ends, in time to render the view.
 */
public final class Handle {
    static final AtomicLong CHECKOUTS = new AtomicLong();

    /** Numbers the connections in the order in which the application opened them. */
    final long checkout = CHECKOUTS.incrementAndGet();

    public final Pool pool;
    /** The memory that all connections of the pool share. */
    public final DecidingReads decidingReads;

    /** The session's open statements, which the handle closes when the application closes the connection. */
    final Set<Statement> statements = ConcurrentHashMap.newKeySet(0);

    /**
     * Whether the application changed the schema or another setting. Settings are stored in the physical connection, so
     * the handle must then keep using the same one.
     */
    volatile boolean hasSettings;
    /** Whether the application may have taken a session lock outside a run. */
    volatile boolean mayHoldLocks;
    /** Whether a transaction that began outside a run is still open. */
    boolean inOwnTransaction;

    /** Whether that transaction may have done anything yet. */
    private boolean hasOwnWork;
    /** Whether a statement outside a run has left state that the start of a transaction would end, as LOCK TABLES does. */
    private boolean hasFragileState;

    // The flags set by the application. They apply both inside and outside runs.
    Isolation isolation = Isolation.DEFAULT;
    private Boolean autoCommit;
    private Boolean readOnly;

    /** The pooled connection for work outside a run, or null if it has not been acquired or is on loan to a branch. */
    private volatile Connection own;
    /**
     * Whether the flags above must be applied to {@code own} before its next use. Inside a run, the application's
     * changes to them are recorded in the handle but do not reach the driver.
     */
    private boolean ownLacksFlags;

    private volatile boolean closed;

    /** Creates a handle. If {@code own} is null, a connection is acquired when one is needed outside a run. */
    public Handle(Pool pool, DecidingReads decidingReads, Connection own) {
        this.pool = pool;
        this.decidingReads = decidingReads;
        this.own = own;
    }

    public boolean autoCommit() {
        return autoCommit != null ? autoCommit : pool.autoCommit();
    }

    public boolean readOnly() {
        return readOnly != null && readOnly;
    }

    /**
     * Lends this handle's connection to a branch, so that the request does not need a second connection. Returns null
     * if the handle has no connection.
     */
    synchronized Connection lend() {
        Connection lent = own;
        own = null;
        return lent;
    }

    /** Offers a connection to the handle. Returns true if the handle takes ownership and will close it. */
    synchronized boolean take(Connection connection) {
        boolean wanted = !closed && own == null;
        if (wanted) {
            own = connection;
        }
        return wanted;
    }

    /** Returns the connection for work outside a run, acquiring one from the pool if necessary. */
    public Connection own() throws SQLException {
        if (own == null) {
            Connection fresh = pool.acquire();
            if (!take(fresh)) {
                fresh.close();
            }
        }
        if (ownLacksFlags && !inOwnTransaction) {
            if (isolation != Isolation.DEFAULT) {
                own.setTransactionIsolation(IsolationLevels.toJdbc(isolation));
            }
            if (readOnly != null) {
                own.setReadOnly(readOnly);
            }
            own.setAutoCommit(autoCommit());
        }
        ownLacksFlags = false;
        return own;
    }

    @SuppressWarnings("ReferenceEquality")
    public boolean owns(Connection connection) {
        return own == connection;
    }

    /** Like {@link #own}, but returns null instead of acquiring a connection. */
    public Connection ownIfAny() {
        return own;
    }

    public void setAutoCommit(boolean on) {
        autoCommit = on;
    }

    public void setReadOnly(boolean on) {
        readOnly = on;
    }

    public void setIsolation(Isolation level) {
        isolation = level;
    }

    public boolean hasSettings() {
        return hasSettings;
    }

    public void changedSettings() {
        hasSettings = true;
    }

    public void mayHaveTakenLock() {
        mayHoldLocks = true;
    }

    public boolean isInOwnTransaction() {
        return inOwnTransaction;
    }

    public void setInOwnTransaction(boolean open) {
        inOwnTransaction = open;
        hasOwnWork &= open;
    }

    /** Notes that the application has used its own connection, which may have begun a transaction. */
    public void noteOwnWork() {
        hasOwnWork |= !autoCommit();
    }

    public void noteFragileState() {
        hasFragileState = true;
    }

    /** Returns whether a transaction of the library on the handle's own connection would disturb nothing. */
    boolean isBeforeOwnWork() {
        return !hasOwnWork && !hasFragileState;
    }

    public boolean isClosed() {
        return closed;
    }

    /** Closes a session, so that the handle can be used outside that session's run or in a different run. */
    @SuppressWarnings("ReferenceEquality")
    public void leave(Session session) throws SQLException {
        String id = session.run.id;
        if (!session.run.hasEnded() && session.inTransaction()) {
            throw new SQLException(ErrorNames.message(
                    "connection-shared",
                    "this connection has an open local transaction in transaction " + id
                            + ". Use another connection for other work; in Spring, PROPAGATION_REQUIRES_NEW takes"
                            + " one"));
        }
        // The application's settings or open transaction are on the physical connection that the branch used. The
        // handle can continue only if it got that connection back. On any other connection, its next statement would
        // silently run with the wrong schema or role.
        if ((hasSettings || inOwnTransaction) && own != session.connection()) {
            throw new SQLException(
                    ErrorNames.message(
                            "connection-shared",
                            "the settings of this connection stay with transaction " + id + ". Use another connection"),
                    "08003");
        }

        session.close();
        ownLacksFlags = true;
    }

    /** Closes the handle and its statements, connection and session. Outside a run, {@code session} is null. */
    public void close(Session session) throws SQLException {
        closed = true;

        // Detach the handle's own connection, if any, so that it is closed even if closing a statement fails.
        Connection connection = lend();
        try (connection) {
            for (Statement statement : statements) {
                statement.close();
            }
            statements.clear();
            if (session != null) {
                session.close();
            }
        }
    }
}
