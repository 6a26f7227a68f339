package io.github.concordattx.spring.internal.support;

import java.lang.reflect.Modifier;
import java.util.Arrays;
import java.util.function.UnaryOperator;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.util.ReflectionUtils;

/** Creates proxies for beans. Where possible, a proxy subclasses its bean, so that injection by class still works. */
public final class BeanProxies {
    /** Marks the proxies that the starter creates, so that no bean is wrapped twice. */
    public interface Intercepted {}

    private BeanProxies() {}

    /** Intercepts the methods with the given name. If one is final, the proxy implements only the bean's interfaces. */
    public static <T> T intercept(T bean, String method, MethodInterceptor advice) {
        boolean methodIsFinal = Arrays.stream(bean.getClass().getMethods())
                .anyMatch(each -> each.getName().equals(method) && Modifier.isFinal(each.getModifiers()));
        MethodInterceptor onlyThatMethod =
                call -> call.getMethod().getName().equals(method) ? advice.invoke(call) : call.proceed();
        return proxy(bean, onlyThatMethod, !methodIsFinal);
    }

    public static <T> T intercept(T bean, MethodInterceptor advice) {
        return proxy(bean, advice, true);
    }

    @SuppressWarnings("unchecked")
    private static <T> T proxy(T bean, MethodInterceptor advice, boolean maySubclass) {
        if (bean instanceof Intercepted) {
            return bean;
        }

        ProxyFactory factory = new ProxyFactory(bean);
        boolean classIsFinal = Modifier.isFinal(bean.getClass().getModifiers());
        factory.setProxyTargetClass(maySubclass && !classIsFinal);
        factory.addInterface(Intercepted.class);
        factory.addAdvice(advice);
        T proxy = (T) factory.getProxy();

        if (bean.getClass().isInstance(proxy)) {
            shareFinalFields(bean, proxy);
        }
        return proxy;
    }

    /** Intercepts every method of an interface. If one returns the target, its caller gets the proxy instead. */
    public static <T> T interceptAll(T target, Class<T> type, MethodInterceptor advice) {
        ProxyFactory factory = new ProxyFactory(type, Intercepted.class);
        factory.setTarget(target);
        factory.addAdvice(advice);
        return type.cast(factory.getProxy());
    }

    /**
     * Applies {@code adapt} to every object that a builder or its clones build. This happens after {@code build()}, so
     * the application can still configure the builder.
     */
    public static <T> T afterBuild(T builder, Class<T> type, UnaryOperator<Object> adapt) {
        if (builder instanceof Intercepted) {
            return builder;
        }

        return interceptAll(builder, type, call -> switch (call.getMethod().getName()) {
            case "build" -> adapt.apply(call.proceed());
            case "clone" -> afterBuild(type.cast(call.proceed()), type, adapt);
            default -> call.proceed();
        });
    }

    /**
     * Copies final fields, such as a routing data source's tenant map, to the proxy. Final methods and direct field
     * access cannot be intercepted, and would otherwise see uninitialized fields.
     */
    public static void shareFinalFields(Object bean, Object proxy) {
        ReflectionUtils.doWithFields(
                bean.getClass(),
                field -> field.set(proxy, field.get(bean)),
                field -> Modifier.isFinal(field.getModifiers())
                        && !Modifier.isStatic(field.getModifiers())
                        && field.trySetAccessible());
    }
}
