package io.github.concordattx.internal.caller;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.support.Timers;
import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;

/**
 * The concurrency limits of a client's transaction names. All times are in milliseconds.
 *
 * <p>A run that finds a connection pool exhausted is rolled back and retried, which adds load to a system that already
 * has too much. Once that happens, the client limits the number of concurrent runs with that name, so that the excess
 * waits before it takes any locks. See rule L18 in docs/design/libraries/caller.md for the reasons behind each
 * adjustment of the limit.
 */
final class Limiter {
    /** The name that all submitted transactions share. */
    static final String SUBMITTED = "(submitted)";

    private static final System.Logger LOG = System.getLogger("io.github.concordattx.Transaction");

    /** Submitted transactions use no pool that could report exhaustion, so their limit is finite from the start. */
    private static final int SUBMITTED_LIMIT = 256;

    private static final int MIN_LIMIT = 4;
    /** The increase for each commit while the resource is congested. */
    private static final double PROBE_INCREMENT = 0.05;
    /** The number of commits in the moving average of their durations. */
    private static final int WINDOW = 8;
    /** How far that average may exceed its baseline without counting as slow. */
    private static final double MIN_TOLERANCE = 250;
    /** The same, for transactions that take long. */
    private static final double MAX_TOLERANCE = 500;
    /** Used if a resource is exhausted before the baseline is known. */
    private static final double ASSUMED_BASELINE = 500;
    /** How long fast commits count as evidence against congestion. */
    private static final long FAST_FOR = 2000;
    /** How long the limit grows slowly after a decrease. */
    private static final long CONGESTED_FOR = 5000;
    /** The limit grows if no run ends for this long. */
    private static final long STALL_TIMEOUT = 1000;
    /** The time without waiting runs after which the warning is repeated. */
    private static final long WARNING_GAP = 60_000;
    /** A longer wait for a leader, or a later failure, suggests overload. */
    private static final long LONG_WAIT = 2000;

    /** Contains only the names that have a run in progress. */
    private final Map<String, Limit> limits = new HashMap<>();

    private final AtomicLong quietUntil = new AtomicLong(Long.MIN_VALUE);

    /** Allows one run to execute. The run records its result in the permit before closing it. */
    final class Permit {
        private final Limit limit;
        private final CountDownLatch granted = new CountDownLatch(1);

        long grantedAt;
        boolean committed;
        /** Describes the resource that the run found exhausted, or is null. */
        String exhausted;

        private Permit(Limit limit) {
            this.limit = limit;
        }

        void close() {
            release(this);
        }
    }

    /**
     * Returns a permit for a run that has spent {@code leaderWait} on finding the leader.
     *
     * @throws ConcordatException.Overloaded if none is free within {@code maxWait}
     * @throws CancellationException if the thread is interrupted
     */
    Permit acquire(String name, String id, long leaderWait, long maxWait) {
        Permit permit;
        synchronized (this) {
            Limit limit = limits.computeIfAbsent(name, Limit::new);
            if (leaderWait > LONG_WAIT) { // The runs that arrived during the outage must not all begin at once.
                limit.decrease(MIN_LIMIT, "the cluster had no responsive leader");
            }

            // A transaction inside another one must not wait: the outer one holds locks, and perhaps the last permit.
            permit = new Permit(limit);
            if (limit.hasRoom() || Context.isEnclosed()) {
                limit.grant(permit);
                return permit;
            }
            limit.waiting.add(permit);
        }

        warnIfStarting(permit.limit);
        try {
            await(permit, Timers.now() + maxWait);
        } catch (InterruptedException e) {
            release(permit);
            Thread.currentThread().interrupt();
            throw new CancellationException("the thread was interrupted");
        }

        synchronized (this) {
            if (permit.limit.waiting.remove(permit)) {
                throw new ConcordatException.Overloaded(
                        id,
                        "the transaction was not started, because its concurrency limit was reached; try again later."
                                + " The exhausted resource: " + permit.limit.resource);
            }
            return permit;
        }
    }

    private void warnIfStarting(Limit limit) {
        long now = Timers.now();
        if (now > quietUntil.getAndSet(now + WARNING_GAP)) {
            LOG.log(
                    Level.WARNING,
                    "limiting the concurrency of the transaction " + limit.name + ", because a resource was exhausted: "
                            + limit.resource + "; see docs/operate/runbook.md#overload");
        }
    }

