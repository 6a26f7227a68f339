package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.spring.internal.support.ClassPath;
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
 * Lets every bean that is one of Spring's HTTP clients take part, however it was made, unless the application has
 * excluded it. Otherwise the calls of a client that was made with {@code new} would silently commit alone.
 */
final class HttpClientPostProcessor implements BeanPostProcessor, PriorityOrdered, SmartInitializingSingleton {
    private static final String PROPERTY = "concordat.excluded-clients";

    /** Knows one family of clients, whose classes may be missing. */
    interface Adapter {
        /** Returns the bean that takes part, or any other bean as it is. */
        Object adapt(Object bean);

        /** Returns the bean that takes no part, or null for a bean of another family. */
        Object exclude(Object bean);
    }

    private final List<Adapter> adapters = new ArrayList<>();
    private final List<String> excluded;
    private final BeanFactory beans;

    HttpClientPostProcessor(List<String> excluded, BeanFactory beans) {
        this.excluded = excluded;
        this.beans = beans;

        if (HttpClientConfiguration.REST_CLIENT) {
            adapters.add(new RestClientBeans());
        }
        if (HttpClientConfiguration.WEB_CLIENT) {
            adapters.add(new WebClientBeans());
        }
    }

    /** Other post-processors may need a client, and it would be created before an unordered one is in place. */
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

    /** A Feign client or an HTTP interface sends its request during the method, so that can be outside work. */
    private static Object excludeInterface(Object bean, String name) {
        Assert.state(
                Proxy.isProxyClass(bean.getClass()),
                () -> PROPERTY + " names the bean " + name
                        + ", which is no RestTemplate, RestClient, WebClient, builder"
                        + " of those, Feign client or HTTP interface. If its calls may commit alone, wrap them in"
                        + " Concordat.outside instead");

        ProxyFactory factory = new ProxyFactory(bean);
        factory.addAdvice((MethodInterceptor) call -> {
            // A reactive result would send its request later, in the run of its subscriber.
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

    /** After a misspelled name, a foreign server would get the signed header. */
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
