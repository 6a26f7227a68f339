package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.locks.ReentrantLock;

/**
 * The one database transaction of a request in one database, from taking a connection to returning it. The
 * application's connections share it as {@link Session}s. The lock lets one thread at a time use the connection, and
 * also guards the sessions and their local transactions.
 *
 * <p>In a {@link Hold}, each call has an instance of its own, which takes over the connection from the one before.
 */
final class Branch {
    private static final long POOL_WAIT = 1000;
    private static final int PING_SECONDS = 5;

    final Request request;
    final ConcordatDataSource source;
    private final ReentrantLock lock = new ReentrantLock(true);
    final Turns turns = new Turns(this, lock.newCondition());
    final SessionSettings settings = new SessionSettings(this);

    /** Null while the branch has no connection. */
    Database database;

    /** Null unless the branch belongs to a hold. */
    HeldCalls calls;

    /** The session whose connection the branch has borrowed, or null if it has taken one from the pool. */
    private Session lender;

    private boolean initialAutoCommit;
    private Isolation isolation = Isolation.DEFAULT;
    private Isolation connectionIsolation;
    private int savepoints;
    /** The application has set a lock timeout itself, and so expects its errors. */
    private boolean ownLockTimeout;

    private volatile boolean lookedLikeWrite;
    /** A statement other than INSERT, UPDATE, DELETE or REPLACE was sent. */
    private boolean mayHaveQueried;
    /** What the request that began the branch has declared. */
    private boolean independent;
    /** The first failure of the run that happened in this database, or null. */
    private Failure ownFailure;
    /** The statements that the application has not closed. */
    final Set<Statement> statements = ConcurrentHashMap.newKeySet(0);

    /** An earlier call of the hold has begun the database transaction. */
    private volatile boolean continued;
    /** The call has ended, and the connection waits for the next one. */
    private boolean parked;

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

    boolean looksLikeWriter() {
        return lookedLikeWrite;
    }

    boolean beganInThisRequest() {
        return begun && !continued;
    }

