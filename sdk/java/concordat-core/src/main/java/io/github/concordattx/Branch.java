package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.ReentrantLock;

/**
 * The one database transaction of a request in one database, from taking a connection to returning it. The
 * application's connections share it as {@link Session}s. The lock lets one thread at a time use the connection, and
 * also guards the sessions and their local transactions.
 */
final class Branch {
    private static final long POOL_WAIT = 1000;

    final Request request;
    final ConcordatDataSource source;
    private final ReentrantLock lock = new ReentrantLock(true);
    final Turns turns = new Turns(this, lock.newCondition());
    final SessionSettings settings = new SessionSettings(this);

    /** Null while the branch has no connection. */
    Database database;

    /** The session whose connection the branch has borrowed, or null if it has taken one from the pool. */
    private Session lender;

    private boolean initialAutoCommit;
    private Isolation isolation = Isolation.DEFAULT;
    private Isolation connectionIsolation;
    private int savepoints;
    /** The application has set a lock timeout itself, and so expects its errors. */
    private boolean ownLockTimeout;

    private volatile boolean begun;
    /** The database transaction has ended without a rollback of the application's work. */
    private boolean finished;
    /** Not null once the branch is prepared. */
    private volatile Receipt receipt;

    private String outcomeQuery;
    private Statement running; // guarded by this

    Branch(Request request, ConcordatDataSource source) {
        this.request = request;
        this.source = source;
    }

    boolean hasBegun() {
        return begun;
    }

    boolean isPrepared() {
        return receipt != null;
    }

    /** Returns whether the work of the branch can still commit, and can still change. */
    boolean isUsable() {
        return database != null && !finished && request.failure == null;
    }

    <T, E extends Throwable> T locked(Work<T, E> work) throws E {
        lock.lock();
        try {
            return work.call();
        } finally {
            lock.unlock();
        }
    }

    <E extends Throwable> void lockedRun(Action<E> action) throws E {
        locked(() -> {
            action.run();
            return null;
        });
    }

    /** Does work for the application. The request does not prepare before it is done. */
    <T> T use(Work<T, SQLException> work) throws SQLException {
        request.beginStatement();
        try {
            return locked(() -> {
                request.check();
                return work.call();
            });
        } finally {
            request.endStatement();
        }
    }

    /** Runs statements of the library. If one fails, the branch is in an unknown state, and the run cannot commit. */
    <T> T own(Work<T, SQLException> statements) {
        try {
            return statements.call();
        } catch (SQLException e) {
            request.checkTimeout();
            throw request.fail(request.failure != null ? request.failure : database.classifyOwn(e));
        }
    }

    void ownRun(Action<SQLException> statements) {
        own(() -> {
            statements.run();
            return null;
        });
    }

    /** Runs a statement of the application, and notices a conflict however the application hides the error. */
    <T> T watch(SqlText text, Statement statement, Work<T, SQLException> method) throws SQLException {
        setRunning(statement);
        try {
            T result = method.call();
            database.afterSuccess(text);
            ownLockTimeout |= text.has(SqlText.Trait.OWN_WAIT) && text.changesSettings();
            return result;
        } catch (SQLException e) {
            Failure failure = database.classify(e);
            boolean expectsTimeout = ownLockTimeout || text.has(SqlText.Trait.OWN_WAIT);
            if (failure != null && !(expectsTimeout && failure.kind() == Failure.Kind.LOCK_TIMEOUT)) {
                throw request.fail(failure);
            }
            if (request.failure != null) { // such as the timeout, which has cancelled the statement
                throw request.failure.toException(request.id, e);
            }
            throw e;
        } finally {
            setRunning(null);
        }
    }

    /** Opens a session. If the branch has no connection yet, it borrows that of the handle, or one of the pool. */
    Session open(ConnectionHandle handle) throws SQLException {
        return use(() -> {
            Connection lent = database == null ? handle.lend() : null;
            if (database == null) {
                connect(handle, lent);
            }
            if (lent == null && (handle.hasSettings || handle.inOwnTransaction)) {
                throw turns.overlap(
                        "a connection has state from before this run, but the run already uses another connection");
            }

            Session session = new Session(this, handle);
            settings.open(session, handle.hasSettings);
            if (lent != null) {
                lender = session;
            }
            return session;
        });
    }

