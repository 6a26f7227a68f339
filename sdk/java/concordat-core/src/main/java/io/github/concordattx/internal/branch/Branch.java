package io.github.concordattx.internal.branch;

import io.github.concordattx.Action;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.Receipt;
import io.github.concordattx.internal.wire.RunState;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;

/**
 * The one database transaction of a request in one database, from taking a connection to returning it. The lock
 * lets one thread at a time use the connection, and also guards its {@link Users}.
 *
 * <p>In a hold, each call has an instance of its own, which takes over the connection from the one before.
 */
public final class Branch {
    private static final long POOL_WAIT = 1000;
    private static final int PING_SECONDS = 5;

    /** Those who run statements in the branch. They decide what becomes of its connection afterwards. */
    public interface Users {
        /**
         * Returns false if a tenant or role could leak, because its reset was refused, undone, or has not come yet.
         *
         * @param finished whether the database transaction has ended without a rollback of their work
         */
        boolean leaveIntendedSettings(boolean finished);

        /** Offers them the connection instead of the pool, and returns whether one will close it. */
        boolean take(Connection connection, boolean finished);
    }

    public final RunState run;
    public final Pool pool;
    private final BranchOptions options;
    private final Users users;
    private final ReentrantLock lock = new ReentrantLock(true);

    /** Null while the branch has no connection. */
    private volatile Dialect dialect;
    /** The places for held branches in the pool, if this branch has one of them; or else null. */
    private Semaphore places;

    private boolean initialAutoCommit;
    private Isolation isolation = Isolation.DEFAULT;
    private Isolation connectionIsolation;
    /** The application has set a lock timeout itself, and so expects its errors. */
    private boolean ownLockTimeout;

    private final AtomicInteger writeStatements = new AtomicInteger();
    /** A statement other than INSERT, UPDATE, DELETE or REPLACE was sent. */
    private boolean mayHaveQueried;
    /** What the request that began the branch has declared. */
    private boolean independent;
    /** The first failure of the run that happened in this database, or null. */
    private Failure ownFailure;

    /** An earlier call of the hold has begun the database transaction. */
    private volatile boolean continued;
    /** The call has ended, and the connection waits for the next one. */
    private boolean parked;

    private volatile boolean begun;
    /** The database transaction has ended without a rollback of the application's work. */
    boolean finished;
    /** The database has confirmed the rollback of the running branch. */
    boolean rolledBack;
    /** Not null once the branch is prepared. */
    volatile Receipt receipt;

    volatile boolean triedToPrepare;
    String outcomeQuery;
    private Statement running; // guarded by this

    public Branch(RunState run, BranchOptions options, Pool pool, Users users) {
        this.run = run;
        this.options = options;
        this.pool = pool;
        this.users = users;
    }

    /** Returns null while the branch has no connection. */
    public Dialect dialect() {
        return dialect;
    }

    /** Returns a condition of the branch's lock. */
    public Condition newCondition() {
        return lock.newCondition();
    }

    public boolean hasTriedToPrepare() {
        return triedToPrepare;
    }

    public boolean hasBegun() {
        return begun;
    }

    /** Returns whether the branch has begun and still has its connection, so that ending it takes a round trip. */
    public boolean isOpen() {
        return begun && dialect != null;
    }

    public boolean isLockedByThisThread() {
        return lock.isHeldByCurrentThread();
    }

    public boolean looksLikeWriter() {
        return writeStatements() > 0;
    }

    /** Returns how many statements have looked like writes. */
    public int writeStatements() {
        return writeStatements.get();
    }

    public boolean beganInThisRequest() {
        return begun && !continued;
    }

    /** Returns whether the work of the branch can still commit, and can still change. */
    public boolean isUsable() {
        return dialect != null && !finished && !parked && run.failure() == null;
    }

    public <T, E extends Throwable> T locked(Work<T, E> work) throws E {
        lock.lock();
        try {
            return work.call();
        } finally {
            lock.unlock();
        }
    }

