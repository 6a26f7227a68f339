package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.spring.internal.support.ClassPath;
import io.github.concordattx.spring.internal.support.Destinations;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.FactoryBean;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.PriorityOrdered;
import org.springframework.core.ReactiveAdapterRegistry;
import org.springframework.util.Assert;

/**
 * Adapts every Spring HTTP client bean that the application has not excluded, regardless of how it was created. Without
 * this, a client created with {@code new} would silently bypass the transaction.
 */
final class HttpClientPostProcessor implements BeanPostProcessor, PriorityOrdered, SmartInitializingSingleton {
    private static final String PROPERTY = "concordat.excluded-clients";

    /** Handles one family of clients, whose classes may be absent from the class path. */
    interface Adapter {
        /** Returns the adapted client, or the unchanged bean if it is not in this family. */
        Object adapt(Object bean);

        /** Returns a client that stays out of transactions, or null if the bean is not in this family. */
        Object exclude(Object bean);
    }

    private final List<Adapter> adapters = new ArrayList<>();
    private final List<String> excluded;
    private final BeanFactory beans;

    HttpClientPostProcessor(Destinations destinations, List<String> excluded, BeanFactory beans) {
        this.excluded = excluded;
        this.beans = beans;

        if (HttpClientConfiguration.REST_CLIENT) {
            adapters.add(new RestClientBeans(destinations));
        }
        if (HttpClientConfiguration.WEB_CLIENT) {
            adapters.add(new WebClientBeans(destinations));
        }
    }

    /**
     * Returns the lowest precedence, because implementing PriorityOrdered is enough. Spring registers this
     * post-processor before it creates the ordinary ones, so any clients that they depend on are adapted too.
     */
    @Override
    public int getOrder() {
        return LOWEST_PRECEDENCE;
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (isExcluded(name) && !(bean instanceof FactoryBean)) {
            return adapters.stream()
                    .map(adapter -> adapter.exclude(bean))
                    .filter(Objects::nonNull)
                    .findFirst()
                    .orElseGet(() -> excludeInterface(bean, name));
        }

        Object adapted = bean;
        for (Adapter adapter : adapters) {
            adapted = adapter.adapt(adapted);
        }
        return adapted;
    }

    private boolean isExcluded(String name) {
        return !excluded.isEmpty()
                && Stream.concat(Stream.of(name), Stream.of(beans.getAliases(name)))
                        .anyMatch(excluded::contains);
    }

    /** Excludes a Feign client or HTTP interface by running each of its methods as outside work. */
    private static Object excludeInterface(Object bean, String name) {
        Assert.state(
                Proxy.isProxyClass(bean.getClass()),
                () -> PROPERTY + " names the bean " + name
                        + ", which is not a RestTemplate, RestClient, WebClient, builder of those, Feign client or HTTP"
                        + " interface. If its calls may commit independently, wrap them in Concordat.outside instead");

        ProxyFactory factory = new ProxyFactory(bean);
        factory.addAdvice((MethodInterceptor) call -> {
            // A method with a reactive return type sends nothing until the application subscribes. By then, callOutside
            // has returned, so the request would join the subscriber's run.
            boolean sendsLater = ReactiveAdapterRegistry.getSharedInstance()
                            .getAdapter(call.getMethod().getReturnType())
                    != null;
            Assert.state(
                    !sendsLater || !Concordat.inTransaction(),
                    () -> PROPERTY + " cannot exclude the asynchronous methods of " + name
                            + ". Exclude the bean of its WebClient instead");
            return Concordat.callOutside(call::proceed);
        });
        return factory.getProxy(bean.getClass().getClassLoader());
    }

    /** Checks that each excluded name exists. With a typo, a client would send the signed header to a third party. */
    @Override
    public void afterSingletonsInstantiated() {
        for (String name : excluded) {
            boolean mayBeDubboInterface = ClassPath.DUBBO && ClassPath.isInterface(name);
            Assert.state(
                    beans.containsBean(name) || mayBeDubboInterface,
                    () -> PROPERTY + " names " + name + ", but there is no such bean or Dubbo interface");
        }
    }
}
