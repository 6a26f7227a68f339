package io.github.concordattx.internal.caller;

import io.github.concordattx.internal.support.Timers;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;

/**
 * Chooses the lock timeout for each of a client's runs.
 *
 * <p>The choice is a trade-off. To acquire a heavily contended row, a run must stay in the database's lock queue, which
 * calls for a long timeout. But no database can detect a deadlock that spans two databases, and breaking one quickly
 * calls for a short timeout.
 *
 * <p>Runs therefore start with a long timeout. If it expires, transactions with the same name are suspected of
 * deadlocking, and for the next 10 s they time out quickly and retry. Random jitter makes one side of a deadlock time
 * out first, so that the other can proceed.
 */
final class LockTimeouts {
    /** How long a name remains suspected of deadlocking, in milliseconds. */
    private static final long MEMORY = 10_000;

    /** A lock timeout. {@code patient} marks the long timeout, whose expiry suggests a deadlock. */
    record Choice(long millis, boolean patient) {}

    /** The names suspected of deadlocking, each with the time at which its long timeout last expired. */
    private final Map<String, Long> suspects = new ConcurrentHashMap<>();

    /** Chooses a lock timeout, given the run's timeout and the transaction's age across all runs, in milliseconds. */
    Choice choose(String name, boolean mayRetry, long timeout, long age) {
        // Without a retry, a lock timeout fails the whole transaction, so wait for a large part of the run's time.
        if (!mayRetry) {
            return new Choice(random(0.25 * timeout, 0.5 * timeout), false);
        }
        if (suspects.containsKey(name)) {
            double wait = Math.min(10 + 0.003 * age, 0.5 * timeout); // An older transaction outlasts a newer one.
            return new Choice(random(0.5 * wait, 1.5 * wait), false);
        }
        return new Choice(Math.min(random(1000, 1500), Math.max(1, timeout / 2)), true);
    }

    /** Records a lock timeout. Short timeouts are expected to expire, so only a long one makes the name a suspect. */
    @SuppressWarnings("FutureReturnValueIgnored")
    void timedOut(String name, Choice choice) {
        if (choice.patient) {
            long now = Timers.now();
            suspects.put(name, now);
            Timers.after(MEMORY, () -> suspects.remove(name, now));
        }
    }

    private static long random(double low, double high) {
        return Math.max(1, Math.round(ThreadLocalRandom.current().nextDouble(low, high)));
    }
}
