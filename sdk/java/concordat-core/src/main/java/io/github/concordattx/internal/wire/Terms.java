package io.github.concordattx.internal.wire;

import java.time.Duration;

/**
 * A run's identity and limits, as chosen by the caller and forwarded by services. Times are in milliseconds.
 *
 * @param timeout the run's remaining time
 * @param lockTimeout the maximum time to wait for a lock
 * @param expires when the run expires, as Unix time on the caller's clock
 * @param serializable whether the caller requested serializability across databases (L17)
 */
public record Terms(String id, String run, long timeout, long lockTimeout, long expires, boolean serializable) {
    public static final long MAX_TIMEOUT = 60_000;
    /** The run timeout in test mode. It is long enough for a test to be paused in a debugger. */
    public static final long TEST_TIMEOUT = 3_600_000;
    /**
     * Added to every run's timeout and to each limit on it, so that a developer can stop at a breakpoint. It is zero
     * except in the environment of {@code concordat dev --debug}.
     */
    public static final long DEBUG_ALLOWANCE =
            System.getenv().getOrDefault("CONCORDAT_DEBUG_TIMEOUTS", "").strip().equals("1") ? 840_000 : 0;

    public static Terms ofNewRun(String id, long timeout, long lockTimeout, boolean serializable) {
        return new Terms(
                id, Names.random(15), timeout, lockTimeout, System.currentTimeMillis() + timeout, serializable);
    }

    /** Returns ID:RUN. */
    public String name() {
        return id + ":" + run;
    }

    public Terms limit(long maxTimeout) {
        return new Terms(id, run, Math.min(timeout, maxTimeout), lockTimeout, expires, serializable);
    }

    public static long checkTimeout(String name, Duration limit) {
        if (limit.toMillis() < 1 || limit.toMillis() > MAX_TIMEOUT) {
            throw new IllegalArgumentException(name + " must be 1 ms to 60 s, not " + limit);
        }
        return limit.toMillis();
    }
}
