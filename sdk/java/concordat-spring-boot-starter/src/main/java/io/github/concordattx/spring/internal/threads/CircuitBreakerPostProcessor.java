package io.github.concordattx.spring.internal.threads;

import io.github.concordattx.HandOver;
import io.github.concordattx.spring.internal.support.BeanProxies;
import java.util.function.Function;
import java.util.function.Supplier;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.cloud.client.circuitbreaker.CircuitBreaker;
import org.springframework.cloud.client.circuitbreaker.CircuitBreakerFactory;

/** Guards the work that a run gives to a Spring Cloud circuit breaker, which by default runs it on a pool. */
final class CircuitBreakerPostProcessor implements BeanPostProcessor {
    private record Guarded(CircuitBreaker target) implements CircuitBreaker {
        @Override
        public <T> T run(Supplier<T> work) {
            return target.run(guard(work));
        }

        @Override
        public <T> T run(Supplier<T> work, Function<Throwable, T> fallback) {
            return target.run(guard(work), fallback);
        }

        private static <T> Supplier<T> guard(Supplier<T> work) {
            HandOver handOver = HandOver.ofTask();
            return handOver == null ? work : () -> handOver.call(work::get);
        }
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (!(bean instanceof CircuitBreakerFactory)) {
            return bean;
        }
        if (!Unguarded.canSubclass(bean.getClass())) {
            return Unguarded.report(bean, name);
        }

        return BeanProxies.intercept(bean, "create", call -> {
            Object breaker = call.proceed();
            if (breaker == null || breaker instanceof Guarded) {
                return breaker;
            }

            // A proxy is slower to create, but a factory may declare the class of its breakers.
            return call.getMethod().getReturnType() == CircuitBreaker.class
                    ? new Guarded((CircuitBreaker) breaker)
                    : BeanProxies.intercept(breaker, "run", run -> {
                        run.getArguments()[0] = Guarded.guard((Supplier<?>) run.getArguments()[0]);
                        return run.proceed();
                    });
        });
    }
}