    private void connect(ConnectionHandle handle, Connection lent) throws SQLException {
        Connection connection = lent != null ? lent : acquire();
        try {
            if (ConnectionHandle.isHandle(connection)) {
                throw request.refuse("this pool takes its connections from a wrapped data source; wrap only the pool."
                        + " In Spring, set concordat.data-sources.BEAN.enabled=false for the inner one");
            }
            initialAutoCommit = connection.getAutoCommit();
            database = Database.of(connection, source, request, handle.inOwnTransaction);
        } finally {
            if (database == null && !(lent != null && handle.take(lent))) {
                connection.close();
            }
        }
    }

    private Connection acquire() throws SQLException {
        long wait = Math.min(request.poolWait(), request.timeLeft() + 1);
        try {
            return Timers.within(wait, source::acquire);
        } catch (TimeoutException e) {
            request.check();
            throw request.fail(Failure.lockTimeout("the pool had no free connection for " + wait + " ms", e));
        }
    }

    /** Begins the database transaction unless it has begun, and makes sure that it is at least this strict. */
    void begin(Isolation ofLocalTransaction, boolean singleStatement) {
        Isolation wanted = request.isolation.orStricter(ofLocalTransaction);
        if (!begun) {
            // Later local transactions that ask for no level expect that of the connection.
            boolean mayBeWeaker = request.isolation == Isolation.DEFAULT
                    && wanted != Isolation.DEFAULT
                    && wanted != Isolation.SERIALIZABLE;
            if (mayBeWeaker) {
                own(this::connectionIsolation);
            }
            begun = true;
            isolation = wanted;
            ownRun(() -> database.begin(wanted));
            return;
        }

        boolean expectsDefault = wanted == Isolation.DEFAULT && !singleStatement && connectionIsolation != null;
        Isolation needed = expectsDefault ? connectionIsolation : wanted;
        if (needed != Isolation.DEFAULT && needed.level > actualIsolation().level) {
            throw request.refuse("the isolation level " + needed.sql() + " comes too late, because a request has one"
                    + " transaction in each database. Set the option isolation of the route or of the transaction");
        }
    }

    /**
     * In InnoDB at REPEATABLE READ, the first plain read fixes the snapshot of the whole branch. But code that locks a row
     * and then reads relies on a snapshot from after the lock. Returns false if the old one has to stay.
     */
    boolean renewSnapshot(Isolation ofLocalTransaction, boolean othersNeedIt) {
        if (!(database instanceof Mysql mysql) || actualIsolation() != Isolation.REPEATABLE_READ) {
            return true;
        }
        if (othersNeedIt || own(mysql::hasWritten)) {
            return false;
        }

        isolation = request.isolation.orStricter(ofLocalTransaction);
        ownRun(() -> mysql.restart(isolation));
        return true;
    }

    private Isolation actualIsolation() {
        return isolation != Isolation.DEFAULT ? isolation : own(this::connectionIsolation);
    }

    /** Returns the level of a local transaction that asks for none. */
    Isolation defaultIsolation() throws SQLException {
        return request.isolation != Isolation.DEFAULT ? request.isolation : connectionIsolation();
    }

    private Isolation connectionIsolation() throws SQLException {
        if (connectionIsolation == null) {
            connectionIsolation = Isolation.of(database.connection.getTransactionIsolation());
        }
        return connectionIsolation;
    }

    int nextSavepoint() {
        return ++savepoints;
    }

    boolean hasWritten() {
        return locked(() -> begun && (!isUsable() || turns.isAborted() || own(database::hasWritten)));
    }

    private synchronized void setRunning(Statement statement) {
        running = statement;
    }

    private synchronized void cancelStatement() {
        try {
            if (running != null) {
                running.cancel();
            }
        } catch (SQLException e) {
            Request.LOG.log(Level.DEBUG, "cannot cancel a statement, so the rollback waits for it", e);
        }
    }

    /** Prepares the branch, and returns its receipt or null. If that fails, the request has a failure. */
    Receipt prepare(boolean watched, boolean early) {
        return locked(() -> {
            try {
                if (isUsable()) {
                    turns.endOpenTransactions(early);
                    settings.verify(lender); // It gets the connection back.
                    if (watched && !begun) {
                        begin(Isolation.DEFAULT, true);
                    }
                    if (begun) {
                        ownRun(() -> finish(watched));
                    }
                }
            } catch (ConcordatException e) {
                Request.LOG.log(Level.DEBUG, "the prepare failed", e);
            }
            rollback();
            return receipt;
        });
    }

    private void finish(boolean watched) throws SQLException {
        request.triedToPrepare = true;
        if (database.prepare(watched)) {
            receipt = database.receipt;
            outcomeQuery = database.outcomeQuery();
        }
        finished = true;
        freeSessionLocks();
    }

