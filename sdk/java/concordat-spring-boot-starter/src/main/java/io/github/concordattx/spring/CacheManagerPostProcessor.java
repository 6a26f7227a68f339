package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;

/** Gives code in a run a {@link TransactionalCache}. Other code gets the cache itself. */
final class CacheManagerPostProcessor implements BeanPostProcessor {
    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (!(bean instanceof CacheManager)) {
            return bean;
        }

        PendingEvictions pending = new PendingEvictions();
        return BeanProxies.intercept(bean, "getCache", call -> {
            Object result = call.proceed();
            if (!(result instanceof Cache cache) || cache instanceof TransactionalCache) {
                return result;
            }
            pending.repeat(cache);
            return Concordat.isActive() ? new TransactionalCache(cache, pending) : cache;
        });
    }
}
