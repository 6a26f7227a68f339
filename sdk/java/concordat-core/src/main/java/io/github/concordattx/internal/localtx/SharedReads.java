package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.SqlText;
import java.sql.SQLException;

/**
 * Lets consecutive plain reads outside a local transaction share one savepoint, which saves a round trip for each.
 *
 * <p>If one of them fails, the rollback also undoes the others. That is harmless unless one has written, as through a
 * view. The database can tell that cheaply only for the whole branch, so sharing ends with the branch's first write.
 */
final class SharedReads {
    /** What is known about the branch, over all calls of a hold. */
    private enum State {
        HAS_NOT_WRITTEN,
        UNKNOWN,
        HAS_WRITTEN
    }

    private final Branch branch;
    private State state = State.HAS_NOT_WRITTEN;
    /** The savepoint of the last statement, if that was a successful plain read of this call; or else null. */
    private String savepoint;

    SharedReads(Branch branch) {
        this.branch = branch;
    }

    /** The write of an earlier call's view, even if it was rolled back, must not be blamed on the reads of this call. */
    void continueAfter(SharedReads earlierCall, boolean itMayHaveWritten) {
        state = earlierCall.state;
        if (itMayHaveWritten) {
            mayHaveWritten();
        }
    }

    /**
     * Precedes each statement of the application. A read in a local transaction may write through a view too. That is the
     * remedy which {@link #checkRollback} names, so it must not be blamed on the reads that follow.
     */
    void beforeStatement(SqlText text, boolean inLocalTransaction) {
        if (text.has(SqlText.Trait.WRITE)) {
            state = State.HAS_WRITTEN;
        } else if (inLocalTransaction || !text.isPlainRead()) {
            mayHaveWritten();
        }
    }

    /** Follows a statement that has failed, or whose text does not tell what it does. */
    void mayHaveWritten() {
        if (state == State.HAS_NOT_WRITTEN) {
            state = State.UNKNOWN;
        }
    }

    /** Follows a successful plain read, whose savepoint is about to be released. */
    void offer(String itsSavepoint) {
        savepoint = itsSavepoint;
    }

    /** Makes the next read take a savepoint of its own, because the open one has something that must not be undone. */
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
            ask();
        }
        if (state == State.HAS_WRITTEN) {
            return null;
        }
        branch.dialect().cancelRelease();
        return offered;
    }

    /** Follows the rollback to a savepoint that an earlier read has used. Fails the run if that has undone a write. */
    void checkRollback() {
        branch.ownRun(this::ask);
        if (state == State.HAS_WRITTEN) {
            throw branch.run.refuse("a read has written, as through a view, and the failure of a read that shared its"
                    + " savepoint has undone that. Run the read that writes in a local transaction of its own");
        }
    }

    private void ask() throws SQLException {
        state = branch.dialect().hasEverWritten() ? State.HAS_WRITTEN : State.HAS_NOT_WRITTEN;
    }
}
