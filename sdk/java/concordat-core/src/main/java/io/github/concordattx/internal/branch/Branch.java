package io.github.concordattx.internal.branch;

import io.github.concordattx.Action;
import io.github.concordattx.ConcordatException;
import io.github.concordattx.Isolation;
import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.ErrorTable.Step;
import io.github.concordattx.internal.support.ErrorNames;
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
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;

/**
 * A request's transaction in one database, from acquiring a connection to returning it. The branch's lock serializes
 * access to the connection, and also guards the state of its {@link Users}.
 *
 * <p>A branch connects when the application first asks its pool for a connection, begins a database transaction at the
 * first statement, and ends with a prepare or a rollback. The application may open several JDBC connections in the
 * meantime. Each of them is called a <em>session</em>, and all of them share the branch's one physical connection.
 *
 * <p>In a hold, each call gets a new instance, which takes over the connection from the previous call's instance.
 * Only its {@link Call} starts afresh. The {@link Effects} pass on, as does the {@link Dialect} with its
 * {@link TrackedSettings} and {@link SessionLocks}.
 */
public final class Branch {
    /** How long {@link #runOnPool} waits for a connection, in milliseconds. */
    private static final long POOL_WAIT = 1000;

    private static final int PING_SECONDS = 5;

    /** The sessions that execute statements in the branch. They determine whether its connection can be reused. */
    public interface Users {
        /**
         * Returns whether the connection's settings are as the application intended, so that it is safe to reuse.
         *
         * <p>For example, an application may run SET ROLE, and then RESET ROLE before it closes the connection. The
         * role would still leak to the connection's next user in any of these cases:
         *
         * <ul>
         *   <li>The library rejected the RESET.
         *   <li>A rollback undid the RESET.
         *   <li>The branch ended before the application sent the RESET.
         * </ul>
         *
         * @param finished whether the database transaction ended without rolling back the sessions' work
         */
        boolean leaveIntendedSettings(boolean finished);

        /**
         * Offers the connection to a session that the application still has open, for use after the branch ends.
         * Returns true if a session takes ownership, in which case the connection must not be returned to the pool.
         */
        boolean take(Connection connection, boolean finished);
    }

    public final RunState run;
    public final Pool pool;
    private final Scope scope;
    private final Users users;
    private final ReentrantLock lock = new ReentrantLock(true);

    /** Wraps the connection and issues the database-specific SQL. Null while the branch has no connection. */
    private volatile Dialect dialect;
    /**
     * The semaphore that limits how many of the pool's connections are held between calls, or null if this branch has
     * no permit from it.
     */
    private Semaphore holdPermits;

    private final Call call;
    private volatile Effects effects = new Effects();
    private IsolationLevels levels = new IsolationLevels();

    /** Whether the application allowed the run to have other branches in this database, at the risk of lost updates. */
    private boolean independent;
    /** Whether an earlier call in the same hold began the database transaction. */
    private volatile boolean hasEarlierCalls;

    /** Changed only under the branch's lock, but may be read without it. */
    private volatile State state = State.NOT_BEGUN;
    /** Whether the database confirmed the rollback of the unprepared branch. */
    boolean rolledBack;
    /** Null until the branch is prepared. */
    volatile Receipt receipt;

    /** Whether a prepare was attempted. Even a failed attempt may have left a prepared branch in the database. */
    volatile boolean triedToPrepare;
    /** Whether only the agent may commit or roll back the prepared branch. */
    volatile boolean isLeftToAgent;
    /** The SQL that asks the database whether the prepared branch has committed, or null before the prepare. */
    String outcomeQuery;
    /** The application statement in progress, or null. Another thread can cancel it without the branch's lock. */
    private Statement running; // guarded by this

    public Branch(RunState run, Scope scope, Pool pool, Users users) {
        this.run = run;
        this.scope = scope;
        this.pool = pool;
        this.users = users;
        call = new Call(run, new Maintenance(this));
    }

    /** Returns null while the branch has no connection. */
    public Dialect dialect() {
        return dialect;
    }

    public Maintenance maintenance() {
        return call.maintenance;
    }

