package io.github.concordattx.internal.hold;

import io.github.concordattx.Work;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.Dialect;
import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.localtx.CallBoundary;
import io.github.concordattx.internal.localtx.Handle;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Semaphore;

/**
 * Isolates the calls that share a held branch, which is a database transaction that stays open across several calls to
 * a service. Each call starts with a savepoint, so it can be rolled back without losing earlier calls. Session state,
 * such as a tenant or role, is restored between calls. The {@link Hold} numbers its calls, and refers to each as a
 * <em>step</em>.
 *
 * <p>This class also guards against one kind of lost update. Suppose that a handler runs SELECT FOR UPDATE and then
 * rolls back its local transaction. PostgreSQL releases the row lock, although the caller expects it to last. Unless
 * the isolation level prevents lost updates, a write in a later call then fails the run.
 *
 * <p>One instance moves with the connection from each call's {@link HeldBranch} to the next. All methods require that
 * branch's lock.
 */
final class CallSeparation implements CallBoundary {
    private static final String LOST_LOCKS = "this write could lose an update: an earlier call has read with a lock,"
            + " such as FOR UPDATE, and then released it by a rollback. Commit in that handler, or set the"
            + " isolation of the whole service to REPEATABLE READ";

    private final Hold hold;
    /** The steps that have used the branch. Each started with a savepoint that is still open. */
    private final List<Integer> usedBy = new ArrayList<>();

    /** Whether an earlier call has changed the session in a way that cannot be restored. */
    private boolean inheritsSession;
    /** Whether any call has changed the session. If so, the connection must not be reused by the pool. */
    private boolean changedSession;

    /** The steps whose row locks were released by a local rollback, although the caller still relies on them. */
    private final List<Integer> stepsWithLostLocks = new ArrayList<>();

    // State of the current call
    private int step;
    private boolean inheritsConnection;
    private boolean hasStatement;
    private boolean wrote;
    /** Whether the call has sent a statement since the database last confirmed that it had not written. */
    private boolean mayHaveWritten;

    private boolean leavesSession;
    private Work<Boolean, SQLException> writeProbe;

    CallSeparation(Hold hold) {
        this.hold = hold;
        step = hold.stepCount();
    }

    void nextCall() {
        step = hold.stepCount();
        inheritsConnection = true;
        inheritsSession = leavesSession;
        hasStatement = false;
        wrote = false;
        mayHaveWritten = false;
        writeProbe = null;
    }

    boolean hasStatement() {
        return hasStatement;
    }

    /** Fails the run if this call could inherit an earlier call's tenant or role. */
    @Override
    public void checkSession(Branch branch, Handle handle) {
        if (handle.hasSettings()) {
            throw branch.run.refuse(
                    Holder.cannotHold("it uses a connection whose session was changed before the request joined the"
                            + " transaction. Take the connection after Concordat's filter"));
        }
        if (inheritsSession) {
            throw branch.run.refuse(
                    "an earlier call has changed the database session in a way that cannot be restored, such"
                            + " as a MySQL variable or a setting with a computed name, and this call would inherit that."
                            + " Pass such values as parameters of your statements");
        }
        if (inheritsConnection && branch.pool.mayChangeSessionAtCheckout()) {
            throw branch.run.refuse(
                    Holder.cannotHold(
                            "its pool has a hook that may prepare the session for each request, and that"
                                    + " does not run again for a later call. Move it to a data source in front of the pool, such as Spring's"
                                    + " DelegatingDataSource. If it treats all requests alike, call withPlainPool(true), or in Spring set"
                                    + " concordat.data-sources.BEAN.plain-pool=true; later calls then keep the first one's session"));
        }
    }

    @Override
    public Semaphore places(Branch branch) {
        return hold.owner.placesIn(branch.pool.dataSource, branch.run);
    }

    @Override
    public void beforeStatement(Branch branch, SqlText text) {
        if (text.mayChangeRows() && followsLostLocks()) {
            throw branch.run.refuse(LOST_LOCKS);
        }
        branch.ownRun(() -> noteStatement(branch.dialect(), text));
    }

    private void noteStatement(Dialect dialect, SqlText text) throws SQLException {
        mayHaveWritten = true;
        wrote |= text.has(SqlText.Trait.WRITE);
        if (!dialect.canRestore(text)) {
            cannotRestoreSession();
        }
        if (hasStatement) {
            return;
        }

        hasStatement = true;
        setSavepoint(dialect);
        usedBy.add(step);
        dialect.setCallDepth(usedBy.size());
    }

    /** Sets the savepoint that marks the start of the current call. */
    private void setSavepoint(Dialect dialect) throws SQLException {
        // The probe detects writes within the next savepoint, so create it before setting that savepoint.
        writeProbe = wrote && !followsLostLocks() ? null : dialect.watchWrites();
        dialect.setSavepoint(savepoint(step));
    }

    /** Rolls back the current call. The branch keeps its snapshot, even if this call established it. */
    void rollBackCall(Dialect dialect) throws SQLException {
        dialect.rollbackTo(savepoint(step));

        // The caller knows that this call has failed, so it does not count on its locks.
        stepsWithLostLocks.removeIf(other -> other == step);
    }

    /** Treats a failed statement as a write: it may have taken locks, and PostgreSQL may reject a query to check. */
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

    private boolean followsLostLocks() {
        return stepsWithLostLocks.stream().anyMatch(earlier -> earlier < step);
    }

    /** Repeats the lost-update check by asking the database, since an apparent read may write through a function. */
    void checkLostLocksAfterCall(Branch branch) throws SQLException {
        if (hasStatement && followsLostLocks() && writeProbe.call()) {
            throw branch.run.refuse(LOST_LOCKS);
        }
    }

    @Override
    public void cannotRestoreSession() {
        leavesSession = true;
    }

    boolean callHasWritten() throws SQLException {
        mayHaveWritten = wrote || (writeProbe != null && writeProbe.call());
        return mayHaveWritten;
    }

    /** Like {@link #callHasWritten}, but sends no query, and also counts writes that were rolled back. */
    boolean callMayHaveWritten() {
        return mayHaveWritten;
    }

    /**
     * Rolls back everything after the first {@code steps} steps. The branch keeps its snapshot even if a discarded step
     * established it: an intermediate service may have turned that step's reads into a 404 that the caller relies on.
     */
    void rewind(Dialect dialect, int steps) throws SQLException {
        stepsWithLostLocks.removeIf(later -> later >= steps);
        List<Integer> undone = usedBy.stream().filter(later -> later >= steps).toList();
        if (!undone.isEmpty()) {
            dialect.rollbackTo(savepoint(undone.get(0)));
            dialect.releaseSavepoint(savepoint(undone.get(0)));
            usedBy.removeAll(undone);
            dialect.setCallDepth(usedBy.size());
        }
    }

    private static String savepoint(int step) {
        return "concordat_call_" + step;
    }

    void endCall(boolean hasChangedSession) {
        changedSession |= hasChangedSession;
    }

    @Override
    public boolean hasChangedSession() {
        return changedSession;
    }
}
