package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.Branch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.function.BooleanSupplier;

/**
 * The threads that wait for another local transaction to end. Only the first one watches that transaction, so that a
 * commit does not wake them all. All methods require the branch's lock.
 */
final class Waiters {
    private static final long FAILURE_CHECK_INTERVAL = TimeUnit.MILLISECONDS.toNanos(100);

    private final Branch branch;
    private final Condition writerEnded;
    private final Condition firstLeft;
    /** The thread that watches the writer, or null. */
    private Thread first;

    Waiters(Branch branch) {
        this.branch = branch;
        writerEnded = branch.newCondition();
        firstLeft = branch.newCondition();
    }

    /** Waits until this thread is the first and the writer has ended, or for the timeout. {@link #leave} must follow. */
    void await(BooleanSupplier hasEnded, long timeoutMillis) throws InterruptedException {
        long left = TimeUnit.MILLISECONDS.toNanos(timeoutMillis);
        while (!becomeFirst() && left > 0) {
            left = firstLeft.awaitNanos(left);
        }
        branch.run.check();

        while (!hasEnded.getAsBoolean() && left > 0) {
            // Poll, because a failure of the run does not signal the condition.
            long pause = Math.min(left, FAILURE_CHECK_INTERVAL);
            left -= pause - writerEnded.awaitNanos(pause);
            branch.run.check();
        }
    }

    private boolean becomeFirst() {
        if (first == null) {
            first = Thread.currentThread();
        }
        return Thread.currentThread().equals(first);
    }

    /** Lets the next thread watch the writer, if this one did. */
    void leave() {
        if (Thread.currentThread().equals(first)) {
            first = null;
            firstLeft.signal();
        }
    }

    void writerEnded() {
        writerEnded.signal();
    }
}
