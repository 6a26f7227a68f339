package io.github.concordattx.internal.hold;

import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.Dialect;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.localtx.CallBoundary;
import io.github.concordattx.internal.localtx.Handle;
import io.github.concordattx.internal.wire.Failure;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Semaphore;

/**
 * Isolates the calls that share a held branch, which is a database transaction that stays open across several calls to
 * a service. Each call starts with a savepoint, so it can be rolled back without losing earlier calls. The {@link Hold}
 * numbers its calls from 0, and refers to each as a <em>step</em>.
 *
 * <p>Without a hold, each call would get a fresh connection from the pool. Handlers rely on that, so a call must not
 * inherit an earlier call's session state, such as a tenant or role. The library restores the original state between
 * calls. If it cannot, this class fails the run.
 *
 * <p>This class also guards against a lost update caused by <em>lost locks</em>. Suppose that one call reads a balance
 * with SELECT FOR UPDATE, and its handler then rolls back its local transaction. PostgreSQL releases the row lock, so
 * another transaction can change the balance. The caller still believes that the row is locked, and its next call would
 * overwrite that change. This class therefore fails the run if a later call writes, unless the isolation level itself
 * prevents lost updates.
 *
 * <p>Each call has its own {@link HeldBranch}, which passes this object and the connection on to the next call. All
 * methods require the current branch's lock.
 */
final class CallSeparation implements CallBoundary {
    private static final Failure LOST_LOCKS = Failure.rollbackOnly(
            "lock-released",
            "this write could lose an update: an earlier call did a locking read, such"
                    + " as FOR UPDATE, and then released the lock by rolling back. Commit in that handler, or set the isolation"
                    + " of the whole service to REPEATABLE READ",
            null);

    private final Hold hold;
    /** The steps that have used the branch. Each started with a savepoint that is still open. */
    private final List<Integer> stepsWithSavepoint = new ArrayList<>();

    /** Whether an earlier call has changed the session in a way that cannot be restored. */
    private boolean inheritsDirtySession;
    /** Whether any call has changed the session. If so, the connection must not be reused by the pool. */
    private boolean changedSession;

    /** The steps whose row locks were released by a local rollback, although the caller still relies on them. */
    private final List<Integer> stepsWithLostLocks = new ArrayList<>();

    /** The number of the current call. This field and the fields below it describe that call. */
    private int step;
    /** Whether the call took over its connection from an earlier call, instead of acquiring it from the pool. */
    private boolean inheritsConnection;
    /** Whether the call has executed a statement, and has therefore set its savepoint. */
    private boolean hasStatement;
    /** Whether the call is assumed to have written, because a statement either looked like a write or failed. */
    private boolean wrote;

    /** Whether the call leaves behind a session change that cannot be restored. Once set, this stays set. */
    private boolean leavesDirtySession;
    /** Asks the database whether anything was written since the call's savepoint. Null if no check will be needed. */
    private Work<Boolean, SQLException> writeProbe;

    CallSeparation(Hold hold) {
        this.hold = hold;
        step = hold.stepCount();
    }

    /** Resets the per-call state when the hold's next call takes over the branch. */
    void nextCall() {
        step = hold.stepCount();
        inheritsConnection = true;
        inheritsDirtySession = leavesDirtySession;
        hasStatement = false;
        wrote = false;
        writeProbe = null;
    }

    boolean hasStatement() {
        return hasStatement;
    }

    /** Fails the run if this call could inherit an earlier call's tenant or role. */
    @Override
    public void checkSession(Branch branch, Handle handle) {
        // Before the request joined the transaction, code such as a servlet filter may have changed a setting on the
        // application's connection. A held branch uses a different connection, which would lack that setting.
        if (handle.hasSettings()) {
            throw branch.run.fail(
                    Holder.cannotHold("it uses a connection whose session was changed before the request joined the"
                            + " transaction. Take the connection after Concordat's filter"));
        }
        if (inheritsDirtySession) {
            throw branch.run.refuse(
                    "cannot-restore-setting",
                    "an earlier call changed the database session in a way that cannot be restored, such as a MySQL"
                            + " variable or a setting with a computed name, and this call would inherit that. Pass such"
                            + " values as statement parameters");
        }
        if (inheritsConnection && branch.pool.mayChangeSessionAtCheckout()) {
            throw branch.run.fail(Holder.cannotHold(
                    "its pool has a hook that may set up the session for each request, but would not run again"
                            + " for later calls. Move it to a data source in front of the pool, such as"
                            + " Spring's DelegatingDataSource. If it treats all requests alike, call"
                            + " withPlainPool(true), or in Spring set"
                            + " concordat.data-sources.BEAN.plain-pool=true; later calls then keep the first"
                            + " one's session"));
        }
    }

    /** Returns the semaphore that limits how many of the pool's connections can be held between calls. */
    @Override
    public Semaphore places(Branch branch) {
        return hold.owner.placesIn(branch.pool.dataSource, branch.run);
    }

