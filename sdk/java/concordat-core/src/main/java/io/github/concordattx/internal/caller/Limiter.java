package io.github.concordattx.internal.caller;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.support.ErrorNames;
import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.function.LongSupplier;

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

    /**
     * Submitted transactions use no pool that could report exhaustion, so their limit is finite from the start. It is
     * twice the number of branches that an agent runs at a time by default.
     */
    private static final int SUBMITTED_LIMIT = 32;
    /** Each costs the cluster a TLS handshake, so their limit grows back slowly, in 34 s. */
    private static final long SUBMITTED_GROWTH_STEP = 7000;

    private static final int MIN_LIMIT = 4;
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
    /** n of these after a decrease, the limit has grown by 2ⁿ - 1. */
    private static final long GROWTH_STEP = 2000;
    /** A longer wait for a leader leaves a backlog. */
    private static final long LONG_LEADER_WAIT = 2000;

    private static final long WARNING_INTERVAL = 60_000;

    /** Contains only the names that have a run in progress. */
    private final Map<String, Limit> limits = new HashMap<>();

    private final LongSupplier clock;
    /** The runs that were not admitted, of all names. */
    private long rejected;

    private long quietUntil = Long.MIN_VALUE;

    Limiter(LongSupplier clock) {
        this.clock = clock;
    }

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

        boolean isGranted() {
            return granted.getCount() == 0;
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
        Permit permit = request(name, leaderWait);
        if (permit.isGranted()) {
            return permit;
        }

        try {
            dueWarning(permit.limit).ifPresent(warning -> LOG.log(Level.WARNING, warning));
            await(permit, clock.getAsLong() + maxWait);
        } catch (InterruptedException e) {
            release(permit);
            Thread.currentThread().interrupt();
            throw new CancellationException(ErrorNames.message("cancelled", "the thread was interrupted"));
        }

        synchronized (this) {
            if (permit.limit.waiting.remove(permit)) {
                rejected++;
                throw ErrorNames.named(
                        "overloaded",
                        new ConcordatException.Overloaded(
                                id,
                                "the transaction was not started, because its concurrency limit was reached; try again later."
                                        + " The cause: " + permit.limit.resource));
            }
            return permit;
        }
    }

    /** Returns a permit that is either granted, or last in its name's queue. */
    synchronized Permit request(String name, long leaderWait) {
        long now = clock.getAsLong();
        Limit limit = limits.computeIfAbsent(name, Limit::new);
        if (leaderWait > LONG_LEADER_WAIT) { // The runs that arrived during the outage must not all begin at once.
            limit.decrease(MIN_LIMIT, "the cluster had no responsive leader", now);
        }
        limit.grantWaiting(now); // The limit may have grown.

        // A transaction inside another one must not wait: the outer one holds locks, and perhaps the last permit.
        Permit permit = new Permit(limit);
        if (limit.hasRoom(now) || Context.isEnclosed()) {
            limit.grant(permit, now);
        } else {
            limit.waiting.add(permit);
        }
        return permit;
    }

    /** Returns the warning that a run has to wait, unless the client has logged one recently. */
    private synchronized Optional<String> dueWarning(Limit limit) {
        long now = clock.getAsLong();
        if (now < quietUntil) {
            return Optional.empty();
        }

        quietUntil = now + WARNING_INTERVAL;
        long value = (long) limit.value(now);
        return Optional.of("limiting the concurrency of the transaction " + limit.name + " to " + value
                + " (this client has rejected " + rejected + " runs so far). The cause: " + limit.resource
                + "; see docs/operate/runbook.md#overload [overloaded]");
    }

    private void await(Permit permit, long deadline) throws InterruptedException {
        while (!permit.granted.await(Math.min(GROWTH_STEP, deadline - clock.getAsLong()), TimeUnit.MILLISECONDS)) {
            if (clock.getAsLong() >= deadline) {
                return;
            }
            synchronized (this) { // The limit grows even if no run arrives or ends.
                permit.limit.grantWaiting(clock.getAsLong());
            }
        }
    }

    /** Adjusts the limit to the result of the permit's run, and lets waiting runs begin. */
    private synchronized void release(Permit permit) {
        Limit limit = permit.limit;
        if (limit.waiting.remove(permit)) {
            return;
        }

        long now = clock.getAsLong();
        limit.adjust(permit, now);
        limit.running--;
        limit.grantWaiting(now);
        if (limit.running == 0) {
            limits.remove(limit.name);
        }
    }

    /** The state of one transaction name. The limiter's monitor guards it. */
    private static final class Limit {
        final String name;
        final double initial;
        /** Oldest first. */
        final Set<Permit> waiting = new LinkedHashSet<>();

        /** The limit, without its growth since the last decrease. */
        double base;

        long decreasedAt;
        int running;
        /** Describes the exhaustion behind the last decrease. */
        String resource = "too many submitted transactions were in progress";

        /** Counted up to WINDOW. */
        int commits;
        /** The average duration of the runs that committed. */
        double average;
        /** The lowest average so far. */
        double baseline = Double.POSITIVE_INFINITY;

        long fastUntil = Long.MIN_VALUE;

        Limit(String name) {
            this.name = name;
            initial = name.equals(SUBMITTED) ? SUBMITTED_LIMIT : Double.POSITIVE_INFINITY;
            base = initial;
        }

        /**
         * Returns the limit. After a decrease, it grows back exponentially. That growth depends only on the time, so
         * nothing but a new exhaustion can keep the limit low.
         */
        double value(long now) {
            if (base >= initial) {
                return base;
            }

            double step = name.equals(SUBMITTED) ? SUBMITTED_GROWTH_STEP : GROWTH_STEP;
            return Math.min(base + Math.pow(2, (now - decreasedAt) / step) - 1, initial);
        }

        boolean hasRoom(long now) {
            return running + 1 <= value(now);
        }

        void grant(Permit permit, long now) {
            running++;
            permit.grantedAt = now;
            permit.granted.countDown();
        }

        void grantWaiting(long now) {
            while (!waiting.isEmpty() && hasRoom(now)) {
                Permit oldest = waiting.iterator().next();
                waiting.remove(oldest);
                grant(oldest, now);
            }
        }

        /** Changes the limit at the end of the permit's run, which still counts as running. */
        void adjust(Permit permit, long now) {
            boolean wasExhausted = permit.exhausted != null;
            if (wasExhausted && Double.isInfinite(baseline)) {
                baseline = ASSUMED_BASELINE; // One that is measured from now on would include the queuing.
            }
            if (permit.committed) {
                recordCommit(now - permit.grantedAt, now);
            }

            // Fast commits show that the other runs are not queuing for an exhausted resource. It may be the pool of a
            // single tenant.
            boolean commitsAreFast = now < fastUntil;
            if (wasExhausted && !commitsAreFast) {
                decrease(Math.min(value(now), running) - 1, permit.exhausted, now);
            } else if (!wasExhausted && commitsAreFast && !waiting.isEmpty()) {
                base++;
            }
        }

        void decrease(double to, String exhausted, long now) {
            base = Math.max(MIN_LIMIT, to);
            decreasedAt = now;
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
    }
}
