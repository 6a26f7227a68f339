package io.github.concordattx.spring.internal.caches;

import io.github.concordattx.Concordat;
import io.github.concordattx.Work;
import java.lang.reflect.Proxy;
import java.util.Map;
import java.util.ServiceLoader;
import java.util.concurrent.ConcurrentHashMap;
import org.hibernate.boot.registry.StandardServiceInitiator;
import org.hibernate.boot.registry.StandardServiceRegistryBuilder;
import org.hibernate.cache.internal.NoCachingRegionFactory;
import org.hibernate.cache.spi.DomainDataRegion;
import org.hibernate.cache.spi.QueryResultsRegion;
import org.hibernate.cache.spi.RegionFactory;
import org.hibernate.cache.spi.TimestampsRegion;
import org.hibernate.cache.spi.access.CachedDomainDataAccess;
import org.hibernate.engine.spi.SharedSessionContractImplementor;
import org.hibernate.service.StandardServiceInitiators;
import org.hibernate.service.spi.ServiceContributor;
import org.hibernate.service.spi.ServiceRegistryImplementor;
import org.springframework.aop.support.AopUtils;
import org.springframework.util.ClassUtils;

/**
 * Keeps a run's uncommitted data out of Hibernate's second-level and query caches. Hibernate would otherwise update
 * them when the local transaction commits, while the run can still roll back. This class is public only so that
 * {@link ServiceLoader} can load it.
 *
 * <p>When a run updates a cached entry, the entry is evicted instead, and is evicted again once the outcome is known.
 * {@link TransactionalCache} does the same for Spring's caches.
 *
 * <p>Unlike Spring's caches, Hibernate's are never read or populated inside a run. It would be safe to use them before
 * the run's first write. However, every entity lookup would then have to ask the database whether the run has written,
 * and that would cost more than the cache saves.
 *
 * <p>This class places proxies between Hibernate and its cache provider. They match methods by name, so that one jar
 * supports Hibernate 6 and 7.
 */
public final class HibernateCaches implements ServiceContributor {
    @Override
    public void contribute(StandardServiceRegistryBuilder registry) {
        StandardServiceInitiator<?> standard = StandardServiceInitiators.LIST.stream()
                .filter(initiator -> initiator.getServiceInitiated() == RegionFactory.class)
                .findAny()
                .orElseThrow();

        registry.addInitiator(new StandardServiceInitiator<RegionFactory>() {
            @Override
            public Class<RegionFactory> getServiceInitiated() {
                return RegionFactory.class;
            }

            @Override
            public RegionFactory initiateService(Map<String, Object> settings, ServiceRegistryImplementor services) {
                RegionFactory factory = (RegionFactory) standard.initiateService(settings, services);

                // Hibernate detects the no-op factory by its class, so it must not be proxied.
                return factory instanceof NoCachingRegionFactory ? factory : wrapFactory(factory);
            }
        });
    }

    private static RegionFactory wrapFactory(RegionFactory factory) {
        return proxy(factory, (method, args, original) -> {
            Object result = original.call();
            return switch (method) {
                case "buildDomainDataRegion" -> wrapRegion((DomainDataRegion) result, factory);
                case "buildQueryResultsRegion" -> wrapQueries((QueryResultsRegion) result);
                case "buildTimestampsRegion" -> wrapTimestamps((TimestampsRegion) result, factory);
                default -> result;
            };
        });
    }

    /** Wraps a region of cached entities and collections. Its access strategies share one record of changed keys. */
    private static DomainDataRegion wrapRegion(DomainDataRegion region, RegionFactory clock) {
        OpenChanges changes = new OpenChanges(clock::nextTimestamp);
        Map<CachedDomainDataAccess, CachedDomainDataAccess> wrapped = new ConcurrentHashMap<>();

        return proxy(region, (method, args, original) -> {
            if (method.equals("clear") && Concordat.inTransaction()) {
                changes.add(OpenChanges.ALL, region::clear);
            }

            Object result = original.call();
            return result instanceof CachedDomainDataAccess access
                    ? wrapped.computeIfAbsent(access, same -> wrapAccess(access, changes))
                    : result;
        });
    }

