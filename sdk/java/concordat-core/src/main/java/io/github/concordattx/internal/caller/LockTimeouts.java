package io.github.concordattx.internal.caller;

import io.github.concordattx.internal.support.Timers;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;

/**
 * Chooses how long the runs of one client wait for a lock.
 *
 * <p>A run must wait in the database's queue, or it never gets a popular row. But no database sees a deadlock across two
 * databases, and only a timeout ends one. So runs wait patiently until one times out. Transactions of that name then
 * probably deadlock, and for a while they give up quickly and retry. The jitter lets one side of a deadlock survive.
 */
final class LockTimeouts {
    private static final long MEMORY = 10_000;

    /** A patient wait is one whose timeout suggests a deadlock. */
    record Choice(long millis, boolean patient) {}

    /** When each name last timed out. */
    private final Map<String, Long> suspects = new ConcurrentHashMap<>();

    /** The timeout is that of the run, and the age that of its transaction. */
    Choice choose(String name, boolean mayRetry, long timeout, long age) {
        if (!mayRetry) {
            return new Choice(random(0.25 * timeout, 0.5 * timeout), false);
        }
        if (suspects.containsKey(name)) {
            double wait = Math.min(10 + 0.003 * age, 0.5 * timeout); // An older transaction outlasts a newer one.
            return new Choice(random(0.5 * wait, 1.5 * wait), false);
        }
        return new Choice(Math.min(random(1000, 1500), Math.max(1, timeout / 2)), true);
    }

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
