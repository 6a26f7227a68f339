package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;

/** Nobody tells a service the outcome. So it polls a prepared branch until that is settled, and then runs its callbacks. */
final class OutcomeWatcher {
    /** How long the database remembers the commit of a watched branch, in milliseconds. */
    private static final long MARKER_LIFE = 60_000;

    private static final Set<OutcomeWatcher> OPEN = ConcurrentHashMap.newKeySet();

    private final Request request;
    private final Branch branch;
    private final long deadline;
    private final CountDownLatch done = new CountDownLatch(1);

    private OutcomeWatcher(Request request, Branch branch) {
        this.request = request;
        this.branch = branch;
        deadline = Timers.now() + request.timeLeft() + MARKER_LIFE;
    }

    static void watch(Request request, Branch branch) {
        OutcomeWatcher watcher = new OutcomeWatcher(request, branch);
        OPEN.add(watcher);
        watcher.pollAfter(10);
    }

    static void awaitAll() {
        try {
            for (OutcomeWatcher watcher : OPEN) {
                watcher.done.await();
            }
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
        }
    }

    @SuppressWarnings("FutureReturnValueIgnored")
    private void pollAfter(long pause) {
        Timers.after(pause, () -> {
            String outcome = branch.outcome();
            if (outcome.equals("committed")) {
                complete(Outcome.COMMIT);
            } else if (Timers.now() >= deadline) { // By now, "absent" could also be a commit that is forgotten.
                Request.LOG.log(
                        Level.WARNING,
                        "transaction {0}: no outcome, so its afterCommit callbacks are dropped",
                        request.id);
                complete(Outcome.UNDECIDED);
            } else if (outcome.equals("absent")) {
                complete(Outcome.ABORT);
            } else {
                pollAfter(Math.min(2 * pause, 1000));
            }
        });
    }

    private void complete(Outcome outcome) {
        try {
            request.complete(outcome);
        } finally {
            OPEN.remove(this);
            done.countDown();
        }
    }
}