    /**
     * Rejects a write if an earlier call lost its row locks in a rollback. Before the current call's first statement,
     * this method also sets the call's savepoint. If the savepoint cannot be set, the run fails.
     */
    @Override
    public void beforeStatement(Branch branch, SqlText text) {
        if (text.mayChangeRows() && followsLostLocks()) {
            throw branch.run.fail(LOST_LOCKS);
        }
        branch.ownRun(() -> noteStatement(branch.dialect(), text));
    }

    /** Records what a statement may change. Before the call's first statement, this also sets the call's savepoint. */
    private void noteStatement(Dialect dialect, SqlText text) throws SQLException {
        wrote |= text.has(SqlText.Trait.WRITE);
        if (!dialect.canRestore(text)) {
            cannotRestoreSession();
        }
        if (hasStatement) {
            return;
        }

        hasStatement = true;
        setSavepoint(dialect);
        stepsWithSavepoint.add(step);
        dialect.setCallDepth(stepsWithSavepoint.size());
    }

    /** Sets the savepoint that marks the start of the current call. */
    private void setSavepoint(Dialect dialect) throws SQLException {
        // Create the write probe first, because it monitors the savepoint that is set next. The probe has two uses:
        // - callHasWritten needs it to detect hidden writes, unless a statement already looks like a write.
        // - checkLostLocksAfterCall always needs it if an earlier call has lost its locks.
        writeProbe = wrote && !followsLostLocks() ? null : dialect.watchWrites(false);
        dialect.setSavepoint(savepoint(step));
    }

    /** Rolls back the current call. The branch keeps its snapshot, even if this call established it. */
    void rollBackCall(Dialect dialect) throws SQLException {
        dialect.rollbackTo(savepoint(step));
        dialect.subtransactions.rollBack(dialect.callDepth());

        // The caller knows that this call has failed, and does not expect the call's locks to last.
        stepsWithLostLocks.removeIf(other -> other == step);
    }

    /**
     * Treats a failed statement as a write, because it may have taken locks. The library cannot ask the database what
     * the statement did: after an error, PostgreSQL may reject further queries.
     */
    @Override
    public void statementFailed() {
        wrote = true;
    }

    @Override
    public void lockingReadRolledBack(Branch branch) {
        if (branch.losesLocksAtRollback()) {
            stepsWithLostLocks.add(step);
        }
    }

    /** Returns whether an earlier call's rollback released its row locks. If so, this call must not write. */
    private boolean followsLostLocks() {
        return stepsWithLostLocks.stream().anyMatch(earlier -> earlier < step);
    }

    /**
     * Fails the run if this call wrote after an earlier call lost its locks. Unlike {@link #beforeStatement}, this asks
     * the database, so it also catches a SELECT that wrote through a stored function.
     */
    void checkLostLocksAfterCall(Branch branch) throws SQLException {
        if (hasStatement && followsLostLocks() && writeProbe.call()) {
            throw branch.run.fail(LOST_LOCKS);
        }
    }

    @Override
    public void cannotRestoreSession() {
        leavesDirtySession = true;
    }

    /** Returns whether the current call has written. Asks the database if the SQL text is inconclusive. */
    boolean callHasWritten() throws SQLException {
        return wrote || (writeProbe != null && writeProbe.call());
    }

    /**
     * Rolls back everything after the first {@code steps} steps. The caller has not acknowledged the later steps, for
     * example because a response was lost, so their writes must not commit.
     *
     * <p>This rolls back to a savepoint, and never restarts the database transaction, so that the branch keeps its
     * snapshot. The caller may depend on that snapshot even if it was taken during a discarded step.
     *
     * <p>For example, suppose that this is a stock service:
     *
     * <ol>
     *   <li>An order service looks up an item here, and finds nothing.
     *   <li>The order service returns 404 to the caller. A 404 counts as a failed call, so the lookup step may be
     *     discarded.
     *   <li>The caller sees the 404 and creates the item. That write must use the same snapshot as the lookup.
     * </ol>
     */
    void rewind(Dialect dialect, int steps) throws SQLException {
        stepsWithLostLocks.removeIf(later -> later >= steps);
        List<Integer> undone =
                stepsWithSavepoint.stream().filter(later -> later >= steps).toList();
        if (!undone.isEmpty()) {
            dialect.rollbackTo(savepoint(undone.get(0)));
            dialect.releaseSavepoint(savepoint(undone.get(0)));
            stepsWithSavepoint.removeAll(undone);
            dialect.setCallDepth(stepsWithSavepoint.size());
            dialect.subtransactions.rollBack(dialect.callDepth() + 1);
        }
    }

    /** Steps count from 0, and their savepoints from 1. */
    private static String savepoint(int step) {
        return "concordat_call_" + (step + 1);
    }

    void endCall(boolean hasChangedSession) {
        changedSession |= hasChangedSession;
    }

    @Override
    public boolean hasChangedSession() {
        return changedSession;
    }
}