    public <E extends Throwable> void lockedRun(Action<E> action) throws E {
        locked(() -> {
            action.run();
            return null;
        });
    }

    /** Does work for the application. The request does not prepare before it is done. */
    public <T> T use(Work<T, SQLException> work) throws SQLException {
        run.beginStatement();
        try {
            return locked(() -> {
                run.check();
                return work.call();
            });
        } finally {
            run.endStatement();
        }
    }

    /** Runs statements of the library. If one fails, the branch is in an unknown state, and the run cannot commit. */
    public <T> T own(Work<T, SQLException> sql) {
        try {
            return sql.call();
        } catch (SQLException e) {
            throw failOwn(e);
        }
    }

    /** Records the error of a statement of the library, unless the run has a failure that may have caused it. */
    ConcordatException failOwn(SQLException e) {
        run.checkTimeout();
        Failure earlier = run.failure();
        if (earlier != null) {
            return earlier.toException(run.id, null);
        }
        return fail(hasLostHold(e) ? Failure.lostHold(e.getMessage(), e) : dialect.classifyOwn(e));
    }

    /** Records a failure that has happened in this database, and returns its exception. */
    public ConcordatException fail(Failure failure) {
        if (ownFailure == null) {
            ownFailure = failure;
        }
        return run.fail(failure);
    }

    /** A connection that breaks between calls takes their work with it. A retry can do that work again. */
    private boolean hasLostHold(SQLException error) {
        try {
            return continued && (String.valueOf(error.getSQLState()).startsWith("08") || isLost(dialect.connection));
        } catch (SQLException closed) {
            return true;
        }
    }

    public void ownRun(Action<SQLException> sql) {
        own(() -> {
            sql.run();
            return null;
        });
    }

    /** Runs a statement of the application, and notices a conflict however the application hides the error. */
    public <T> T watch(SqlText text, Statement statement, Work<T, SQLException> method) throws SQLException {
        setRunning(statement);
        try {
            T result = method instanceof BeginCarrier<T> carrier
                    ? dialect.execute(carrier, this::setRunning)
                    : method.call();
            dialect.afterSuccess(text);
            ownLockTimeout |= text.has(SqlText.Trait.OWN_WAIT) && text.changesSettings();
            return result;
        } catch (SQLException e) {
            if (dialect.isErrorOfBegin(e)) {
                ConcordatException recorded = failOwn(e);
                boolean isRefusalOfRoutine = e.getSQLState().startsWith("YC");
                if (isRefusalOfRoutine) {
                    throw recorded;
                }
                throw e; // The session may just as well have ended during the statement.
            }

            Failure failure = hasLostHold(e) ? Failure.lostHold(e.getMessage(), e) : dialect.classify(e);
            boolean expectsTimeout = ownLockTimeout || text.has(SqlText.Trait.OWN_WAIT);
            if (failure != null && !(expectsTimeout && failure.kind() == Failure.Kind.LOCK_TIMEOUT)) {
                throw fail(failure);
            }
            if (run.failure() != null) { // such as the timeout, which has cancelled the statement
                throw run.failure().toException(run.id, e);
            }
            throw e;
        } finally {
            setRunning(null);
        }
    }

    /** Takes a connection from the pool, and waits for at most so many milliseconds. A held branch first takes a place. */
    public void connect(long poolWait, Semaphore placesOfHolds) throws SQLException {
        long wait = Math.min(poolWait, run.timeLeft() + 1);
        if (placesOfHolds != null) {
            takePlace(placesOfHolds, wait);
        }

        Connection connection = null;
        try {
            connection = Timers.within(wait, pool::acquire);
            attach(connection, false);
        } catch (TimeoutException e) {
            run.check();
            throw run.fail(Failure.lockTimeout("the pool had no free connection for " + wait + " ms", e));
        } finally {
            if (dialect == null) {
                freePlace();
                if (connection != null) {
                    connection.close();
                }
            }
        }
    }