    /** A borrowed connection keeps its locks, because the application may have taken them around the run. */
    private void freeSessionLocks() throws SQLException {
        if (lender == null) {
            database.freeSessionLocks();
        }
    }

    /** Rolls back and returns the connection, unless the branch is prepared. Any thread may call it. */
    void rollback() {
        cancelStatement();
        lockedRun(() -> {
            if (receipt == null) {
                disconnect();
            }
        });
    }

    /** Like {@link #rollback}, but leaves a prepared branch to its agent. */
    void close() {
        cancelStatement();
        lockedRun(this::disconnect);
    }

    /** Commits or rolls back a caller's prepared branch. Returns false if it is still the agent's to do. */
    boolean settle(boolean commit) {
        cancelStatement();
        return locked(() -> {
            try {
                if (receipt != null && database != null) {
                    database.settle(commit);
                }
                return true;
            } catch (SQLException e) {
                Request.LOG.log(Level.DEBUG, "cannot settle " + receipt + "; its agent may have done so", e);
                disconnect();
                return commit && outcome().equals("committed");
            } finally {
                disconnect();
            }
        });
    }

    /** Returns "prepared", "committed" or "absent" for a prepared branch, or "" if the database does not answer. */
    String outcome() {
        return runOnPool(outcomeQuery);
    }

    /** Runs a statement of the library, unless it is null, on another connection. Returns its first cell or "". */
    private String runOnPool(String sql) {
        if (sql == null) {
            return "";
        }
        try (Connection connection = Timers.within(POOL_WAIT, source::acquire)) {
            try {
                return Database.run(connection, sql).stream().findFirst().orElse("");
            } finally {
                if (isLost(connection)) {
                    evict(connection);
                } else if (!connection.getAutoCommit()) {
                    connection.rollback();
                }
            }
        } catch (SQLException | TimeoutException | RuntimeException e) {
            Request.LOG.log(Level.DEBUG, sql + " failed", e);
            return "";
        }
    }

    private void disconnect() {
        if (database == null) {
            return;
        }
        Connection connection = database.connection;
        Session heir = heir();
        boolean reusable = false;
        String kill = null;

        try {
            if (begun && !finished) {
                database.rollback();
                freeSessionLocks();
            }
            if (connection.getAutoCommit() != initialAutoCommit) {
                connection.setAutoCommit(initialAutoCommit);
            }
            reusable = !isLost(connection) && hasIntendedSettings(heir);
        } catch (SQLException e) {
            Request.LOG.log(Level.DEBUG, "the rollback failed, so the connection is closed", e);
            kill = database.killStatement();
        } finally {
            database = null;
            if (!reusable) {
                evict(connection);
            }
            if (!(reusable && heir != null && heir.handle.take(connection))) {
                returnToPool(connection);
            }
        }
        runOnPool(kill);
    }

    /**
     * Returns the session that keeps the connection, or null. A caller's connection that outlives its run, as with
     * open-in-view, still needs the tenant that it has chosen, and resets it later.
     */
    private Session heir() {
        boolean goesOn = finished && request.role != Request.Role.SERVICE;
        return lender == null && goesOn ? settings.soleOwner() : lender;
    }

    /** Returns false if a tenant or role could leak, because its reset was refused, undone, or has not come yet. */
    private boolean hasIntendedSettings(Session heir) {
        if (finished) {
            return settings.belongOnlyTo(heir);
        }
        boolean rolledBackToPoolState = database.isPostgres() && lender == null;
        return rolledBackToPoolState || !settings.wereTouched();
    }

    /** The pool has not seen the errors of the library's statements, which bypass it. */
    private static boolean isLost(Connection connection) throws SQLException {
        return connection.unwrap(Connection.class).isClosed();
    }

    /** JDBC cannot tell a pool to discard a connection. But every pool discards one that it has seen fail. */
    private static void evict(Connection connection) {
        try {
            connection.abort(Runnable::run);
            try (Statement statement = connection.createStatement()) {
                statement.execute("SELECT 1");
            }
        } catch (SQLException expected) {
            Request.LOG.log(Level.TRACE, "the connection is closed", expected);
        }
    }

    private static void returnToPool(Connection connection) {
        try {
            connection.close();
        } catch (SQLException e) {
            Request.LOG.log(Level.DEBUG, "cannot return a connection to its pool", e);
        }
    }
}
