package io.github.concordattx.spring.internal.caches;

import io.github.concordattx.Concordat;
import io.github.concordattx.spring.internal.support.BeanProxies;
import io.github.concordattx.spring.internal.support.FinalBeans;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Proxy;
import java.util.Map;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.cache.Cache;
import org.springframework.cache.CacheManager;
import org.springframework.cglib.proxy.Enhancer;
import org.springframework.cglib.proxy.Factory;
import org.springframework.cglib.proxy.InvocationHandler;
import org.springframework.objenesis.SpringObjenesis;
import org.springframework.util.ClassUtils;
import org.springframework.util.ConcurrentReferenceHashMap;

/**
 * Proxies every cache so that it acts as a {@link TransactionalCache} inside a run. The proxy checks for a run on every
 * operation, so this also works for caches that a bean looked up at startup.
 */
public final class CacheManagerPostProcessor implements BeanPostProcessor {
    private final Map<Cache, Cache> proxies = new ConcurrentReferenceHashMap<>();
    private final PendingEvictions pending = new PendingEvictions();
    private final ConfigurableListableBeanFactory beans;

    public CacheManagerPostProcessor(ConfigurableListableBeanFactory beans) {
        this.beans = beans;
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        return bean instanceof CacheManager manager
                ? FinalBeans.wrap(beans, bean, name, CacheManager.class, () -> wrapCaches(manager))
                : bean;
    }

    private CacheManager wrapCaches(CacheManager manager) {
        return BeanProxies.intercept(manager, "getCache", call -> {
            Object result = call.proceed();
            // One manager may return another manager's caches, which are already proxied.
            return result instanceof Cache cache && !(cache instanceof BeanProxies.Intercepted)
                    ? proxies.computeIfAbsent(cache, this::wrap)
                    : result;
        });
    }

    private Cache wrap(Cache cache) {
        Cache inRun = new TransactionalCache(cache, pending);
        return proxy(cache, (self, method, args) -> {
            // A run that evicted entries may have just committed, and the old values may have been cached again in the
            // meantime. Repeat those evictions first, even if this thread is not in a run.
            pending.repeat(cache);

            // Inside a run, methods of the Cache interface go to the transactional view. All others go to the cache.
            Method operation = Concordat.inTransaction()
                    ? ClassUtils.getMethodIfAvailable(Cache.class, method.getName(), method.getParameterTypes())
                    : null;
            if (operation != null) {
                return AopUtils.invokeJoinpointUsingReflection(inRun, operation, args);
            }
            return AopUtils.isEqualsMethod(method)
                    ? isSame(self, args[0])
                    : AopUtils.invokeJoinpointUsingReflection(cache, method, args);
        });
    }

    @SuppressWarnings("ReferenceEquality")
    static boolean isSame(Object a, Object b) {
        return a == b;
    }

    /**
     * Creates a subclass proxy where possible, because metrics and applications downcast caches. ProxyFactory is not
     * used, because it would log warnings about each cache's final getters.
     */
    private static Cache proxy(Cache cache, InvocationHandler handler) {
        Class<?>[] interfaces = {Cache.class, BeanProxies.Intercepted.class};
        if (Modifier.isFinal(cache.getClass().getModifiers()) || cache instanceof Factory) {
            return (Cache) Proxy.newProxyInstance(BeanProxies.class.getClassLoader(), interfaces, handler::invoke);
        }

        Enhancer enhancer = new Enhancer();
        enhancer.setSuperclass(cache.getClass());
        enhancer.setInterfaces(interfaces);
        enhancer.setCallbackType(InvocationHandler.class);
        Class<?> subclass = enhancer.createClass();

        // Objenesis skips the constructor, so copy the fields that the cache's final methods may read.
        Factory proxy = (Factory) new SpringObjenesis().newInstance(subclass);
        proxy.setCallback(0, handler);
        BeanProxies.shareFinalFields(cache, proxy);
        return (Cache) proxy;
    }
}