    /** Uses a connection that the application had before the run. Only in test mode can it be in a transaction. */
    public void borrow(Connection lent, boolean inTransaction) throws SQLException {
        attach(lent, inTransaction);
        dialect.borrowed = true;
    }

    private void attach(Connection connection, boolean inTransaction) throws SQLException {
        if (Pool.isWrapped(connection)) {
            throw run.refuse("this pool takes its connections from a wrapped data source; wrap only the pool."
                    + " In Spring, set concordat.data-sources.BEAN.enabled=false for the inner one;"
                    + " statements that use it directly then commit alone");
        }
        initialAutoCommit = connection.getAutoCommit();
        dialect = Dialect.of(connection, pool, run, inTransaction);
    }

    private void takePlace(Semaphore free, long wait) throws SQLException {
        try {
            if (!free.tryAcquire(wait, TimeUnit.MILLISECONDS)) {
                run.check();
                throw run.fail(Failure.lockTimeout(
                        "the pool was at its limit of max holds for " + wait
                                + " ms. Raise the pool's size or max holds",
                        null));
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new SQLException("interrupted while waiting for a connection", e);
        }
        places = free;
    }

    private void freePlace() {
        if (places != null) {
            places.release();
            places = null;
        }
    }

    /** Precedes each statement of the application, before its local transaction takes its turn. */
    public void beforeStatement(SqlText text) {
        if (text.has(SqlText.Trait.WRITE)) {
            writeStatements.incrementAndGet();
        }
        mayHaveQueried |= !text.onlyChangesRows();
    }

    /** Begins the database transaction unless it has begun, and makes sure that it is at least this strict. */
    public void begin(Isolation ofLocalTransaction, boolean singleStatement) {
        Isolation wanted = IsolationLevels.stricter(options.isolation(), ofLocalTransaction);
        if (!begun) {
            // Later local transactions and calls that ask for no level expect that of the connection.
            boolean mayBeWeaker = (options.isolation() == Isolation.DEFAULT || run.isHeldCall())
                    && wanted != Isolation.DEFAULT
                    && wanted != Isolation.SERIALIZABLE;
            if (mayBeWeaker) {
                own(this::connectionIsolation);
            }
            begun = true;
            isolation = wanted;
            independent = options.isIndependent();
            try {
                ownRun(() -> dialect.begin(wanted, independent));
            } catch (ConcordatException.RollbackOnly e) {
                if (e.getCause() instanceof SQLException) {
                    run.markUnavailable();
                }
                throw e;
            }
            return;
        }

        boolean expectsDefault = wanted == Isolation.DEFAULT && !singleStatement && connectionIsolation != null;
        Isolation needed = expectsDefault ? connectionIsolation : wanted;
        if (needed != Isolation.DEFAULT && IsolationLevels.isStricter(needed, actualIsolation())) {
            String reason = continued
                    ? "an earlier call has begun this service's transaction. Set the option isolation for the whole service"
                            + " (in Spring, concordat.service.isolation)"
                    : "a request has one transaction in each database. Set the option isolation of the route or of"
                            + " the transaction";
            throw run.refuse("the isolation level comes too late: it cannot become " + IsolationLevels.sql(needed)
                    + ", because " + reason);
        }
    }

    /**
     * In InnoDB at REPEATABLE READ, the first plain read fixes the snapshot of the whole branch. But a transaction that
     * locks a row and then reads relies on a snapshot from after the lock. Nothing shows whether it does, so the
     * application must declare a level.
     */
    public void checkSharedSnapshot() {
        boolean isDeclared = options.isolation() == Isolation.REPEATABLE_READ;
        if (!dialect.takesSnapshotLate() || isDeclared || actualIsolation() != Isolation.REPEATABLE_READ) {
            return;
        }

        // An application can have both roles, and the level of its routes does not apply to its own transactions.
        boolean isService = run.role == RunState.Role.SERVICE;
        String owner = !isService ? "the outermost transaction" : continued ? "the whole service" : "the route";
        String inSpring = isService
                ? "concordat.service.isolation=read-committed"
                : "@ConcordatTransaction(isolation = Isolation.READ_COMMITTED)";
        throw run.refuse("at REPEATABLE READ, this local transaction would use the snapshot of an earlier read, and"
                + " miss what was committed since. Set the option isolation of " + owner + " to READ COMMITTED, or to"
                + " REPEATABLE READ to share that snapshot (in Spring, " + inSpring + ")");
    }

    /** Returns whether the isolation level of the branch promises that. */
    public boolean preventsLostUpdates() {
        Isolation level = actualIsolation();
        return own(() -> dialect.preventsLostUpdates(level));
    }

    /** Returns whether a rollback to a savepoint releases row locks, at a level that does not prevent a lost update anyway. */
    public boolean losesLocksAtRollback() {
        return dialect.rollsBackRowLocks() && !IsolationLevels.isStricter(actualIsolation(), Isolation.READ_COMMITTED);
    }

    private Isolation actualIsolation() {
        return isolation != Isolation.DEFAULT ? isolation : own(this::connectionIsolation);
    }

    /** Returns the level of a local transaction that asks for none. */
    public Isolation defaultIsolation() throws SQLException {
        return options.isolation() != Isolation.DEFAULT ? options.isolation() : connectionIsolation();
    }

    private Isolation connectionIsolation() throws SQLException {
        if (connectionIsolation == null) {
            connectionIsolation = IsolationLevels.fromJdbc(dialect.connection.getTransactionIsolation());
        }
        return connectionIsolation;
    }

    private synchronized void setRunning(Statement statement) {
        running = statement;
    }

    public synchronized void cancelStatement() {
        try {
            if (running != null) {
                running.cancel();
            }
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "cannot cancel a statement, so the rollback waits for it", e);
        }
    }

