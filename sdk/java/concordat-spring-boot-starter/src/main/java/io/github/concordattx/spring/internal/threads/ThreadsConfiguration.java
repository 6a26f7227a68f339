package io.github.concordattx.spring.internal.threads;

import io.github.concordattx.Concordat;
import io.github.concordattx.HandOver;
import io.github.concordattx.spring.internal.support.BeanProxies;
import io.github.concordattx.spring.internal.support.FinalBeans;
import java.util.concurrent.RunnableScheduledFuture;
import org.springframework.beans.factory.InitializingBean;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Lazy;
import org.springframework.core.task.TaskDecorator;
import reactor.core.scheduler.Schedulers;

/** Installs a hook wherever a framework lets the library see that a run hands a task to another thread. */
@Configuration(proxyBeanMethods = false)
public final class ThreadsConfiguration {
    @Bean
    static BeanPostProcessor concordatExecutorPostProcessor() {
        return new ExecutorPostProcessor();
    }

    @Bean
    static BeanPostProcessor concordatAsyncPostProcessor() {
        return new AsyncPostProcessor();
    }

    /** Covers the executors that the application creates with Spring Boot's builders, even if they are not beans. */
    @Bean
    @ConditionalOnMissingBean
    TaskDecorator concordatTaskDecorator() {
        return task -> guard(task, task);
    }

    /**
     * Adds {@code Concordat.guard} to the application's own TaskDecorator. Registering a second decorator would not
     * work, because Spring Boot 3 would then ignore both.
     */
    @Bean
    static BeanPostProcessor concordatTaskDecoratorPostProcessor(ConfigurableListableBeanFactory beans) {
        return new BeanPostProcessor() {
            @Override
            public Object postProcessAfterInitialization(Object bean, String name) {
                return bean instanceof TaskDecorator && !name.equals("concordatTaskDecorator")
                        ? FinalBeans.wrap(
                                beans,
                                bean,
                                name,
                                TaskDecorator.class,
                                () -> BeanProxies.intercept(
                                        bean,
                                        "decorate",
                                        call -> guard(call.getArguments()[0], (Runnable) call.proceed())))
                        : bean;
            }
        };
    }

    /** Spring Boot gives the decorator to schedulers too, but their jobs are meant to outlive the run. */
    private static Runnable guard(Object task, Runnable decorated) {
        boolean isRunsJob = task instanceof RunnableScheduledFuture && HandOver.ofTask() != null;
        return isRunsJob ? decorated : Concordat.guard(decorated);
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = "org.springframework.cloud.client.circuitbreaker.CircuitBreakerFactory")
    static final class CircuitBreakers {
        @Bean
        static BeanPostProcessor concordatCircuitBreakerPostProcessor() {
            return new CircuitBreakerPostProcessor();
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(name = "reactor.core.scheduler.Schedulers")
    static final class Reactor {
        /** A scheduler's task may drive a stream that the run merely started, and that later serves others. */
        @Bean
        @Lazy(false)
        InitializingBean concordatSchedulerHook() {
            return () -> Schedulers.onScheduleHook(HandOver.class.getName(), task -> {
                HandOver handOver = HandOver.ofSharedTask();
                return handOver == null ? task : handOver.wrap(task);
            });
        }
    }
}