    /** Returns whether the begin may still replace the connection. Requires the branch's lock. */
    public boolean mayChangeConnection() {
        return dialect != null && (!hasBegun() || dialect.isBeginUnconfirmed());
    }

    /** Returns whether this branch has the receipt, and {@link #settle} commits it or rolls it back. */
    public boolean maySettle(Receipt own) {
        return own.equals(receipt) && !isLeftToAgent;
    }

    /** Returns a new condition bound to the branch's lock. */
    public Condition newCondition() {
        return lock.newCondition();
    }

    public boolean hasTriedToPrepare() {
        return triedToPrepare;
    }

    public boolean hasBegun() {
        return state != State.NOT_BEGUN;
    }

    /** Returns whether the database transaction ended without rolling back the application's work. */
    private boolean isFinished() {
        return state == State.PREPARED || state == State.COMPLETED;
    }

    // The transitions between states. Each requires the branch's lock.

    /** Precedes the SQL that begins the transaction, so that the branch is rolled back even if that fails. */
    private void markBegun() {
        state = State.BEGUN;
    }

    /** Follows the end of a call in a hold. */
    private void markParked() {
        state = State.PARKED;
    }

    /** Follows this instance's takeover of a parked branch. */
    private void markResumed() {
        state = State.BEGUN;
    }

    /** Follows a successful prepare. */
    void markPrepared() {
        state = State.PREPARED;
    }

    /** Follows the end of a branch that wrote nothing, a commit in one phase, or the attempt to settle the branch. */
    void markCompleted() {
        state = State.COMPLETED;
    }

    /** Returns whether the branch has begun and still has its connection, so that ending it takes a round trip. */
    public boolean isOpen() {
        return hasBegun() && dialect != null;
    }

    public boolean isLockedByThisThread() {
        return lock.isHeldByCurrentThread();
    }

    public boolean looksLikeWriter() {
        return writeStatements() > 0;
    }

    /** Returns the number of statements whose SQL looked like a write. */
    public int writeStatements() {
        return effects.writeStatements.get();
    }

    public boolean beganInThisRequest() {
        return hasBegun() && !hasEarlierCalls;
    }