    /** Ends a call of a hold, and keeps the connection for the next. Returns false if there is nothing to keep open. */
    public boolean park() {
        return locked(() -> {
            run.throwFailure();
            if (!begun) {
                disconnect();
                return false;
            }

            parked = true;
            return true;
        });
    }

    /** Moves the connection to the branch of the hold's next call. What the last handler has kept can no longer reach it. */
    public void handOver(Branch successor) {
        // The successor's timeout may roll it back at any moment, and must find all of this state or none.
        lockedRun(() -> successor.lockedRun(() -> {
            successor.dialect = dialect;
            successor.places = places;
            successor.initialAutoCommit = initialAutoCommit;
            successor.isolation = isolation;
            successor.connectionIsolation = connectionIsolation;
            successor.writeStatements.set(writeStatements());
            successor.mayHaveQueried = mayHaveQueried;
            successor.independent = independent;
            successor.begun = true;
            successor.continued = true;

            dialect.state = successor.run;
            dialect = null;
            places = null;
        }));
    }

    public boolean isAlive() {
        return locked(() -> {
            try {
                return dialect != null && dialect.connection.isValid(PING_SECONDS);
            } catch (SQLException e) {
                return false;
            }
        });
    }

    /** Rolls back and returns the connection, unless the branch is prepared. Any thread may call it. */
    public void rollback() {
        cancelStatement();
        lockedRun(() -> {
            if (receipt == null) {
                disconnect();
            }
        });
    }

    /** Like {@link #rollback}, but leaves a prepared branch to its agent. */
    public void close() {
        cancelStatement();
        lockedRun(this::disconnect);
    }

    /** Closes the connection of a caller's branch, whose session is in an unknown state. This needs the lock. */
    void discard() {
        if (dialect != null) {
            Connection connection = dialect.connection;
            dialect = null;
            evict(connection);
            returnToPool(connection);
        }
    }

