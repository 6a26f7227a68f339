package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import java.util.ArrayList;
import java.util.List;

/**
 * Lets consecutive auto-commit queries share one savepoint. In PostgreSQL, an error aborts the whole branch, so each
 * statement normally gets its own savepoint, at the cost of a round trip. Sharing avoids that cost for <em>plain
 * reads</em>, which are queries whose text shows no side effects.
 *
 * <p>If one read fails, rolling back to the savepoint also undoes the others. That is harmless unless one of them made
 * a hidden write, for example through a view, in which case the run must fail. The database can tell that for the first
 * savepoint of a call. Any other needs a baseline, which one or two reads should not pay for. The third read in a row
 * therefore takes the baseline, and sets the savepoint that later ones share.
 *
 * <p>The library defers each RELEASE SAVEPOINT until the next statement. A successful read <em>offers</em> its
 * savepoint, and the next read <em>takes</em> it by cancelling that release.
 */
final class SharedReads {
    private static final int READS_BEFORE_BASELINE = 2;
    /** After reads of this length in total, the next one gets a new savepoint. */
    private static final int MAX_TEXT = 1 << 20;

    private final Branch branch;
    /** The reads in a row before the open savepoint, each of which had its own. */
    private int earlierReads;
    /** Whether the call has set no savepoint yet. */
    private boolean isFirst = true;
    /** Whether the database can tell, after a rollback, whether the reads in the open savepoint wrote. */
    private boolean isCheckable;
    /**
     * The previous statement's savepoint if that statement was a successful plain read in this call, and otherwise
     * null.
     */
    private String savepoint;

    /** The texts of the reads in the open savepoint, which tell the database what a rollback may have undone. */
    private final List<String> texts = new ArrayList<>();

    private int length;

    SharedReads(Branch branch) {
        this.branch = branch;
    }

    /** Offers a successful plain read's savepoint, which is about to be released, to the next read. */
    void offer(String itsSavepoint, String text) {
        texts.add(text);
        length += text.length();
        savepoint = itsSavepoint;
    }

    /** Makes the next read use a new savepoint, because the open one now covers a change that must not be undone. */
    void withdraw() {
        savepoint = null;
    }

    /** Returns the open savepoint that the next statement can use. If there is none, prepares for a new one. */
    String take(boolean isPlainRead) {
        String offered = savepoint;
        savepoint = null;
        boolean followsRead = isPlainRead
                && offered != null
                && length < MAX_TEXT
                && branch.dialect().canCancelRelease(offered);
        if (followsRead && isCheckable) {
            branch.dialect().cancelRelease();
            return offered;
        }

        texts.clear();
        length = 0;
        earlierReads = followsRead ? earlierReads + 1 : 0;
        boolean takesBaseline = earlierReads == READS_BEFORE_BASELINE;
        if (takesBaseline) {
            branch.dialect().beginSharedReads();
        }
        isCheckable = takesBaseline || isFirst;
        isFirst = false;
        return null;
    }

    /** Called after rolling back to a shared savepoint. Fails the run if the rollback undid a write. */
    void checkRollback() {
        if (branch.own(() -> branch.dialect().sharedReadsHaveWritten(String.join("\n", texts)))) {
            throw branch.run.refuse(
                    "read-with-side-effects",
                    "a read had a side effect, such as a write through a view, which was undone when a"
                            + " read that shared its savepoint failed. Run the read with the side effect in its own local"
                            + " transaction");
        }
    }
}
