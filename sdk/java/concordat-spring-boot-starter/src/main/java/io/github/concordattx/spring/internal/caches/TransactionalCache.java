package io.github.concordattx.spring.internal.caches;

import io.github.concordattx.Concordat;
import io.github.concordattx.Refusals;
import io.github.concordattx.spring.internal.transactions.SpringHook;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import org.springframework.cache.Cache;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * The view of a Spring cache from inside a run. Once the request has written to a database, the cache is bypassed:
 * cached values would not reflect the request's changes, and caching new values would publish those changes before the
 * commit. For example, a {@code @CachePut} of a new price only evicts the old price, because the run may still roll
 * back.
 *
 * <p>The cache is also bypassed if the request may see the uncommitted writes of an earlier call in a hold, or if the
 * run is serializable; see {@link Concordat#mustBypassCaches}.
 */
final class TransactionalCache implements Cache {
    private final Cache target;
    /** Repeats each eviction until the outcome is known, because other requests may cache the old row again. */
    private final PendingEvictions pending;
    /** The key of this thread's last cache miss. Used to tell a put that follows a miss from a real update. */
    private static final ThreadLocal<Object> MISSED = new ThreadLocal<>();

    TransactionalCache(Cache target, PendingEvictions pending) {
        this.target = target;
        this.pending = pending;
    }

    private static boolean mayRead() {
        return !Concordat.mustBypassCaches();
    }

    /**
     * Returns whether a value may be cached. Caching is unsafe in a read-write local transaction, where the value may
     * contain unflushed ORM changes.
     */
    private static boolean mayFill() {
        boolean mayHaveUnflushedChanges = SpringHook.TRANSACTIONS
                && TransactionSynchronizationManager.isActualTransactionActive()
                && !TransactionSynchronizationManager.isCurrentTransactionReadOnly();
        return !mayHaveUnflushedChanges && mayRead();
    }

    @Override
    public String getName() {
        return target.getName();
    }

    @Override
    public Object getNativeCache() {
        return target.getNativeCache();
    }

    private <T> T lookUp(Object key, Supplier<T> lookup) {
        T found = mayRead() ? lookup.get() : null;
        MISSED.set(found == null ? key : null);
        return found;
    }

    @Override
    public ValueWrapper get(Object key) {
        return lookUp(key, () -> target.get(key));
    }

    @Override
    public <T> T get(Object key, Class<T> type) {
        return lookUp(key, () -> target.get(key, type));
    }

    /**
     * Returns the cached value, or calls the loader on a miss. If the loader writes to a database, its result must not
     * be cached. The underlying cache would always store the result, so this method calls the loader itself.
     */
    @Override
    @SuppressWarnings("unchecked")
    public <T> T get(Object key, Callable<T> loader) {
        ValueWrapper found = get(key);
        if (found != null) {
            return (T) found.get();
        }

        T value;
        try {
            value = loader.call();
        } catch (Exception e) {
            throw new ValueRetrievalException(key, loader, e);
        }
        if (mayFill()) {
            target.putIfAbsent(key, value);
        }
        return value;
    }

    @Override
    public CompletableFuture<?> retrieve(Object key) {
        return lookUp(key, () -> target.retrieve(key));
    }

    /** Bypasses the cache. The value may arrive on another thread, which cannot tell whether the run has written. */
    @Override
    public <T> CompletableFuture<T> retrieve(Object key, Supplier<CompletableFuture<T>> loader) {
        return loader.get();
    }

    @Override
    public void put(Object key, Object value) {
        boolean followsMiss = key.equals(MISSED.get());
        MISSED.remove();

        if (mayFill()) {
            target.put(key, value);
        } else if (!followsMiss || Concordat.hasWritten()) {
            // The value cannot be cached yet, but it may represent an update, so the old entry must be evicted.
            evict(key);
        }
    }

    @Override
    public ValueWrapper putIfAbsent(Object key, Object value) {
        if (!mayFill()) {
            String message = "putIfAbsent would publish a value before the commit; if the value may survive a rollback"
                    + " (a lock, but never an idempotency key), wrap it in Concordat.outside [early-side-effect]";
            Refusals.failRun(message);
            throw new IllegalStateException(message);
        }
        return target.putIfAbsent(key, value);
    }

    @Override
    public void evict(Object key) {
        evictIfPresent(key);
    }

    @Override
    public boolean evictIfPresent(Object key) {
        boolean wasPresent = target.evictIfPresent(key);
        pending.add(target, () -> target.evictIfPresent(key));
        return wasPresent;
    }

    @Override
    public void clear() {
        invalidate();
    }

    @Override
    public boolean invalidate() {
        boolean hadEntries = target.invalidate();
        pending.add(target, target::invalidate);
        return hadEntries;
    }
}
