package io.github.concordattx.spring.internal.threads;

import io.github.concordattx.Concordat;
import io.github.concordattx.HandOver;
import io.github.concordattx.spring.internal.support.BeanProxies;
import java.lang.reflect.Field;
import java.util.Collection;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.FutureTask;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.support.AopUtils;
import org.springframework.aop.target.SingletonTargetSource;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.core.task.TaskDecorator;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Proxies each {@link Executor} bean, to apply {@link Concordat#guard} to the tasks that a run submits. Scheduled tasks
 * are left alone, because they are meant to outlive the run.
 */
final class ExecutorPostProcessor implements BeanPostProcessor {
    private static final Set<String> SUBMITTING = Set.of(
            "execute",
            "submit",
            "submitCompletable",
            "submitListenable",
            "submitWithTimeout",
            "invokeAll",
            "invokeAllUninterruptibly",
            "invokeAny");

    // Spring cannot generate a subclass in one of the JDK's packages, so those proxies extend the following classes.
    // No constructor is ever called.

    static class Pool extends ThreadPoolExecutor {
        Pool() {
            super(0, 0, 0, TimeUnit.SECONDS, null);
        }
    }

    static class ScheduledPool extends ScheduledThreadPoolExecutor {
        ScheduledPool() {
            super(0);
        }
    }

    static class StealingPool extends ForkJoinPool {}

    private static final Map<Class<?>, Class<?>> SUBCLASSES = Map.of(
            ThreadPoolExecutor.class, Pool.class,
            ScheduledThreadPoolExecutor.class, ScheduledPool.class,
            ForkJoinPool.class, StealingPool.class);

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (!(bean instanceof Executor)) {
            return bean;
        }

        // The application may inject or cast the bean by its class, so a proxy of only its interfaces is safe only if
        // the application cannot name that class.
        Class<?> type = SUBCLASSES.getOrDefault(bean.getClass(), ClassUtils.getUserClass(bean));
        boolean hasUsableName =
                !type.isHidden() && !type.getName().startsWith("java.") && !AopUtils.isJdkDynamicProxy(bean);
        if (hasUsableName && !Unguarded.canSubclass(type)) {
            return bean instanceof SimpleAsyncTaskExecutor simple ? decorate(simple) : Unguarded.report(bean, name);
        }

        ProxyFactory factory = new ProxyFactory();
        factory.setInterfaces(ClassUtils.getAllInterfacesForClass(type));
        factory.setProxyTargetClass(hasUsableName);
        factory.setTargetSource(new SingletonTargetSource(bean) {
            @Override
            public Class<?> getTargetClass() {
                return type;
            }
        });
        factory.addAdvice((MethodInterceptor) ExecutorPostProcessor::intercept);
        Object proxy = factory.getProxy();
        if (bean.getClass().isInstance(proxy)) {
            BeanProxies.shareFinalFields(bean, proxy);
        }
        return proxy;
    }

    /** This executor has both final methods and settings that can change, but it accepts a decorator. */
    private static Object decorate(SimpleAsyncTaskExecutor executor) {
        Field field = ReflectionUtils.findField(executor.getClass(), "taskDecorator", TaskDecorator.class);
        ReflectionUtils.makeAccessible(field);
        TaskDecorator own = (TaskDecorator) ReflectionUtils.getField(field, executor);
        executor.setTaskDecorator(task -> guard(own == null ? task : own.decorate(task)));
        return executor;
    }

    private static Runnable guard(Runnable task) {
        HandOver handOver = HandOver.ofTask();
        return handOver == null ? task : handOver.wrap(task);
    }

    private static Object intercept(MethodInvocation call) throws Throwable {
        Object[] args = call.getArguments();
        String method = call.getMethod().getName();

        // ExecutorCompletionService calls this protected method, which the JDK does not let Spring forward.
        if (method.equals("newTaskFor")
                && call.getMethod().getDeclaringClass().getName().startsWith("java.")) {
            return args.length == 1
                    ? new FutureTask<>((Callable<?>) args[0])
                    : new FutureTask<>((Runnable) args[0], args[1]);
        }
        if (!SUBMITTING.contains(method) || args.length == 0) {
            return call.proceed();
        }

        HandOver handOver = HandOver.ofTask();
        if (handOver != null) {
            args[0] = wrap(call.getMethod().getParameterTypes()[0], args[0], handOver);
        }
        return call.proceed();
    }

    /** Wraps a task, or each task of a collection. A priority queue could not order a wrapped task. */
    private static Object wrap(Class<?> type, Object task, HandOver handOver) {
        if (task == null || task instanceof Comparable) {
            return task;
        }
        if (type == Runnable.class) {
            return handOver.wrap((Runnable) task);
        }
        if (type == Collection.class) {
            return ((Collection<?>) task)
                    .stream().map(each -> wrap(Callable.class, each, handOver)).toList();
        }
        return type == Callable.class ? (Callable<?>) () -> handOver.call(((Callable<?>) task)::call) : task;
    }
}
