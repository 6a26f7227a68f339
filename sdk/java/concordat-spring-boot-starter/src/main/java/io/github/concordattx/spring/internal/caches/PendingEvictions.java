package io.github.concordattx.spring.internal.caches;

import io.github.concordattx.Concordat;
import io.github.concordattx.ConcordatException;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.cache.Cache;

/**
 * The evictions of runs whose outcome is open. Until the commit, other requests read the old row and may cache it
 * again. So each eviction is repeated after the outcome. A service learns that a little later than its caller, whose
 * next read must see the commit; so until then, the eviction is also repeated before each use of the cache.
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
