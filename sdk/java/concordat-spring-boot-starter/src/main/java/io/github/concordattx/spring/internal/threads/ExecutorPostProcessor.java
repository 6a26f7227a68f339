package io.github.concordattx.spring.internal.threads;

import io.github.concordattx.Concordat;
import java.lang.reflect.Modifier;
import java.util.Arrays;
import java.util.Collection;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutionException;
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
import org.springframework.core.task.TaskDecorator;
import org.springframework.util.ClassUtils;

/**
 * Proxies each {@link Executor} bean, to apply {@link Concordat#guard} to the tasks that a run submits. Scheduled tasks
 * are left alone, because they are meant to outlive the run.
 */
public final class ExecutorPostProcessor implements BeanPostProcessor {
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
        if (hasUsableName && !canSubclass(type)) {
            return bean;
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
        return factory.getProxy();
    }

    /** A final method rules that out too, because it would run on the proxy, whose fields are empty. */
    private static boolean canSubclass(Class<?> type) {
        return !Modifier.isFinal(type.getModifiers())
                && Arrays.stream(type.getDeclaredConstructors())
                        .anyMatch(constructor -> !Modifier.isPrivate(constructor.getModifiers()))
                && Arrays.stream(type.getMethods())
                        .noneMatch(method -> Modifier.isFinal(method.getModifiers())
                                && !Modifier.isStatic(method.getModifiers())
                                && method.getDeclaringClass() != Object.class);
    }

    @SuppressWarnings("ReferenceEquality")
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

        Class<?> parameter = call.getMethod().getParameterTypes()[0];
        if (Runs.worksForRun()) {
            HandOver handOver = new HandOver();
            try {
                args[0] = wrap(parameter, args[0], handOver::guard);
                return call.proceed();
            } finally {
                handOver.submitter = null;
            }
        }

        // The common pool refuses writes without a context, but here it is known that the task belongs to no run.
        if (call.getThis() == ForkJoinPool.commonPool()) {
            args[0] = wrap(parameter, args[0], task -> () -> Concordat.outside(task::run));
        }
        return call.proceed();
    }

    /** One submission. An executor that runs a task at once, on the submitting thread, leaves it in the run. */
    private static final class HandOver {
        volatile Thread submitter = Thread.currentThread();

        Runnable guard(Runnable task) {
            Runnable guarded = Concordat.guard(task);
            return () -> (Thread.currentThread().equals(submitter) ? task : guarded).run();
        }
    }

    /** Decorates a task, or each task of a collection. A priority queue could not order a decorated task. */
    private static Object wrap(Class<?> type, Object task, TaskDecorator decorator) {
        if (task == null || task instanceof Comparable) {
            return task;
        }
        if (type == Runnable.class) {
            return decorator.decorate((Runnable) task);
        }
        if (type == Collection.class) {
            return ((Collection<?>) task)
                    .stream().map(each -> wrap(Callable.class, each, decorator)).toList();
        }
        return type == Callable.class ? wrap((Callable<?>) task, decorator) : task;
    }

    private static <T> Callable<T> wrap(Callable<T> task, TaskDecorator decorator) {
        FutureTask<T> result = new FutureTask<>(task);
        Runnable decorated = decorator.decorate(result);
        return () -> {
            decorated.run();
            try {
                return result.get();
            } catch (ExecutionException e) {
                if (e.getCause() instanceof Error error) {
                    throw error;
                }
                throw e.getCause() instanceof Exception cause ? cause : e;
            }
        };
    }
}
