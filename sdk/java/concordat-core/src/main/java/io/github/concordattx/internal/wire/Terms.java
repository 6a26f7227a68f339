package io.github.concordattx.internal.wire;

import java.time.Duration;

/**
 * A run's identity and limits, as chosen by the caller and forwarded by services. Times are in milliseconds.
 *
 * @param timeout the run's remaining time
 * @param lockWait the time after which a wait for a lock may be ended, as far as {@code waits} allows
 * @param expires when the run expires, as Unix time on the caller's clock
 * @param began when the transaction's first run began, by the same clock
 * @param serializable whether the caller requested serializability across databases (L17)
 */
public record Terms(
        String id,
        String run,
        long timeout,
        long lockWait,
        long expires,
        Waits waits,
        long began,
        boolean serializable) {
    public static final long MAX_TIMEOUT = 60_000;
    /** The run timeout in test mode. It is long enough for a test to be paused in a debugger. */
    public static final long TEST_TIMEOUT = 3_600_000;
    /**
     * Added to every run's timeout and to each limit on it, so that a developer can stop at a breakpoint. It is zero
     * except in the environment of {@code concordat dev --debug}.
     */
    public static final long DEBUG_ALLOWANCE =
            System.getenv().getOrDefault("CONCORDAT_DEBUG_TIMEOUTS", "").strip().equals("1") ? 840_000 : 0;

    /** Returns the terms of a transaction's only run, which begins now. */
    public static Terms ofOnlyRun(String id, long timeout, long lockWait, boolean serializable) {
        long now = System.currentTimeMillis();
        return new Terms(id, newRun(), timeout, lockWait, now + timeout, Waits.LONG, now, serializable);
    }

    /** Returns a random id for a run. */
    public static String newRun() {
        return Names.random(15);
    }

    /** Returns ID:RUN. */
    public String name() {
        return id + ":" + run;
    }

    public Terms limit(long maxTimeout) {
        return new Terms(id, run, Math.min(timeout, maxTimeout), lockWait, expires, waits, began, serializable);
    }

    public static long checkTimeout(String name, Duration limit) {
        if (limit.toMillis() < 1 || limit.toMillis() > MAX_TIMEOUT) {
            throw new IllegalArgumentException(name + " must be 1 ms to 60 s, not " + limit);
        }
        return limit.toMillis();
    }
}
