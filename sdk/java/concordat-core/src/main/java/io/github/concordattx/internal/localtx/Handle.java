package io.github.concordattx.internal.localtx;

import io.github.concordattx.Isolation;
import io.github.concordattx.internal.branch.IsolationLevels;
import io.github.concordattx.internal.branch.Pool;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/**
 * What one connection of the application remembers. It may be older than a run or outlive it, as with JPA's open-in-view,
 * so it has a {@link Session} inside a run, and a connection of its own outside.
 */
public final class Handle {
    public final Pool pool;
    /** The open statements of the session. A pool would close them with the connection. */
    final Set<Statement> statements = ConcurrentHashMap.newKeySet(0);

    /** The application has changed the schema or another setting, so no other physical connection can stand in. */
    volatile boolean hasSettings;
    /** A transaction that began outside a run is open. */
    boolean inOwnTransaction;

    // The flags that the application has set. They follow the handle into a run and out of it.
    Isolation isolation = Isolation.DEFAULT;
    private Boolean autoCommit;
    private Boolean readOnly;

    private volatile Connection own;
    private boolean ownLacksFlags;
    private volatile boolean closed;

    /** If own is null, the handle takes a connection from the pool unless its branch has one. */
    public Handle(Pool pool, Connection own) {
        this.pool = pool;
        this.own = own;
    }

    public boolean autoCommit() {
        return autoCommit != null ? autoCommit : pool.autoCommit();
    }

    public boolean readOnly() {
        return readOnly != null && readOnly;
    }

    /** Gives the handle's own connection to a branch, so that a request does not need two. It may be null. */
    synchronized Connection lend() {
        Connection lent = own;
        own = null;
        return lent;
    }

    /** Offers a connection to the handle, and returns whether the handle will close it. */
    synchronized boolean take(Connection connection) {
        boolean wanted = !closed && own == null;
        if (wanted) {
            own = connection;
        }
        return wanted;
    }

    /** Returns the connection for work outside a run. It takes one from the pool if necessary. */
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

    /** Like {@link #own}, but returns null instead of taking one. */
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

    public boolean isInOwnTransaction() {
        return inOwnTransaction;
    }

    public void setInOwnTransaction(boolean open) {
        inOwnTransaction = open;
    }

    public boolean isClosed() {
        return closed;
    }

    /** Closes a session, so that the handle can work outside its run or in another one. */
    @SuppressWarnings("ReferenceEquality")
    public void leave(Session session) throws SQLException {
        String id = session.run.id;
        if (!session.run.hasEnded() && session.inTransaction()) {
            throw new SQLException("this connection has an open local transaction in transaction " + id
                    + ". Use another connection for other work; in Spring, PROPAGATION_REQUIRES_NEW takes one");
        }
        // A fresh connection would silently run the next statement in the wrong schema or role.
        if ((hasSettings || inOwnTransaction) && own != session.connection) {
            throw new SQLException(
                    "the settings of this connection stay with transaction " + id + ". Use another connection",
                    "08003");
        }

        session.close();
        ownLacksFlags = true;
    }

    /** The session is null outside a run. */
    public void close(Session session) throws SQLException {
        closed = true;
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