    /** Commits or rolls back a caller's prepared branch. Returns false if it is still the agent's to do. */
    public boolean settle(boolean commit) {
        cancelStatement();
        return locked(() -> {
            try {
                if (receipt != null && dialect != null) {
                    dialect.settle(commit);
                }
                return true;
            } catch (SQLException e) {
                Log.LOG.log(Level.DEBUG, "cannot settle " + receipt + "; its agent may have done so", e);
                disconnect();
                return commit && outcome().equals("committed");
            } finally {
                disconnect();
            }
        });
    }

    /** Returns the answer of the routine branch_outcome for a prepared branch, or "" if there is none. */
    public String outcome() {
        return runOnPool(outcomeQuery);
    }

    /** Runs a statement of the library, unless it is null, on another connection. Returns its first cell or "". */
    private String runOnPool(String sql) {
        if (sql == null) {
            return "";
        }
        try (Connection connection = Timers.within(POOL_WAIT, pool::acquire)) {
            try {
                return Dialect.run(connection, sql).stream().findFirst().orElse("");
            } finally {
                if (isLost(connection)) {
                    evict(connection);
                } else if (!connection.getAutoCommit()) {
                    connection.rollback();
                }
            }
        } catch (SQLException | TimeoutException | RuntimeException e) {
            Log.LOG.log(Level.DEBUG, sql + " failed", e);
            return "";
        }
    }

    private void disconnect() {
        if (dialect == null) {
            return;
        }
        Connection connection = dialect.connection;
        boolean reusable = false;
        String kill = null;

        try {
            if (begun && !finished) {
                dialect.rollback();
                rolledBack = true;
                dialect.restoreSession();
            }
            inspectEndedBranch();
            if (connection.getAutoCommit() != initialAutoCommit) {
                connection.setAutoCommit(initialAutoCommit);
            }
            reusable = !isLost(connection) && users.leaveIntendedSettings(finished);
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "the rollback failed, so the connection is closed", e);
            kill = dialect.killStatement();
            if (mayHaveProtectedRead()) {
                run.failUnlessFailed("the isolation level of the request's reads is unknown: " + e.getMessage(), e);
            }
        } finally {
            dialect = null;
            if (!reusable) {
                evict(connection);
            }
            if (!(reusable && users.take(connection, finished))) {
                returnToPool(connection);
            }
            freePlace();
        }
        runOnPool(kill);
    }

    /** Asks what only this connection can tell, before it returns to the pool. */
    private void inspectEndedBranch() throws SQLException {
        if (mayHaveProtectedRead()) {
            run.receipts.addProtectedReads(dialect.protectedReads(isolation));
        }
        if (ownFailure != null && ownFailure.participant().isEmpty()) {
            run.locate(ownFailure, dialect.participant());
        }
    }

    /**
     * The caller may write in a later call because of what this one has read, even if that was a 404 after FOR UPDATE
     * or CALL. It must learn that the isolation level no longer protects the read (L3).
     */
    private boolean mayHaveProtectedRead() {
        if (run.terms.serializable()) {
            return false; // It cannot commit after any read that has ended.
        }

        boolean leavesOnlyReads = begun && receipt == null && (finished || mayHaveQueried);
        boolean levelMayProtect = isolation != Isolation.READ_COMMITTED && isolation != Isolation.READ_UNCOMMITTED;
        boolean runGoesOn = run.role == RunState.Role.SERVICE && run.failure() == null;

        // No call follows a hold's prepare.
        boolean callerMayActOnIt = !run.isHeldCall() || parked;
        return leavesOnlyReads && levelMayProtect && runGoesOn && callerMayActOnIt && !independent;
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
            Log.LOG.log(Level.TRACE, "the connection is closed", expected);
        }
    }

    private static void returnToPool(Connection connection) {
        try {
            connection.close();
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "cannot return a connection to its pool", e);
        }
    }
}