    private void await(Permit permit, long deadline) throws InterruptedException {
        while (!permit.granted.await(Math.min(STALL_TIMEOUT, deadline - Timers.now()), TimeUnit.MILLISECONDS)) {
            if (Timers.now() >= deadline) {
                return;
            }
            synchronized (this) {
                permit.limit.growIfStalled();
            }
        }
    }

    /** Adjusts the limit to the result of the permit's run, and lets waiting runs begin. */
    private synchronized void release(Permit permit) {
        Limit limit = permit.limit;
        if (limit.waiting.remove(permit)) {
            return;
        }

        limit.adjust(permit, Timers.now());
        limit.running--;
        limit.grantWaiting();
        if (limit.running == 0) {
            limits.remove(limit.name);
        }
    }

    /** The state of one transaction name. The limiter's monitor guards it. */
    static final class Limit {
        final String name;
        final double initial;
        /** Oldest first. */
        final Set<Permit> waiting = new LinkedHashSet<>();

        double value;
        int running;
        /** Describes the exhaustion behind the last decrease. */
        volatile String resource = "the connections to the cluster";

        /** Counted up to WINDOW. */
        int commits;
        /** The average duration of the runs that committed. */
        double average;
        /** The lowest average so far. */
        double baseline = Double.POSITIVE_INFINITY;

        long fastUntil = Long.MIN_VALUE;
        long congestedUntil = Long.MIN_VALUE;
        long stallsAt = Long.MIN_VALUE;

        Limit(String name) {
            this.name = name;
            initial = name.equals(SUBMITTED) ? SUBMITTED_LIMIT : Double.POSITIVE_INFINITY;
            value = initial;
        }

        boolean hasRoom() {
            return running + 1 <= value;
        }

        void grant(Permit permit) {
            running++;
            permit.grantedAt = Timers.now();
            permit.granted.countDown();
        }

        void grantWaiting() {
            while (!waiting.isEmpty() && hasRoom()) {
                Permit oldest = waiting.iterator().next();
                waiting.remove(oldest);
                grant(oldest);
            }
        }

        /** Changes the limit at the end of the permit's run, which still counts as running. */
        void adjust(Permit permit, long now) {
            stallsAt = now + STALL_TIMEOUT;
            if (permit.exhausted != null && Double.isInfinite(baseline)) {
                baseline = ASSUMED_BASELINE; // One that is measured from now on would include the queuing.
            }

            long took = now - permit.grantedAt;
            if (permit.committed) {
                recordCommit(took, now);
            } else if (permit.exhausted == null && Double.isFinite(value) && took > LONG_WAIT) {
                permit.exhausted = resource; // The overload continues, but now causes timeouts.
            }

            // A full pool would have been reported again by now, but an overloaded cluster only gets slower.
            boolean congestionIsOver = now > congestedUntil && !name.equals(SUBMITTED);
            boolean commitsAreFast = now < fastUntil;
            if (permit.exhausted != null) {
                // Fast commits show that the other runs are not queuing for this resource. It may be the pool of a
                // single tenant.
                if (!commitsAreFast) {
                    decrease(Math.min(value, running) - 1, permit.exhausted);
                }
            } else if (value >= initial) {
                if (commitsAreFast && !waiting.isEmpty()) {
                    value++;
                }
            } else if (commitsAreFast || congestionIsOver) {
                value++;
            } else if (permit.committed) {
                value += PROBE_INCREMENT;
            }
        }

        void decrease(double to, String exhausted) {
            value = Math.max(MIN_LIMIT, to);
            congestedUntil = Timers.now() + CONGESTED_FOR;
            resource = exhausted;
        }

        /** Updates the moving average of the time that a successful run takes, and decides whether that is fast. */
        void recordCommit(long took, long now) {
            commits = Math.min(commits + 1, WINDOW);
            average += (took - average) / commits;
            if (commits == WINDOW) {
                baseline = Math.min(baseline, average);
            }

            boolean isFast = average < baseline + Math.min(Math.max(baseline, MIN_TOLERANCE), MAX_TOLERANCE);
            fastUntil = isFast ? now + FAST_FOR : now;
        }

        /**
         * Admits more runs if those in progress are stuck. They may be waiting for a hung service, or for something
         * that a waiting caller holds.
         */
        void growIfStalled() {
            if (Timers.now() >= stallsAt) {
                stallsAt = Timers.now() + STALL_TIMEOUT;
                // Submitted transactions may be stalled by the handshakes of their own new connections.
                value += name.equals(SUBMITTED) ? MIN_LIMIT : value;
                grantWaiting();
            }
        }
    }
}
