package io.github.concordattx.spring.internal.caches;

import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.LongSupplier;

/**
 * The keys of one cache whose rows a run has changed, and whose outcome this process does not know yet. Until it does,
 * a cached value may be outdated, because a service learns of the commit later than its caller.
 */
final class OpenChanges {
    /** Stands for all keys. */
    static final Object ALL = new Object();

    private final Map<Object, Integer> counts = new ConcurrentHashMap<>();
    private final LongSupplier clock;
    /** When the latest change got its outcome. One time for all keys needs no memory for those of the past. */
    private final AtomicLong lastOutcome = new AtomicLong(Long.MIN_VALUE);

    OpenChanges(LongSupplier clock) {
        this.clock = clock;
    }

    /** Adds a key until the current run has an outcome, and calls the invalidation just before it removes the key. */
    void add(Object key, Runnable invalidation) {
        counts.merge(key, 1, Integer::sum);
        try {
            Concordat.afterCompletion(outcome -> {
                lastOutcome.accumulateAndGet(clock.getAsLong(), Math::max);
                invalidation.run(); // If it fails, the key stays, and is never served from the cache again.
                remove(key);
            });
        } catch (ConcordatException requestTakesNoMoreWork) {
            remove(key); // It cannot change the row either. Hibernate also gets here while it rolls back.
        }
    }

    private void remove(Object key) {
        counts.computeIfPresent(key, (same, count) -> count == 1 ? null : count - 1);
    }

    boolean contains(Object key) {
        return counts.containsKey(key) || counts.containsKey(ALL);
    }

    /** Reports whether a transaction that began at this time of the clock may have read an outdated row. */
    boolean mayBeOutdated(Object key, long begun) {
        return contains(key) || begun <= lastOutcome.get(); // in this order, because a key is removed last
    }
}