    /** Returns whether the branch still accepts statements and can still commit. */
    public boolean isUsable() {
        boolean acceptsStatements = state == State.NOT_BEGUN || state == State.BEGUN;
        return dialect != null && acceptsStatements && run.failure() == null;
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

    /** Runs application work under the branch's lock. The request waits for such work before it prepares. */
    public <T> T use(Work<T, SQLException> work) throws SQLException {
        run.beginStatement();
        try {
            return callDriver(() -> {
                run.check();
                return work.call();
            });
        } finally {
            run.endStatement();
        }
    }

    /** Runs work that may use the connection, under the branch's lock. Unlike {@link #use}, it allows a failed run. */
    public <T> T callDriver(Work<T, SQLException> work) throws SQLException {
        lock.lock();
        try {
            return work.call();
        } catch (SQLException e) {
            afterError(e);
            throw e;
        } finally {
            lock.unlock();
        }
    }

    /** Lets the dialect check the connection after an error in the driver. Requires the branch's lock. */
    public void afterError(SQLException error) {
        Thread thread = Thread.currentThread();
        if (thread.isVirtual() && thread.isInterrupted() && SqlError.hasEndedSession(error)) {
            call.interruption = error;
        }
        if (dialect != null) {
            call.wasClosedByClient |= SqlError.hasEndedSession(error)
                    ? SqlError.isDriverTimeout(error)
                    : error.getSQLState() != null && dialect.isClosed();
            dialect.afterError(error);
        }
    }

    /** Runs the library's own SQL. An error leaves the branch in an unknown state, so it fails the run. */
    public <T> T own(Work<T, SQLException> sql) {
        try {
            return sql.call();
        } catch (SQLException e) {
            throw failOwn(e, currentStep());
        }
    }

    private Step currentStep() {
        if (dialect != null && dialect.isBeginUnconfirmed()) {
            return Step.BEGIN;
        }
        return triedToPrepare ? Step.PREPARE : Step.STATEMENT;
    }

    /**
     * Fails the run after an error in the library's own SQL. If the run has already failed, this reports the earlier
     * failure instead, because it may have caused the error.
     */
    ConcordatException failOwn(SQLException e, Step step) {
        run.checkTimeout();
        Failure earlier = run.failure();
        if (earlier != null) {
            return earlier.toException(run.id, null);
        }
        if (call.interruption != null) {
            return fail(Failure.rollbackOnly(
                    Failure.CONNECTION_LOST,
                    "a virtual thread was interrupted during a statement, as by Future.cancel(true) or a"
                            + " StructuredTaskScope. Java then closes its socket, which was the connection of the whole"
                            + " request. Let that task finish, or run it on a platform thread",
                    call.interruption));
        }
        if (step != Step.BEGIN && isRetryableLoss(e)) {
            return fail(Failure.conflict(Failure.Kind.UNAVAILABLE, e.getMessage(), e));
        }
        if (hasLostHold(e)) {
            return fail(Failure.namedConflict(Failure.CONNECTION_LOST, Failure.Kind.LOST_HOLD, e.getMessage(), e));
        }
        return fail(SqlError.explain(e, step, dialect));
    }

    /**
     * Returns whether the server or the network has ended the session of a healthy run, and so rolled the branch back.
     * This is also how an agent ends a lock wait, as nothing can catch it.
     */
    private boolean isRetryableLoss(SQLException error) {
        boolean isApplicationsDoing =
                call.interruption != null || call.wasClosedByClient || SqlError.isDriverTimeout(error);
        return hasBegun()
                && !call.hasSentEnding
                && !isApplicationsDoing
                && SqlError.isLoss(error, dialect)
                && mayFail();
    }

    /** Returns whether the run has neither failed nor timed out. */
    private boolean mayFail() {
        run.checkTimeout();
        return run.failure() == null;
    }

    /** Fails the run if the latest statement has taken a whole lock timeout, whose error a handler may have hidden. */
    private void failIfSlow() {
        long limit = dialect.lockTimeout();
        if (limit > 0 && System.nanoTime() - call.statementSent >= limit * 1_000_000 && mayFail()) {
            fail(Failure.slowStatement(limit));
        }
    }

    /** Records a failure that has happened in this database, and returns its exception. */
    public ConcordatException fail(Failure failure) {
        if (call.lost == null) {
            call.lost = failure;
        }
        return run.fail(failure);
    }

    /**
     * Returns whether a held connection was lost, and with it the work of earlier calls. A retry can redo that work.
     */
    private boolean hasLostHold(SQLException error) {
        return hasEarlierCalls && dialect.hasLostSession(error);
    }

    /**
     * Runs the rollback that follows a statement's error. If the rollback fails too, the branch is lost and the run has
     * failed, but this method returns, so that the application gets the statement's error.
     */
    public void rollbackAfter(Throwable statementError, Runnable rollback) {
        try {
            rollback.run();
        } catch (ConcordatException failure) {
            // A rollback can also reveal that the statement's error came from the begin, or that it has undone a write.
            boolean rollbackFailed = failure.getCause() instanceof SQLException cause
                    && !cause.equals(statementError)
                    && !SqlError.isOfRoutine(cause);
            if (!rollbackFailed) {
                throw failure;
            }
            statementError.addSuppressed(failure);
        }
    }

    /** Like {@link #own}, for SQL that returns no result. */
    public void ownRun(Action<SQLException> sql) {
        own(() -> {
            sql.run();
            return null;
        });
    }

    /**
     * Executes an application statement. A conflict is recorded in the run, so that the run fails even if the
     * application swallows the exception.
     */
    public <T> T watch(SqlText text, Statement statement, Work<T, SQLException> method) throws SQLException {
        setRunning(statement);
        try {
            T result = dialect.execute(method, statement, this::setRunning);
            failIfSlow();
            effects.changedRows |= text.has(SqlText.Form.ROW_CHANGE);
            call.hasOwnLockTimeout |= text.has(SqlText.Trait.OWN_WAIT) && text.changesSettings();
            if (text.has(SqlText.Trait.DEFAULT_WAIT)) {
                call.hasOwnLockTimeout = false;
                ownRun(dialect::limitLockWaits);
            }
            return result;
        } catch (SQLException e) {
            afterError(e);
            if (isRetryableLoss(e)) {
                fail(Failure.conflict(Failure.Kind.UNAVAILABLE, e.getMessage(), e));
                throw e;
            }

            // The statement may have shared a round trip with the SQL that begins the branch, and that SQL may be what
            // failed.
            if (dialect.isErrorOfBegin(e)) {
                ConcordatException recorded = failOwn(e, Step.BEGIN);
                if (SqlError.isOfRoutine(e)) {
                    throw recorded;
                }
                // The branch was not refused, so the error means that the connection was lost. That may have happened
                // during the application's own statement, so give the application the driver's original error.
                throw e;
            }

            if (!SqlError.isAborted(e)) {
                call.invalidSql = SqlError.isInvalidSql(e) ? new RunState.InvalidSql() : null;
                run.setInvalidSql(call.invalidSql);
            }

            // Conflicts fail the run, except for a lock timeout that the application asked for, as with NOWAIT. The
            // application may handle other errors, such as a constraint violation, and continue.
            Failure failure = hasLostHold(e)
                    ? Failure.lostHold(e.getMessage(), e)
                    : SqlError.failureOf(e, Step.STATEMENT, dialect);
            boolean expectsTimeout = call.hasOwnLockTimeout || text.has(SqlText.Trait.OWN_WAIT);
            if (failure != null && !(expectsTimeout && failure.kind() == Failure.Kind.LOCK_TIMEOUT)) {
                throw fail(failure);
            }
            if (failure == null) {
                failIfSlow();
            }
            if (run.failure() != null) { // For example, the run timed out and cancelled the statement.
                throw run.failure().toException(run.id, e);
            }
            throw e;
        } finally {
            setRunning(null);
        }
    }

    /**
     * Acquires a connection, waiting up to {@code poolWait} milliseconds. If the branch is part of a hold, it first
     * takes a permit from {@code permits}, which limits the number of held connections. Otherwise, pass null.
     */
    public void connect(long poolWait, Semaphore permits) throws SQLException {
        Connection connection = acquire(poolWait, permits);
        try {
            attach(connection, false);
        } finally {
            if (dialect == null) {
                releaseHoldPermit();
                connection.close();
            }
        }
    }

    /** Returns a connection and its permit to the pool, and takes another after the pause. */
    Connection exchange(Connection previous, Runnable pause) throws SQLException {
        Semaphore permits = holdPermits;
        returnToPool(previous);
        releaseHoldPermit();
        pause.run();
        return acquire(run.connectionTimeout(), permits);
    }

    private Connection acquire(long poolWait, Semaphore permits) throws SQLException {
        long wait = Math.min(poolWait, run.timeLeft() + 1);
        if (permits != null) {
            acquireHoldPermit(permits, wait);
        }

        long waitingSince = Timers.now();
        Connection connection = null;
        try {
            connection = Timers.within(wait, pool::acquire);
            return connection;
        } catch (TimeoutException e) {
            run.check();
            throw run.fail(
                    Failure.exhausted("pool-exhausted", "the pool had no free connection for " + wait + " ms", e));
        } finally {
            if (Timers.now() - waitingSince > 1000) {
                run.markSlowPool();
            }
            if (connection == null) {
                releaseHoldPermit();
            }
        }
    }

    /**
     * Uses a connection that the application opened before the run. Except in test mode, it must not have an open
     * transaction.
     *
     * @param hasState whether its session may have locks or settings, which terminating it would destroy
     */
    public void borrow(Connection lent, boolean inTransaction, boolean hasState) throws SQLException {
        attach(lent, inTransaction);
        dialect.sessionLocks.mayPrecedeBranch = true;
        dialect.sessionLocks.hasEarlierState |= hasState;
        call.maintenance.keepConnection();
    }

    private void attach(Connection connection, boolean inTransaction) throws SQLException {
        if (Pool.isWrapped(connection)) {
            throw run.refuse(
                    "cannot-wrap",
                    "this pool takes its connections from a wrapped data source; wrap only the pool. In"
                            + " Spring, set concordat.data-sources.BEAN.enabled=false for the inner one; statements that use it"
                            + " directly then commit independently");
        }
        Dialect attached = Dialect.of(connection, pool, call, effects, inTransaction);
        attached.sessionLocks.inspect(connection);
        dialect = attached;
    }

    /** Acquires a permit to hold a connection between calls. The limit keeps holds from exhausting the pool. */
    private void acquireHoldPermit(Semaphore free, long wait) throws SQLException {
        try {
            if (!free.tryAcquire(wait, TimeUnit.MILLISECONDS)) {
                run.check();
                throw run.fail(Failure.exhausted(
                        "pool-exhausted",
                        "the pool was at its max holds limit for " + wait + " ms. Raise the pool's size or max holds",
                        null));
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new SQLException(ErrorNames.message("cancelled", "interrupted while waiting for a connection"), e);
        }
        holdPermits = free;
    }

    private void releaseHoldPermit() {
        if (holdPermits != null) {
            holdPermits.release();
            holdPermits = null;
        }
    }

    /** Records an application statement. Called before the statement's local transaction sets its savepoint. */
    public void beforeStatement(SqlText text) {
        if (text.has(SqlText.Trait.WRITE)) {
            effects.writeStatements.incrementAndGet();
        }
        effects.queried |= !text.onlyChangesRows();
    }

    /**
     * Begins the branch if necessary, in which case {@link #start} must follow. Otherwise, verifies that its isolation
     * level is strict enough.
     *
     * <p>A database transaction cannot change its level once it has begun. For example, if the branch began at READ
     * COMMITTED and a later local transaction asks for REPEATABLE READ, the run fails.
     *
     * @param ofLocalTransaction the level that the application set on its JDBC connection, or DEFAULT
     * @param singleStatement whether that connection is in auto-commit mode
     */
    public void begin(Isolation ofLocalTransaction, boolean singleStatement) {
        Isolation wanted = IsolationLevels.stricter(scope.isolation(), ofLocalTransaction);
        if (state == State.NOT_BEGUN) {
            askFor(wanted);
            markBegun();
            independent = scope.isIndependent();
            asBegin(() -> dialect.begin(independent));
            return;
        }

        boolean expectsDefault = wanted == Isolation.DEFAULT && !singleStatement && levels.ofConnection != null;
        Isolation needed = expectsDefault ? levels.ofConnection : wanted;
        if (needed != Isolation.DEFAULT && IsolationLevels.isStricter(needed, actualIsolation())) {
            String reason = hasEarlierCalls
                    ? "an earlier call began this service's transaction. Set the isolation option for the whole service"
                            + " (in Spring, concordat.service.isolation)"
                    : "a request has one transaction in each database. Set the isolation option of the route or of the"
                            + " transaction";
            throw run.refuse(
                    "isolation-too-late",
                    "the isolation level was set too late: it cannot become " + IsolationLevels.sql(needed)
                            + ", because " + reason);
        }
    }

    private void askFor(Isolation wanted) {
        // Save the connection's default level before the branch overrides it. If a later local transaction or call
        // does not specify a level, it expects to run at the default. The library needs the saved value to reject
        // that work if the branch is running at a weaker level.
        boolean mayBeWeaker = (scope.isolation() == Isolation.DEFAULT || run.isHeldCall())
                && wanted != Isolation.DEFAULT
                && wanted != Isolation.SERIALIZABLE;
        if (mayBeWeaker) {
            own(this::connectionIsolation);
        }
        levels.ofBranch = wanted;
    }

    private void asBegin(Action<SQLException> step) {
        try {
            step.run();
        } catch (SQLException e) {
            ConcordatException failed = failOwn(e, Step.BEGIN);
            if (failed instanceof ConcordatException.RollbackOnly && failed.getCause() instanceof SQLException) {
                run.markUnavailable();
            }
            throw failed;
        }
    }

    /**
     * Starts the database transaction, at a level that suits its first statement.
     *
     * @param next that statement, with the accesses of the stored code that it reaches
     * @param wait the statement's wait, or null
     */
    public void start(boolean singleStatement, SqlText next, ReadWait wait) {
        asBegin(() -> {
            await(wait);
            chooseLevel(singleStatement, next);
            startAtLevel();
        });
    }

    /** Replaces a transaction that has only read with one that is started as if {@code next} were the first statement. */
    public void startAfresh(Isolation ofLocalTransaction, boolean singleStatement, SqlText next, ReadWait wait) {
        ownRun(() -> {
            dialect.undoStart();
            askFor(IsolationLevels.stricter(scope.isolation(), ofLocalTransaction));
            await(wait);
            chooseLevel(singleStatement, next);
            startAtLevel();
        });
    }

    /** Replaces a transaction that has only read with one at the same level, and waits in between. */
    public void startAfter(ReadWait wait) {
        ownRun(() -> {
            dialect.undoStart();
            await(wait);
            startAtLevel();
        });
    }

    private void chooseLevel(boolean singleStatement, SqlText next) throws SQLException {
        levels.isLowered = false;
        if (levels.ofBranch == Isolation.DEFAULT
                && singleStatement
                && next.suitsReadCommitted()
                && dialect.takesSnapshotLate()) {
            levels.ofConnection = dialect.sessionLevel();
            levels.isLowered = dialect.mayLowerLevel(levels.ofConnection);
        }
    }

    private void await(ReadWait wait) throws SQLException {
        if (wait != null) {
            dialect.waitBeforeStart(wait);
        }
    }

    private void startAtLevel() throws SQLException {
        dialect.start(levels.isLowered ? Isolation.READ_COMMITTED : levels.ofBranch);
    }

    /** Returns false for a branch that must keep its transaction, whatever its statements are. */
    public boolean mayEverStartAgain() {
        return dialect.takesSnapshotLate()
                && !run.isHeldCall()
                && !run.terms.serializable()
                && scope.isolation() != Isolation.SERIALIZABLE;
    }

    /** Asks the database whether a rollback would undo nothing. At SERIALIZABLE, every read has taken locks. */
    public boolean hasNothingToLose() {
        return actualIsolation() != Isolation.SERIALIZABLE && own(dialect::hasNothingToLose);
    }

    /** Returns whether a local transaction at this level expects a new snapshot for each statement, and gets it. */
    public boolean renewsSnapshots(Isolation ofLocalTransaction) {
        Isolation level = levels.isLowered ? ofLocalTransaction : actualIsolation();
        return level == Isolation.READ_COMMITTED || level == Isolation.READ_UNCOMMITTED;
    }

    /** Returns whether the branch looks for reads that decide a write. */
    public boolean hasReadWaits() {
        return scope.hasReadWaits() && run.role != RunState.Role.TEST && !run.terms.serializable();
    }

    /** Returns whether the database can let a read of this branch wait. */
    public boolean canWait() {
        return dialect.canWait(levels.ofBranch, independent);
    }

    public boolean servesGet() {
        return scope.servesGet();
    }

    /** Returns whether the branch runs at READ COMMITTED for auto-commit statements, in place of REPEATABLE READ. */
    public boolean runsReadCommitted() {
        return levels.isLowered;
    }

    /** Returns whether the first nonlocking read establishes the snapshot for the whole branch. */
    public boolean keepsFirstSnapshot() {
        return dialect.takesSnapshotLate() && actualIsolation() == Isolation.REPEATABLE_READ;
    }

    /** Returns the level of the route or of the transaction function, or DEFAULT. */
    public Isolation declaredIsolation() {
        return scope.isolation();
    }

    /** Fails the run because of a problem that a declared isolation level resolves, and returns the exception. */
    public ConcordatException requireDeclaredLevel(String problem) {
        // Name the option that applies to this request. An application can be both a service and a caller, and the
        // isolation level set on its routes does not apply to the transactions that it begins.
        boolean isService = run.role == RunState.Role.SERVICE || run.survey != null;
        String owner = !isService ? "the outermost transaction" : hasEarlierCalls ? "the whole service" : "the route";
        String inSpring = isService
                ? "concordat.service.isolation=read-committed"
                : "@ConcordatTransaction(isolation = Isolation.READ_COMMITTED)";
        return run.refuse(
                "isolation-not-declared",
                problem + ". Check the code as docs/guides/mysql.md describes, and then set the isolation"
                        + " option of " + owner + " to READ COMMITTED or REPEATABLE READ (in Spring, " + inSpring
                        + ")");
    }

    /** Returns whether the branch's isolation level prevents lost updates. */
    public boolean preventsLostUpdates() {
        Isolation level = actualIsolation();
        return own(() -> dialect.preventsLostUpdates(level));
    }

    /**
     * Returns whether rolling back to a savepoint could allow a lost update. That is the case if the rollback releases
     * row locks and the isolation level offers no other protection.
     */
    public boolean losesLocksAtRollback() {
        return dialect.rollsBackRowLocks() && !IsolationLevels.isStricter(actualIsolation(), Isolation.READ_COMMITTED);
    }

    /** Returns the branch's level, or DEFAULT if finding it would cost a round trip. */
    private Isolation knownIsolation() {
        Isolation ofSession = dialect == null ? null : dialect.knownSessionLevel();
        return levels.ofBranch == Isolation.DEFAULT && ofSession != null ? ofSession : levels.ofBranch;
    }

    private Isolation actualIsolation() {
        return levels.ofBranch != Isolation.DEFAULT ? levels.ofBranch : own(this::connectionIsolation);
    }

    /** Returns the isolation level for local transactions that do not specify one. */
    public Isolation defaultIsolation() throws SQLException {
        return scope.isolation() != Isolation.DEFAULT ? scope.isolation() : connectionIsolation();
    }

    private Isolation connectionIsolation() throws SQLException {
        if (levels.ofConnection == null) {
            levels.ofConnection = dialect.sessionLevel();
        }
        return levels.ofConnection;
    }

    private synchronized void setRunning(Statement statement) {
        running = statement;
        call.statementSent = System.nanoTime();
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

    /** Ends a call in a hold and keeps the connection for the next call. Returns false if the branch never began. */
    public boolean park() {
        return locked(() -> {
            run.throwFailure();
            if (state == State.NOT_BEGUN) {
                disconnect();
                return false;
            }

            markParked();
            return true;
        });
    }

    /**
     * Transfers the connection to the hold's next call. JDBC objects that the previous handler retained can no longer
     * reach the connection.
     */
    public void handOver(Branch successor) {
        // Hold both locks. A timeout can roll back the successor at any moment, and must not see a partial transfer.
        lockedRun(() -> successor.lockedRun(() -> {
            successor.dialect = dialect;
            successor.holdPermits = holdPermits;
            successor.effects = effects;
            successor.levels = levels;
            successor.independent = independent;
            successor.hasEarlierCalls = true;
            successor.markResumed();

            dialect.call = successor.call;
            dialect = null;
            holdPermits = null;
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

    /**
     * Rolls back the branch and releases its connection, unless the branch is prepared. Any thread may call this
     * method.
     */
    public void rollback() {
        cancelStatement();
        lockedRun(() -> {
            if (receipt == null) {
                disconnect();
            }
        });
    }

    /**
     * Releases the connection, rolling back any unprepared work. Unlike {@link #rollback}, this also releases the
     * connection of a prepared branch, leaving the agent to commit or roll back that branch.
     */
    public void close() {
        cancelStatement();
        lockedRun(this::disconnect);
    }

    /** Closes the connection of a caller's branch when its session state is unknown. Requires the branch's lock. */
    void discard() {
        if (dialect != null) {
            Connection connection = dialect.connection;
            dialect = null;
            evict(connection);
            returnToPool(connection);
        }
    }

    /** Commits or rolls back a caller's prepared branch. Returns false if that has failed, and the agent must do it. */
    public boolean settle(boolean commit) {
        cancelStatement();
        return locked(() -> {
            try {
                if (receipt != null && dialect != null && !isLeftToAgent) {
                    dialect.settle(commit);
                }
                return true;
            } catch (SQLException e) {
                Log.LOG.log(Level.DEBUG, "cannot settle " + receipt + "; its agent may have done so", e);
                disconnect();
                return commit && outcome().equals("committed");
            } finally {
                if (state == State.PREPARED) {
                    markCompleted();
                }
                disconnect();
            }
        });
    }

    /** Queries the branch_outcome routine for this prepared branch. Returns "" if the query gets no answer. */
    public String outcome() {
        return runOnPool(outcomeQuery);
    }

    /**
     * Runs library SQL on another pooled connection. Returns the first value of the result, or "" on error or if the
     * SQL is null.
     */
    private String runOnPool(String sql) {
        if (sql == null) {
            return "";
        }
        try (Connection connection = Timers.within(POOL_WAIT, pool::acquire)) {
            try {
                return Dialect.run(connection, sql).stream().findFirst().orElse("");
            } finally {
                if (Dialect.isLost(connection)) {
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

    /**
     * Rolls back any unfinished work and gives up the connection. A connection in a known state goes back to the
     * application or the pool, and any other connection is discarded. Requires the branch's lock.
     */
    private void disconnect() {
        if (dialect == null) {
            return;
        }
        Connection connection = dialect.connection;
        boolean reusable = false;
        String kill = null;

        try {
            if (state == State.BEGUN || state == State.PARKED) {
                dialect.rollback();
                rolledBack = true;
                dialect.restoreSession();
            }
            inspectEndedBranch();
            dialect.restoreAutoCommit();
            reusable = !Dialect.isLost(connection) && users.leaveIntendedSettings(isFinished());
        } catch (SQLException e) {
            Log.LOG.log(Level.DEBUG, "the rollback failed, so the connection is closed", e);

            // The server may still be executing a statement and holding locks, so kill its session from another
            // connection.
            kill = dialect.killStatement();
            if (mayHaveProtectedRead()) {
                run.failUnlessFailed(
                        Failure.CONNECTION_LOST,
                        "the isolation level of the request's reads is unknown: " + e.getMessage(),
                        e);
            }
        } finally {
            dialect = null;
            if (!reusable) {
                evict(connection);
            }
            if (!(reusable && users.take(connection, isFinished()))) {
                returnToPool(connection);
            }
            releaseHoldPermit();
        }
        runOnPool(kill);
    }

    /**
     * Runs up to two final queries before the connection returns to the pool. The first checks whether the branch's
     * reads must be reported to the caller to prevent a lost update (see {@link #mayHaveProtectedRead}). The second
     * fetches the participant's name for a failure report.
     */
    private void inspectEndedBranch() throws SQLException {
        if (mayHaveProtectedRead()) {
            run.receipts.addProtectedReads(dialect.protectedReads(knownIsolation()));
        }
        if (call.lost != null && call.lost.participant().isEmpty()) {
            run.locate(call.lost, dialect.participant());
        }
        if (call.invalidSql != null && run.role == RunState.Role.CALLER) {
            call.invalidSql.participant = dialect.participant();
        }
    }

    /**
     * Returns whether the branch may have made a <em>protected read</em>, meaning a read at an isolation level that
     * prevents lost updates.
     *
     * <p>That protection ends with the branch. Suppose that this call reads a balance of 10, and the caller's next call
     * writes 11 in a new branch. The database would not notice a concurrent update between the two calls. The service
     * therefore reports the read in its response, even in an error response such as a 404, so that the caller can
     * reject the write (rule L3 in docs/design/libraries/request.md).
     */
    private boolean mayHaveProtectedRead() {
        if (run.terms.serializable()) {
            return false; // A serializable run commits only if all its reads are checked for conflicts.
        }

        boolean leavesOnlyReads = hasBegun() && receipt == null && (isFinished() || effects.queried);
        Isolation level = knownIsolation();
        boolean levelMayProtect =
                level != Isolation.READ_COMMITTED && level != Isolation.READ_UNCOMMITTED && !levels.isLowered;
        boolean runGoesOn = run.role == RunState.Role.SERVICE && run.failure() == null;

        // Once a hold is being prepared, no further call can act on its reads.
        boolean callerMayActOnIt = !run.isHeldCall() || state == State.PARKED;
        return leavesOnlyReads && levelMayProtect && runGoesOn && callerMayActOnIt && !independent;
    }

    /**
     * Makes the pool discard a connection. JDBC offers no method for this, so abort the connection and then let the
     * pool see a statement fail on it.
     */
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
