package io.github.concordattx.spring;

import io.github.concordattx.http.SpareClients;
import io.github.concordattx.spring.internal.support.BeanProxies;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Supplier;
import org.springframework.aop.support.AopUtils;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * A request factory or connector built by Spring Boot, plus the copies that transactional calls need.
 *
 * <p>One copy has redirects disabled, because the library must read the receipts in a redirect response. Spare copies
 * provide new connections. They are needed because a call must reach the replica that has the run's hold, and a load
 * balancer may have routed the pooled connections to other replicas.
 *
 * @param <T> the type of the factory or connector
 */
final class Transports<T> {
    /** The instance with the application's own settings, which is used outside runs. */
    final T configured;

    final boolean followsRedirects;
    private final Supplier<T> builder;
    private final SpareClients<T> spares = new SpareClients<>(this::copy);

    // The following fields are guarded by this.

    /** The copy without redirects. It is created on first use, and only if {@code configured} follows redirects. */
    private T twin;
    /** The timeouts that the application has set since {@code configured} was built, with their setters. */
    private final Map<Method, List<Object>> timeouts = new LinkedHashMap<>();
    /** The name of another setter that the application has called since then, or null. */
    private String otherSetter;

    /** {@code builder} must create a new instance with the same settings, but with redirects disabled. */
    Transports(T configured, boolean followsRedirects, Supplier<T> builder) {
        this.configured = configured;
        this.followsRedirects = followsRedirects;
        this.builder = builder;
    }

    /**
     * Returns an object that sends requests through {@code choice}, and otherwise acts as {@code configured}. It has
     * the same class if possible, because applications downcast it to set timeouts.
     *
     * @param type the interface of the factory or connector
     */
    Object withClassOfConfigured(Class<T> type, T choice) {
        boolean canSubclass = !(configured instanceof BeanProxies.Intercepted)
                && Arrays.stream(configured.getClass().getMethods())
                        .noneMatch(method -> Modifier.isFinal(method.getModifiers()) && in(type, method) != null);
        if (!canSubclass) {
            return choice;
        }

        return BeanProxies.intercept(configured, call -> {
            Method sends = in(type, call.getMethod());
            if (sends != null) {
                return AopUtils.invokeJoinpointUsingReflection(choice, sends, call.getArguments());
            }

            Object result = call.proceed();
            if (call.getMethod().getName().startsWith("set")) {
                recordSetter(call.getMethod(), call.getArguments());
            }
            return result;
        });
    }

    private static Method in(Class<?> type, Method method) {
        return ClassUtils.getMethodIfAvailable(type, method.getName(), method.getParameterTypes());
    }

    /** Repeats a timeout on the copies. Another setter, such as setHttpClient, could turn redirects back on. */
    private synchronized void recordSetter(Method setter, Object[] args) {
        if (!setter.getName().endsWith("Timeout")) {
            otherSetter = setter.getName();
            return;
        }

        timeouts.remove(setter); // Of two overloads, the later call must be repeated last.
        timeouts.put(setter, Arrays.asList(args));
        if (twin != null) {
            ReflectionUtils.invokeMethod(setter, twin, args);
        }
    }

    private synchronized T copy() {
        T copy = builder.get();
        timeouts.forEach((setter, args) -> ReflectionUtils.invokeMethod(setter, copy, args.toArray()));
        return copy;
    }

    /** Returns whether "Connection: close" can force a new connection. Only the JDK's client forbids that header. */
    boolean canCloseConnections() {
        return !configured.getClass().getSimpleName().startsWith("JdkClientHttp");
    }

    /** Returns an instance that does not follow redirects, for a call inside a run. */
    synchronized T forRun(boolean newConnection) {
        Assert.state(
                otherSetter == null,
                () -> otherSetter + " was called on a request factory or connector that Spring Boot had built, and the"
                        + " calls of a transaction cannot use that setting. Set it in a customizer of its"
                        + " builder [redirect]");

        if (newConnection && !canCloseConnections()) {
            return spares.next();
        }
        if (followsRedirects && twin == null) {
            twin = copy();
        }
        return followsRedirects ? twin : configured;
    }
}
