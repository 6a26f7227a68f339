package io.github.concordattx.spring;

import feign.InvocationHandlerFactory;
import feign.InvocationHandlerFactory.MethodHandler;
import feign.Target;
import io.github.concordattx.Concordat;
import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Refusals;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.util.LinkedHashMap;
import java.util.Map;
import org.springframework.util.ReflectionUtils;

/**
 * Fails the run if a Feign client's circuit breaker moves a call to another thread, where the call would bypass the
 * transaction.
 *
 * <p>Propagating the run to that thread would be unsafe. When the breaker's time limit expires, the fallback runs while
 * the call continues, and the work of both would commit.
 */
final class FeignThreadCheck implements InvocationHandler {
    private static final String REFUSAL = "a circuit breaker moved the call to another thread, where it would commit"
            + " outside the transaction. Set spring.cloud.circuitbreaker.resilience4j.disable-thread-pool=true, and"
            + " limit the call's time with Feign's read timeout. If you use a bulkhead, make it a semaphore"
            + " bulkhead [context-lost]";

    private final InvocationHandlerFactory factory;
    private final Target<?> target;
    private final Map<Method, MethodHandler> methods;
    /** The handler that Feign would use without this check. It includes the circuit breaker, if any. */
    private final InvocationHandler unchecked;

    FeignThreadCheck(InvocationHandlerFactory factory, Target<?> target, Map<Method, MethodHandler> methods) {
        this.factory = factory;
        this.target = target;
        this.methods = methods;
        unchecked = factory.create(target, methods);
    }

    @Override
    @SuppressWarnings("ReferenceEquality")
    public Object invoke(Object proxy, Method method, Object[] args) throws Throwable {
        if (ReflectionUtils.isEqualsMethod(method)) {
            return proxy == args[0]; // Feign's own equals would not recognize this handler.
        }
        if (!methods.containsKey(method)) {
            return unchecked.invoke(proxy, method, args);
        }
        if (!Concordat.inTransaction()) {
            // This thread may be executing a task, such as an @Async method, that was submitted during a run. If the
            // transaction was not propagated to the task, begin() throws. It is called only for that check.
            OutgoingCall.begin();
            return unchecked.invoke(proxy, method, args);
        }

        // The circuit breaker sits between the invocation handler and the method handler that sends the request. Feign
        // passes no context from one to the other, so build a handler for this call that remembers the current thread.
        Map<Method, MethodHandler> checked = new LinkedHashMap<>(methods);
        checked.put(method, onThisThreadOnly(methods.get(method)));
        return factory.create(target, checked).invoke(proxy, method, args);
    }

    private static MethodHandler onThisThreadOnly(MethodHandler send) {
        Thread owner = Thread.currentThread();
        Runnable failRun = Concordat.propagate(() -> Refusals.failRun(REFUSAL));

        return args -> {
            if (!Thread.currentThread().equals(owner)) {
                failRun.run(); // Throwing is not enough, because a fallback would swallow the exception.
                throw new IllegalStateException(REFUSAL);
            }
            return send.invoke(args);
        };
    }
}
