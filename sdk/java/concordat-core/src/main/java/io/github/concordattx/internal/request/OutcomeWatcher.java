package io.github.concordattx.internal.request;

import io.github.concordattx.Outcome;
import io.github.concordattx.internal.branch.Branch;
import io.github.concordattx.internal.branch.Prepare;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.support.Timers;
import java.lang.System.Logger.Level;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.function.Consumer;

/**
 * Runs a service's callbacks in the background once the outcome is known. Services are not notified of the outcome, so
 * the watcher polls one of the request's prepared branches until it is settled.
 *
 * <p>A committed branch leaves a marker row behind. If the branch is no longer prepared and its marker is absent, the
 * branch has rolled back. Markers are eventually deleted, so this reasoning is valid only for a limited time.
 */
public final class OutcomeWatcher {
    /** The watchers whose callbacks have not finished yet. */
    private static final Set<OutcomeWatcher> OPEN = ConcurrentHashMap.newKeySet();

    private final Request request;
    private final List<Consumer<Outcome>> callbacks;
    private final CountDownLatch done = new CountDownLatch(1);

    private OutcomeWatcher(Request request, List<Consumer<Outcome>> callbacks) {
        this.request = request;
        this.callbacks = callbacks;
    }

    /** Takes over the request's callbacks, and starts polling the given prepared branch. */
    static void watch(Request request, Branch branch) {
        OutcomeWatcher watcher = new OutcomeWatcher(request, request.effects.takeCallbacks());
        OPEN.add(watcher);

        // Poll only while the marker is guaranteed to exist, which is until MARKER_LIFE after the branch's deadline. A
        // held branch takes its deadline from the hold's first call, so that deadline may be earlier than this
        // request's.
        long timeLeft = request.hold() == null
                ? request.run.timeLeft()
                : Math.min(request.run.timeLeft(), request.hold().timeLeft());
        watcher.poll(branch, Timers.now() + timeLeft + Prepare.MARKER_LIFE, 10);
    }

    /**
     * Runs the callbacks for work that the service rolled back itself. They run on another thread, because they may
     * block on locks held by the run's next call.
     */
    @SuppressWarnings("FutureReturnValueIgnored")
    static void reportRollback(Request request, List<Consumer<Outcome>> callbacks) {
        if (callbacks.isEmpty()) {
            return;
        }

        OutcomeWatcher watcher = new OutcomeWatcher(request, callbacks);
        OPEN.add(watcher);
        Timers.after(0, () -> watcher.complete(Outcome.ABORT));
    }

    /** Waits for all pending callbacks, so that a shutdown does not lose them. */
    public static void awaitAll() {
        try {
            for (OutcomeWatcher watcher : OPEN) {
                watcher.done.await();
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }

    /**
     * Queries the outcome after {@code pause} milliseconds, and repeats with backoff until {@code markerExpiry}.
     */
    @SuppressWarnings("FutureReturnValueIgnored")
    private void poll(Branch branch, long markerExpiry, long pause) {
        Timers.after(pause, () -> {
            String outcome = branch.outcome();
            if (outcome.equals("committed")) {
                complete(Outcome.COMMIT);
            } else if (outcome.equals("expired") || Timers.now() >= markerExpiry) {
                // The marker may have been deleted by now, according to either the database's clock or ours. Its
                // absence no longer proves a rollback.
                Log.LOG.log(
                        Level.WARNING,
                        "transaction {0}: the outcome is still unknown, so its callbacks are dropped [callback-failed]",
                        request.run.id);
                complete(Outcome.UNDECIDED);
            } else if (outcome.equals("absent")) {
                complete(Outcome.ABORT);
            } else {
                poll(branch, markerExpiry, Math.min(2 * pause, 1000));
            }
        });
    }

    private void complete(Outcome outcome) {
        try {
            request.runCallbacks(callbacks, outcome);
        } finally {
            OPEN.remove(this);
            done.countDown();
        }
    }
}
