package io.github.concordattx.spring.internal.caches;

import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.cache.Cache;

/**
 * Repeats a run's cache evictions until its outcome is known.
 *
 * <p>Before the commit, other requests still read the old row and may cache it again, so each eviction is repeated when
 * the run completes. A service learns the outcome slightly later than its caller, whose next read must see the commit.
 * To close that gap, pending evictions are also repeated before every use of the cache.
 */
final class PendingEvictions {
    private final Map<String, Map<Object, Runnable>> byCache = new ConcurrentHashMap<>();

    void add(Cache cache, Runnable eviction) {
        Map<Object, Runnable> pending = byCache.computeIfAbsent(cache.getName(), name -> new ConcurrentHashMap<>());
        Object token = new Object();
        pending.put(token, eviction);
        try {
            Concordat.afterCompletion(outcome -> {
                try {
                    eviction.run();
                } finally {
                    pending.remove(token);
                }
            });
        } catch (ConcordatException requestHasEnded) {
            pending.remove(token);
            throw requestHasEnded;
        }
    }

    void repeat(Cache cache) {
        byCache.getOrDefault(cache.getName(), Map.of()).values().forEach(Runnable::run);
    }
}
