package io.github.concordattx.internal.caller;

import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.Waits;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;

/**
 * Chooses the wait policy and the lock wait of a client's runs.
 *
 * <p>The cluster detects deadlocks, so most runs have no lock timeout in the database. Their lock wait only tells the
 * agents when they may end a wait that could be part of a deadlock. Random jitter makes one side give up first.
 *
 * <p>On a contended row, deadlocks follow each other faster than they can be detected. After a run has lost one,
 * transactions with the same name therefore give up quickly and retry, for the next 10 s.
 */
final class LockWaits {
    /** How long a name remains suspected of deadlocking, in milliseconds. */
    private static final long MEMORY = 10_000;

    /** The names suspected of deadlocking, each with the time of its latest deadlock or lock timeout. */
    private final Map<String, Long> suspects = new ConcurrentHashMap<>();

    Waits policy(String name, boolean mayRetry, boolean followsSlowStatement) {
        if (!mayRetry) {
            return Waits.LONG;
        }
        // A statement that is slow for another reason than a lock would fail every short run.
        return suspects.containsKey(name) && !followsSlowStatement ? Waits.SHORT : Waits.LIMITED;
    }

    /** Chooses a lock wait, given the run's timeout and the transaction's age across all runs, in milliseconds. */
    static long lockWait(Waits waits, long timeout, long age) {
        return switch (waits) {
            case LONG -> random(0.25 * timeout, 0.5 * timeout);
            case LIMITED -> Math.min(random(1000, 1500), Math.max(1, timeout / 2));
            case SHORT -> {
                double wait = Math.min(10 + 0.003 * age, 0.5 * timeout); // An older transaction outlasts a newer one.
                yield random(0.5 * wait, 1.5 * wait);
            }
        };
    }

    /** Records a deadlock or lock timeout. Short waits are expected to expire, so they make no name a suspect. */
    @SuppressWarnings("FutureReturnValueIgnored")
    void noteConflict(String name, Waits waits) {
        if (waits == Waits.LIMITED) {
            long now = Timers.now();
            suspects.put(name, now);
            Timers.after(MEMORY, () -> suspects.remove(name, now));
        }
    }

    private static long random(double low, double high) {
        return Math.max(1, Math.round(ThreadLocalRandom.current().nextDouble(low, high)));
    }
}