    /** Wraps the cache access strategy for one type of entity, collection or natural id. */
    private static CachedDomainDataAccess wrapAccess(CachedDomainDataAccess access, OpenChanges changes) {
        return proxy(access, (method, args, original) -> {
            // Outside a run, use the cache as usual, but bypass it for keys that a run has changed, because that run
            // may commit at any moment. The key is args[1] in methods that take a session first, and args[0] in the
            // others.
            if (!Concordat.inTransaction()) {
                return switch (method) {
                    case "get" -> changes.contains(args[1]) ? null : original.call();
                    case "contains" -> changes.contains(args[0]) ? false : original.call();
                    case "putFromLoad" -> putIfCurrent(access, changes, args, original);
                    default -> original.call();
                };
            }

            // Hibernate locks a key or region before changing rows. Evict at that point, and ignore the later updates.
            return switch (method) {
                case "lockItem", "remove" -> evict(changes, args[1], () -> access.evict(args[1]));
                case "evict" -> evict(changes, args[0], () -> access.evict(args[0]));
                case "lockRegion", "removeAll", "evictAll" -> evict(changes, OpenChanges.ALL, access::evictAll);
                case "get", "unlockItem", "unlockRegion" -> null;
                case "contains", "putFromLoad", "insert", "afterInsert", "update", "afterUpdate" -> false;
                default -> original.call();
            };
        });
    }

    /**
     * Caches a loaded row unless it may be stale.
     *
     * <p>Suppose that a reader takes its database snapshot, and a run then commits a change to a row and evicts it. The
     * reader still sees the old row, and could put it back in the cache.
     *
     * <p>Hibernate normally prevents this with cache locks: it refuses to cache the row if the reader's transaction
     * began before the writer unlocked the entry. Runs take no cache locks, so this method makes an equivalent check.
     */
    private static Object putIfCurrent(
            CachedDomainDataAccess access, OpenChanges changes, Object[] args, Work<Object, Throwable> put)
            throws Throwable {
        var session = (SharedSessionContractImplementor) args[0];
        Object key = args[1];
        long begun = session.getCacheTransactionSynchronization().getCachingTimestamp();
        if (changes.mayBeOutdated(key, begun)) {
            return false;
        }

        Object stored = put.call();
        if (changes.mayBeOutdated(key, begun)) { // A run's eviction may have come between the check and the put.
            access.evict(key);
            return false;
        }
        return stored;
    }

    /**
     * Evicts the key immediately, and a second time once the outcome is known. Returns null, which Hibernate interprets
     * as "no lock" when it is the result of {@code lockItem} or {@code lockRegion}.
     */
    private static Object evict(OpenChanges changes, Object key, Runnable eviction) {
        changes.add(key, eviction);
        eviction.run();
        return null;
    }

    /** Wraps the query cache so that, inside a run, every lookup misses and no result is stored. */
    private static QueryResultsRegion wrapQueries(QueryResultsRegion region) {
        return proxy(region, (method, args, original) -> {
            boolean usesResults = method.equals("getFromCache") || method.equals("putIntoCache");
            return usesResults && Concordat.inTransaction() ? null : original.call();
        });
    }

    /**
     * Wraps the region that records when each table last changed. Hibernate uses a cached query result only if it is
     * newer than the last change to its tables.
     */
    private static TimestampsRegion wrapTimestamps(TimestampsRegion region, RegionFactory clock) {
        OpenChanges tables = new OpenChanges(clock::nextTimestamp);

        return proxy(region, (method, args, original) -> {
            // While a run's change to a table awaits its outcome, make all cached results for that table look outdated.
            if (method.equals("getFromCache") && tables.contains(args[0])) {
                return Long.MAX_VALUE;
            }

            // A run is changing the table. Update its timestamp again once the outcome is known.
            if (method.equals("putIntoCache") && Concordat.inTransaction()) {
                var session = (SharedSessionContractImplementor) args[2];
                tables.add(args[0], () -> region.putIntoCache(args[0], clock.nextTimestamp(), session));
            }
            return original.call();
        });
    }

    private interface Advice {
        Object invoke(String method, Object[] args, Work<Object, Throwable> original) throws Throwable;
    }

    @SuppressWarnings("unchecked")
    private static <T> T proxy(T target, Advice advice) {
        ClassLoader loader = target.getClass().getClassLoader();
        return (T) Proxy.newProxyInstance(loader, ClassUtils.getAllInterfaces(target), (self, method, args) -> {
            if (AopUtils.isEqualsMethod(method)) {
                return CacheManagerPostProcessor.isSame(self, args[0]);
            }
            return advice.invoke(
                    method.getName(), args, () -> AopUtils.invokeJoinpointUsingReflection(target, method, args));
        });
    }
}
