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
 */
public final class HeldBranch {
    /** Adds a branch in a pool to the call's request. */
    public interface Opener {
        LocalBranch open(Pool pool, CallBoundary calls);
    }

    public final LocalBranch local;
    public final Branch branch;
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

    /** Ends a successful call and keeps its work. See {@link LocalBranch#endWork} for the parameters. */
    public void keepCall(boolean watched, boolean early) {
        branch.lockedRun(() -> {
            local.endWork(watched, early);
            if (branch.isUsable()) {
                branch.ownRun(() -> calls.checkLostLocksAfterCall(branch));
            }
        });
    }

    /** Ends a failed call and rolls back its writes, cancelling any statement that the handler left running. */
    public void undoCall() {
        branch.cancelStatement();
        branch.lockedRun(() -> {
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
     * Rolls back all but the hold's first {@code steps} calls, whose responses are the only ones that the caller is
     * known to have received. This happens before the next request starts work.
     */
    void rewind(int steps) {
        branch.lockedRun(() -> {
            if (branch.dialect() != null) {
                branch.ownRun(() -> calls.rewind(branch.dialect(), steps));
            }
        });
    }

    /** Ends the call, and restores the session for the next. Returns false if there is nothing to keep open. */
    boolean park() {
        return branch.locked(() -> {
            if (!branch.park()) {
                return false;
            }

            calls.endCall(local.haveTouchedSettings());
            local.closeStatements();
            if (calls.hasStatement()) {
                branch.ownRun(branch.dialect()::endCall);
            }
            return true;
        });
    }

    /** Transfers the connection to the hold's next call, out of reach of objects that the previous handler retained. */
    HeldBranch handOver(RunState next, Opener opener) {
        return branch.locked(() -> {
            if (branch.dialect() == null) {
                throw next.fail(Hold.lost());
            }

            HeldBranch successor = new HeldBranch(calls, branch.pool, opener);
            local.handOver(successor.local, calls.callMayHaveWritten());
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
