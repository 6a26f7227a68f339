package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import java.sql.SQLException;

/**
 * Lets consecutive auto-commit queries share one savepoint. In PostgreSQL, an error aborts the whole branch, so each
 * statement normally gets its own savepoint, at the cost of a round trip. Sharing avoids that cost for <em>plain
 * reads</em>, which are queries whose text shows no side effects.
 *
 * <p>If one read fails, rolling back to the savepoint also undoes the others. That is harmless unless one of them made
 * a hidden write, for example through a view, in which case the run must fail. The database can cheaply report whether
 * the branch has written, but not which statement wrote, so sharing stops after the branch's first write.
 *
 * <p>The library defers each RELEASE SAVEPOINT until the next statement. A successful read <em>offers</em> its
 * savepoint, and the next read <em>takes</em> it by cancelling that release.
 */
final class SharedReads {
    /** Whether the branch has written, across all calls of a hold. */
    private enum State {
        HAS_NOT_WRITTEN,
        UNKNOWN,
        HAS_WRITTEN
    }

    private final Branch branch;
    private State state = State.HAS_NOT_WRITTEN;
    /**
     * The previous statement's savepoint if that statement was a successful plain read in this call, and otherwise
     * null.
     */
    private String savepoint;

    SharedReads(Branch branch) {
        this.branch = branch;
    }

    /**
     * Carries the state over from a hold's previous call. If that call wrote, the database continues to report the
     * write, even after it has been rolled back. Without the inherited state, {@link #checkRollback} could blame that
     * write on this call's reads.
     */
    void continueAfter(SharedReads earlierCall, boolean itMayHaveWritten) {
        state = earlierCall.state;
        if (itMayHaveWritten) {
            mayHaveWritten();
        }
    }

    /**
     * Called before each application statement, to record whether it may write.
     *
     * <p>A plain read inside a local transaction counts as a possible write. When a query has hidden side effects,
     * users are advised to wrap it in a local transaction, so this is where such queries are expected. If the write
     * went unrecorded, {@link #checkRollback} could detect it later and wrongly blame the reads that shared a
     * savepoint.
     */
    void beforeStatement(SqlText text, boolean inLocalTransaction) {
        if (text.has(SqlText.Trait.WRITE)) {
            state = State.HAS_WRITTEN;
        } else if (inLocalTransaction || !text.isPlainRead()) {
            mayHaveWritten();
        }
    }

    /** Records a statement that failed, or whose effects cannot be determined from its SQL. */
    void mayHaveWritten() {
        if (state == State.HAS_NOT_WRITTEN) {
            state = State.UNKNOWN;
        }
    }

    /** Offers a successful plain read's savepoint, which is about to be released, to the next read. */
    void offer(String itsSavepoint) {
        savepoint = itsSavepoint;
    }

    /** Makes the next read use a new savepoint, because the open one now covers a change that must not be undone. */
    void withdraw() {
        savepoint = null;
    }

    /** Returns the open savepoint that a plain read can use, or null if it needs its own. */
    String take() throws SQLException {
        String offered = savepoint;
        savepoint = null;
        if (offered == null || !branch.dialect().canCancelRelease(offered)) {
            return null;
        }

        if (state == State.UNKNOWN) {
            refreshState();
        }
        if (state == State.HAS_WRITTEN) {
            return null;
        }
        branch.dialect().cancelRelease();
        return offered;
    }

    /** Called after rolling back to a shared savepoint. Fails the run if the rollback undid a write. */
    void checkRollback() {
        branch.ownRun(this::refreshState);
        if (state == State.HAS_WRITTEN) {
            throw branch.run.refuse("a read had a side effect, such as a write through a view, which was undone when a"
                    + " read that shared its savepoint failed. Run the read with the side effect in its own local"
                    + " transaction");
        }
    }

    /** Asks the database whether the branch has written, including writes that were rolled back. */
    private void refreshState() throws SQLException {
        state = branch.dialect().hasEverWritten() ? State.HAS_WRITTEN : State.HAS_NOT_WRITTEN;
    }
}