    /** Returns whether the work of the branch can still commit, and can still change. */
    boolean isUsable() {
        return database != null && !finished && !parked && request.failure == null;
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
    <T> T own(Work<T, SQLException> sql) {
        try {
            return sql.call();
        } catch (SQLException e) {
            request.checkTimeout();
            request.throwFailure();
            throw fail(hasLostHold(e) ? Failure.lostHold(e.getMessage(), e) : database.classifyOwn(e));
        }
    }

    private ConcordatException fail(Failure failure) {
        if (ownFailure == null) {
            ownFailure = failure;
        }
        return request.fail(failure);
    }

    /** A connection that breaks between calls takes their work with it. A retry can do that work again. */
    private boolean hasLostHold(SQLException error) {
        try {
            return continued && (String.valueOf(error.getSQLState()).startsWith("08") || isLost(database.connection));
        } catch (SQLException closed) {
            return true;
        }
    }

    void ownRun(Action<SQLException> sql) {
        own(() -> {
            sql.run();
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
            if (calls != null) {
                calls.statementFailed();
            }

            Failure failure = hasLostHold(e) ? Failure.lostHold(e.getMessage(), e) : database.classify(e);
            boolean expectsTimeout = ownLockTimeout || text.has(SqlText.Trait.OWN_WAIT);
            if (failure != null && !(expectsTimeout && failure.kind() == Failure.Kind.LOCK_TIMEOUT)) {
                throw fail(failure);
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
            if (request.hold != null && handle.hasSettings) {
                throw request.refuse(
                        Holds.cannotHold("it uses a connection whose session was changed before the request joined the"
                                + " transaction. Take the connection after Concordat's filter"));
            }
            if (calls != null) {
                calls.checkSession(request, source);
            }

            // A held branch outlives the request, so it could not give a borrowed connection back.
            Connection lent = database == null && request.hold == null ? handle.lend() : null;
            if (database == null) {
                try {
                    connect(handle, lent);
                } catch (SQLException e) {
                    request.unavailable = true;
                    throw e;
                }
            }
            if (lent == null && (handle.hasSettings || handle.inOwnTransaction)) {
                throw turns.overlap(
                        "a connection has state from before this run, but the run already uses another connection");
            }

            Session session = new Session(this, handle);
            settings.open(session, handle.hasSettings);
            if (lent != null) {
                lender = session;
                database.borrowed = true;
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
                freePlace();
                connection.close();
            }
        }
    }

    private Connection acquire() throws SQLException {
        long wait = Math.min(request.poolWait(), request.timeLeft() + 1);
        if (request.hold != null) {
            takePlace(wait);
        }

        Connection connection = null;
        try {
            connection = Timers.within(wait, source::acquire);
            return connection;
        } catch (TimeoutException e) {
            request.check();
            throw request.fail(Failure.lockTimeout("the pool had no free connection for " + wait + " ms", e));
        } finally {
            if (connection == null) {
                freePlace();
            }
        }
    }

    private void takePlace(long wait) throws SQLException {
        Semaphore places = request.hold.owner.placesIn(source.pool, request);
        try {
            if (!places.tryAcquire(wait, TimeUnit.MILLISECONDS)) {
                request.check();
                throw request.fail(Failure.lockTimeout(
                        "the pool was at its limit of max holds for " + wait
                                + " ms. Raise the pool's size or max holds",
                        null));
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new SQLException("interrupted while waiting for a connection", e);
        }
        calls = new HeldCalls(request.hold, places);
    }

    private void freePlace() {
        if (calls != null) {
            calls.freePlace();
            calls = null;
        }
    }

    /** Precedes each statement of the application, before its local transaction takes its turn. */
    void beforeStatement(SqlText text) {
        lookedLikeWrite |= text.has(SqlText.Trait.WRITE);
        mayHaveQueried |= !text.onlyChangesRows();
        if (calls != null) {
            calls.checkLostLocks(request, text);
            ownRun(() -> calls.beforeStatement(database, text));
        }
    }

    /** PostgreSQL releases row locks at a rollback to a savepoint. The stricter levels prevent a lost update anyway. */
    void lockingReadRolledBack() {
        if (calls != null && database.isPostgres() && actualIsolation().level <= Isolation.READ_COMMITTED.level) {
            calls.locksWereLost();
        }
    }

    /** Begins the database transaction unless it has begun, and makes sure that it is at least this strict. */
    void begin(Isolation ofLocalTransaction, boolean singleStatement) {
        Isolation wanted = request.isolation.orStricter(ofLocalTransaction);
        if (!begun) {
            // Later local transactions and calls that ask for no level expect that of the connection.
            boolean mayBeWeaker = (request.isolation == Isolation.DEFAULT || calls != null)
                    && wanted != Isolation.DEFAULT
                    && wanted != Isolation.SERIALIZABLE;
            if (mayBeWeaker) {
                own(this::connectionIsolation);
            }
            begun = true;
            isolation = wanted;
            independent = request.independent;
            try {
                ownRun(() -> database.begin(wanted));
            } catch (ConcordatException.RollbackOnly e) {
                if (e.getCause() instanceof SQLException) {
                    request.unavailable = true;
                }
                throw e;
            }
            return;
        }

        boolean expectsDefault = wanted == Isolation.DEFAULT && !singleStatement && connectionIsolation != null;
        Isolation needed = expectsDefault ? connectionIsolation : wanted;
        if (needed != Isolation.DEFAULT && needed.level > actualIsolation().level) {
            String reason = continued
                    ? "an earlier call has begun this service's transaction. Set the option isolation for the whole service"
                            + " (in Spring, concordat.service.isolation)"
                    : "a request has one transaction in each database. Set the option isolation of the route or of"
                            + " the transaction";
            throw request.refuse("the isolation level " + needed.sql() + " comes too late, because " + reason);
        }
    }

    /**
     * In InnoDB at REPEATABLE READ, the first plain read fixes the snapshot of the whole branch. But a transaction that
     * locks a row and then reads relies on a snapshot from after the lock. Nothing shows whether it does, so the
     * application must declare a level.
     */
    void checkSharedSnapshot() {
        boolean isDeclared = request.isolation == Isolation.REPEATABLE_READ;
        if (!(database instanceof Mysql) || isDeclared || actualIsolation() != Isolation.REPEATABLE_READ) {
            return;
        }

        String owner = continued ? "the whole service" : "the route or the transaction";
        throw request.refuse("at REPEATABLE READ, this local transaction would use the snapshot of an earlier read, and"
                + " miss what was committed since. Set the option isolation of " + owner + " to READ COMMITTED, or to"
                + " REPEATABLE READ to share that snapshot (in a Spring service, concordat.service.isolation)");
    }

    /** Returns whether the isolation level of the branch promises that. */
    boolean preventsLostUpdates() {
        Isolation level = actualIsolation();
        if (level == Isolation.REPEATABLE_READ && database.isMysql()) {
            return own(() -> database.run(Mysql.SNAPSHOT_ISOLATION)).contains("ON");
        }
        return level.level > Isolation.READ_COMMITTED.level;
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

    /** Returns whether this call of a hold has written. */
    boolean callHasWritten() {
        return locked(() -> isUsable() && own(calls::callHasWritten));
    }

    /** Ends the work of a successful call of a hold. The arguments are those of {@link Request#prepare}. */
    void keepCall(boolean watched, boolean early) {
        lockedRun(() -> {
            endWork(watched, early);
            if (isUsable()) {
                ownRun(() -> calls.checkLostLocksAfterCall(request));
            }
        });
    }

    /** Ends the work of a failed call of a hold, and undoes its writes. Its handler may have left a statement running. */
    void undoCall() {
        cancelStatement();
        lockedRun(() -> {
            if (!callHasWritten()) {
                endWork(false, false);
                return;
            }

            turns.abandon();
            closeStatements();
            try {
                calls.rollBackCall(database);
            } catch (SQLException e) {
                throw fail(Failure.lostHold("it cannot roll back a failed call: " + e.getMessage(), e));
            }
        });
    }

    /** Undoes all but the first steps of the hold, before the next request begins its work. */
    void rewind(int steps) {
        lockedRun(() -> {
            if (database != null) {
                ownRun(() -> calls.rewind(database, steps));
            }
        });
    }

    /** Ends a call of the hold, and restores the session for the next. Returns false if there is nothing to keep open. */
    boolean park() {
        return locked(() -> {
            request.throwFailure();
            if (!begun) {
                disconnect();
                return false;
            }

            parked = true;
            calls.changedSession |= settings.wereTouched();
            closeStatements();
            if (calls.hasStatement()) {
                ownRun(database::endCall);
            }
            return true;
        });
    }

    /** A pool closes these when it gets its connection back. A result that is still streaming would block the next call. */
    private void closeStatements() {
        for (Statement statement : statements) {
            ownRun(statement::close);
        }
        statements.clear();
    }

    /** Moves the connection to the hold's next request. What the last handler has kept can no longer reach it. */
    Branch handOver(Request next) {
        return locked(() -> {
            if (database == null) {
                throw next.fail(Hold.lost());
            }

            Branch successor = new Branch(next, source);
            successor.database = database;
            successor.calls = calls;
            successor.initialAutoCommit = initialAutoCommit;
            successor.isolation = isolation;
            successor.connectionIsolation = connectionIsolation;
            successor.lookedLikeWrite = lookedLikeWrite;
            successor.mayHaveQueried = mayHaveQueried;
            successor.independent = independent;
            successor.begun = true;
            successor.continued = true;
            successor.turns.continueAfter(turns);

            database.request = next;
            calls.nextCall();
            database = null;
            calls = null;
            return successor;
        });
    }

    boolean isAlive() {
        return locked(() -> {
            try {
                return database != null && database.connection.isValid(PING_SECONDS);
            } catch (SQLException e) {
                return false;
            }
        });
    }

    /** Ends the request's local transactions, before the branch is prepared or held. See {@link Request#prepare}. */
    private void endWork(boolean watched, boolean early) {
        lockedRun(() -> {
            if (isUsable()) {
                turns.endOpenTransactions(early);
                settings.verify(lender); // It gets the connection back.
                if (watched && !begun) {
                    begin(Isolation.DEFAULT, true);
                }
            }
        });
    }

    /** Prepares the branch, and returns its receipt or null. If that fails, the request has a failure. */
    Receipt prepare(boolean watched, boolean early) {
        return locked(() -> {
            try {
                endWork(watched, early);
                if (begun && isUsable()) {
                    ownRun(() -> finish(watched));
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
        database.freeSessionLocks();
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
                database.freeSessionLocks();
            }
            inspectEndedBranch();
            if (connection.getAutoCommit() != initialAutoCommit) {
                connection.setAutoCommit(initialAutoCommit);
            }
            reusable = !isLost(connection) && hasIntendedSettings(heir);
        } catch (SQLException e) {
            Request.LOG.log(Level.DEBUG, "the rollback failed, so the connection is closed", e);
            kill = database.killStatement();
            if (mayHaveProtectedRead()) {
                request.failUnlessFailed(
                        "cannot tell whether the request's reads were protected: " + e.getMessage(), e);
            }
        } finally {
            database = null;
            if (!reusable) {
                evict(connection);
            }
            if (!(reusable && heir != null && heir.handle.take(connection))) {
                returnToPool(connection);
            }
            freePlace();
        }
        runOnPool(kill);
    }

    /** Asks what only this connection can tell, before it returns to the pool. */
    private void inspectEndedBranch() throws SQLException {
        if (mayHaveProtectedRead()) {
            request.effects.addProtectedReads(database.protectedReads(isolation));
        }
        if (ownFailure != null && ownFailure.participant().isEmpty()) {
            request.locate(ownFailure, database.participant());
        }
    }

    /**
     * The caller may write in a later call because of what this one has read, even if that was a 404 after FOR UPDATE
     * or CALL. It must learn that the isolation level no longer protects the read (L3).
     */
    private boolean mayHaveProtectedRead() {
        boolean leavesOnlyReads = begun && receipt == null && (finished || mayHaveQueried);
        boolean levelMayProtect = isolation != Isolation.READ_COMMITTED && isolation != Isolation.READ_UNCOMMITTED;
        boolean runGoesOn = request.role == Request.Role.SERVICE && request.failure == null;

        // No call follows a hold's prepare.
        boolean callerMayActOnIt = calls == null || parked;
        return leavesOnlyReads && levelMayProtect && runGoesOn && callerMayActOnIt && !independent;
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
        // The end of a call restores settings only until the prepare, and a call that is undone may have had the reset.
        boolean changed = settings.wereTouched() || (calls != null && calls.changedSession);
        if (finished) {
            return calls != null ? !changed : settings.belongOnlyTo(heir);
        }

        boolean rolledBackToPoolState = database.isPostgres() && lender == null;
        return rolledBackToPoolState || !changed;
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
