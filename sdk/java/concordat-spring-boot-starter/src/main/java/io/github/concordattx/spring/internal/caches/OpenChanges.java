package io.github.concordattx.spring.internal.caches;

import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.LongSupplier;

/**
 * Tracks the keys of changed rows in one Hibernate cache region. A key is tracked from the time a run changes its row
 * until this process learns the run's outcome.
 *
 * <p>These keys must not be served from the cache. A service learns of a commit later than its caller does, so the
 * caller's next request could otherwise get the old value of a row that it has just updated.
 */
final class OpenChanges {
    /** A wildcard that matches every key. */
    static final Object ALL = new Object();

    /** The number of changes to each key that are still waiting for an outcome. */
    private final Map<Object, Integer> counts = new ConcurrentHashMap<>();

    private final LongSupplier clock;
    /** When the most recent change completed. One shared timestamp avoids having to remember every past key. */
    private final AtomicLong lastOutcome = new AtomicLong(Long.MIN_VALUE);

    OpenChanges(LongSupplier clock) {
        this.clock = clock;
    }

    /** Tracks a key until the current run completes, and then runs the invalidation before removing the key. */
    void add(Object key, Runnable invalidation) {
        counts.merge(key, 1, Integer::sum);
        try {
            Concordat.afterCompletion(outcome -> {
                lastOutcome.accumulateAndGet(clock.getAsLong(), Math::max);
                invalidation.run(); // If this throws, the key remains tracked and is never served from the cache again.
                remove(key);
            });
        } catch (ConcordatException requestTakesNoMoreWork) {
            remove(key); // The request can no longer change the row. This also happens during Hibernate's rollback.
        }
    }

    private void remove(Object key) {
        counts.computeIfPresent(key, (same, count) -> count == 1 ? null : count - 1);
    }

    boolean contains(Object key) {
        return counts.containsKey(key) || counts.containsKey(ALL);
    }

    /** Returns whether a transaction that began at the given timestamp may have read a stale row. */
    boolean mayBeOutdated(Object key, long begun) {
        // The order matters: completion updates lastOutcome first, and removes the key last.
        return contains(key) || begun <= lastOutcome.get();
    }
}
