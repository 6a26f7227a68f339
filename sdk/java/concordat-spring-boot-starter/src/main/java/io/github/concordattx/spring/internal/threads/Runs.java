package io.github.concordattx.spring.internal.threads;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.LocalScope;

/** Tells how the current thread is related to a run. */
public final class Runs {
    private Runs() {}

    /**
     * Returns whether this thread is working for a run.
     *
     * <p>A run may start a background task, such as an {@code @Async} method, without propagating the transaction to
     * it. The task's work would escape the transaction, so it must be rejected. This method returns true in such a task
     * too, so that the work is rejected even if the task passes it on to another thread.
     */
    public static boolean worksForRun() {
        try {
            // begin() is only a probe: it returns null outside a run, and throws in a task that lacks its run's
            // context.
            return LocalScope.begin() != null;
        } catch (ConcordatException.NoTransaction guarded) {
            return true;
        }
    }
}
