package io.github.concordattx.internal.hold;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.Pool;
import io.github.concordattx.internal.localtx.CallBoundary;
import io.github.concordattx.internal.localtx.LocalBranch;
import io.github.concordattx.internal.wire.Failure;
import io.github.concordattx.internal.wire.RunState;
import java.sql.SQLException;

/**
 * One call's view of a held branch, which is a database transaction that a service keeps open across the calls of a
 * run. When the call ends, its work is kept or rolled back, and the connection passes to a new instance for the next
 * call.
 *
 * <p>For example, a caller creates an order and then adds a line to it. The first call ends with {@link #keepCall}, or
 * with {@link #undoCall} if its handler failed. {@link #park} then leaves the connection idle, with its transaction
 * still open. When the second call arrives, {@link #handOver} gives it the connection.
 */
public final class HeldBranch {
    /** Creates a branch for the given pool, and registers the branch with the request that serves the call. */
    public interface Opener {
        LocalBranch open(Pool pool, CallBoundary calls);
    }

    /** Manages the handler's local transactions, which become savepoints in the branch. */
    public final LocalBranch local;
    /**
     * The database transaction. Its {@code own} and {@code ownRun} methods execute the library's SQL, and fail the run
     * on error.
     */
    public final Branch branch;
    /** Keeps one savepoint per call, so that a call can be rolled back separately. All calls share this object. */
    private final CallSeparation calls;

    /** Begins a branch in a pool that the hold has not used yet. */
    HeldBranch(Hold hold, Pool pool, Opener opener) {
        this(new CallSeparation(hold), pool, opener);
    }

    private HeldBranch(CallSeparation calls, Pool pool, Opener opener) {
        this.calls = calls;
        local = opener.open(pool, calls);
        branch = local.branch;
    }

    /** Returns whether this call has written. */
    public boolean callHasWritten() {
        return branch.locked(() -> branch.isUsable() && branch.own(calls::callHasWritten));
    }

    /**
     * Ends a successful call and keeps its work.
     *
     * @param watched whether the service will poll for this branch's outcome, to decide whether to run its commit or
     *     rollback callbacks
     * @param early whether the handler is still running, as when it flushes its response before returning
     */
    public void keepCall(boolean watched, boolean early) {
        branch.lockedRun(() -> {
            local.endWork(watched, early);
            if (branch.isUsable()) {
                // An earlier call may have run SELECT FOR UPDATE and then released the row locks by rolling back its
                // local transaction. If so, and this call has written, fail the run: a write based on that read could
                // overwrite a concurrent update.
                branch.ownRun(() -> calls.checkLostLocksAfterCall(branch));
            }
        });
    }

    /** Ends a failed call and rolls back its writes, cancelling any statement that the handler left running. */
    public void undoCall() {
        branch.cancelStatement();
        branch.lockedRun(() -> {
            // A call that only read has nothing to undo.
            if (!callHasWritten()) {
                local.endWork(false, false);
                return;
            }

            local.abandonTransactions();
            local.closeStatements();
            try {
                calls.rollBackCall(branch.dialect());
            } catch (SQLException e) {
                throw branch.fail(Failure.lostHold("it cannot roll back a failed call: " + e.getMessage(), e));
            }
        });
    }

    /**
     * Keeps the work of the hold's first {@code steps} calls, and rolls back the rest. The caller may not have received
     * the responses to the later calls, so their work must not commit. This method runs before the next request starts
     * work.
     */
    void rewind(int steps) {
        branch.lockedRun(() -> {
            // The dialect wraps the connection, and is null if the branch has already released it, for example after a
            // timeout.
            if (branch.dialect() != null) {
                branch.ownRun(() -> calls.rewind(branch.dialect(), steps));
            }
        });
    }

    /**
     * Ends the call, and resets the database session for the next call. Returns false if there is no database
     * transaction to keep open.
     */
    boolean park() {
        return branch.locked(() -> {
            if (!branch.park()) {
                return false;
            }

            // Clean up as a pool would when a connection is returned. If the call changed settings, also remember that
            // the connection must be discarded when the hold ends, so that the settings cannot leak to the connection's
            // next user.
            calls.endCall(local.haveTouchedSettings());
            local.closeStatements();
            if (calls.hasStatement()) {
                branch.ownRun(branch.dialect()::endCall);
            }
            return true;
        });
    }

    /**
     * Transfers the connection to the hold's next call, and returns that call's view of the branch. Any JDBC objects
     * that the previous handler retained still refer to this instance, so they cannot interfere with the next call.
     */
    HeldBranch handOver(RunState next, Opener opener) {
        return branch.locked(() -> {
            if (branch.dialect() == null) {
                // The branch was rolled back between the calls, and has no connection left.
                throw next.fail(Hold.lost());
            }

            HeldBranch successor = new HeldBranch(calls, branch.pool, opener);
            local.handOver(successor.local);
            calls.nextCall();
            return successor;
        });
    }

    void rollback() {
        branch.rollback();
    }

    boolean isAlive() {
        return branch.isAlive();
    }
}
