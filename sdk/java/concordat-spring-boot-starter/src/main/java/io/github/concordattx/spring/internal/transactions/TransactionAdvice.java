package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
import io.github.concordattx.TestMode;
import io.github.concordattx.Transaction;
import io.github.concordattx.spring.ConcordatTransaction;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.function.UnaryOperator;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.Advisor;
import org.springframework.aop.Pointcut;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.autoproxy.AutoProxyUtils;
import org.springframework.aop.support.AopUtils;
import org.springframework.aop.support.ComposablePointcut;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.core.MethodClassKey;
import org.springframework.core.Ordered;
import org.springframework.core.ReactiveAdapterRegistry;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.env.Environment;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** Intercepts methods annotated with {@link ConcordatTransaction} and runs them as transactions. */
public final class TransactionAdvice implements MethodInterceptor {
    /**
     * Places this advice outside the {@code @Transactional} advice, so that each retry gets a new local transaction.
     */
    static final int ORDER = Ordered.LOWEST_PRECEDENCE - 1;

    private static final Pointcut ANNOTATED = new ComposablePointcut(
                    new AnnotationMatchingPointcut(null, ConcordatTransaction.class, true))
            .union(new AnnotationMatchingPointcut(ConcordatTransaction.class, true));

    /** The parsed options of one annotated method. */
    private record Definition(Transaction transaction, List<Class<? extends Throwable>> noRollbackFor) {}

    /** A method result that allows a commit: a return value, or an exception listed in noRollbackFor. */
    private record Ending(Object value, Throwable thrown) {}

    private final ObjectProvider<Concordat> client;
    private final Environment environment;
    private final Map<MethodClassKey, Definition> definitions = new ConcurrentHashMap<>();

    public TransactionAdvice(ObjectProvider<Concordat> client, Environment environment) {
        this.client = client;
        this.environment = environment;
    }

    public Advisor advisor() {
        DefaultPointcutAdvisor advisor = new DefaultPointcutAdvisor(ANNOTATED, this);
        advisor.setOrder(ORDER);
        return advisor;
    }

    /** Validates all annotations at startup instead of on each call. Lazy beans are not instantiated. */
    public static void checkAnnotations(ConfigurableListableBeanFactory beans, Environment environment) {
        // Validate the options with a throwaway client, because a test may have mocked the real one.
        Concordat anyClient = new TestMode().client();

        for (String name : beans.getBeanNamesForType(Object.class, true, false)) {
            Class<?> type = AutoProxyUtils.determineTargetClass(beans, name);
            if (type != null && isAnnotated(type)) {
                Class<?> exposed = beans.getType(name, false);
                boolean hasSubclassProxy = exposed != null && exposed != type && type.isAssignableFrom(exposed);
                ReflectionUtils.doWithMethods(
                        type,
                        method -> {
                            checkCanBeAdvised(method, hasSubclassProxy, type);
                            define(anyClient, method, type, environment);
                        },
                        ReflectionUtils.USER_DECLARED_METHODS.and(method -> find(method, type) != null));
            }
        }
    }

    /**
     * Rejects an annotation on a method that Spring's proxy cannot intercept. A class's annotation is not meant for such
     * methods. A final method can be intercepted only through an interface.
     */
    private static void checkCanBeAdvised(Method method, boolean hasSubclassProxy, Class<?> type) {
        int obstacles = method.getModifiers() & (Modifier.PRIVATE | Modifier.STATIC | Modifier.FINAL);
        boolean isAdvisedByInterface = obstacles == Modifier.FINAL
                && !hasSubclassProxy
                && !ClassUtils.getInterfaceMethodIfPossible(method, type).equals(method);

        if (obstacles != 0
                && !isAdvisedByInterface
                && AnnotatedElementUtils.hasAnnotation(method, ConcordatTransaction.class)) {
            throw new IllegalStateException("the method " + ClassUtils.getQualifiedMethodName(method) + " is "
                    + Modifier.toString(obstacles)
                    + ", so Spring cannot apply its @ConcordatTransaction, and its writes"
                    + " would commit independently. Make it a public instance method that is not final, and call it"
                    + " from another bean [unsupported-framework]");
        }
    }

    private static boolean isAnnotated(Class<?> type) {
        try {
            return AopUtils.canApply(ANNOTATED, type);
        } catch (IllegalStateException | LinkageError e) {
            return false; // A method signature refers to a missing class, so Spring cannot advise this bean.
        }
    }

    /** Returns the annotation that applies to a method, or null. */
    static ConcordatTransaction find(Method method, Class<?> type) {
        ConcordatTransaction own = AnnotatedElementUtils.findMergedAnnotation(
                AopUtils.getMostSpecificMethod(method, type), ConcordatTransaction.class);
        return own != null ? own : AnnotatedElementUtils.findMergedAnnotation(type, ConcordatTransaction.class);
    }

    @Override
    public Object invoke(MethodInvocation call) throws Throwable {
        if (ReflectionUtils.isObjectMethod(call.getMethod())) {
            return call.proceed();
        }

        Definition definition = definition(call.getMethod(), AopUtils.getTargetClass(call.getThis()));
        Ending ending = definition.transaction.call(() -> run(call, definition)).value();
        if (ending.thrown != null) {
            throw ending.thrown;
        }
        return ending.value;
    }

    /**
     * Executes the method once. An exception listed in noRollbackFor is returned as a value, so that the run commits
     * before {@link #invoke} rethrows it.
     */
    private static Ending run(MethodInvocation call, Definition definition) throws Throwable {
        Object value;
        try {
            // Clone the invocation, because it can proceed only once, whereas every retry must run the advice chain.
            value = ((ProxyMethodInvocation) call).invocableClone().proceed();
        } catch (Throwable e) {
            if (definition.noRollbackFor.stream().anyMatch(type -> type.isInstance(e))) {
                return new Ending(null, e);
            }
            throw e;
        }

        // A pending future or a reactive result means that the method's work could continue after the run has ended.
        boolean unfinished = value instanceof Future<?> future
                ? !future.isDone()
                : value != null && ReactiveAdapterRegistry.getSharedInstance().getAdapter(value.getClass()) != null;
        if (unfinished) {
            throw new IllegalStateException(
                    "A @ConcordatTransaction method must finish its work before it returns, and the work of its "
                            + value.getClass().getSimpleName()
                            + " may have committed outside the transaction. Do the work on the method's thread, or"
                            + " submit Concordat.propagate(task) and wait for it [wrong-context]");
        }
        if (value instanceof Future<?> future) {
            future.get(); // A failed future always causes a rollback, regardless of noRollbackFor.
        }
        return new Ending(value, null);
    }

    private Definition definition(Method method, Class<?> type) {
        MethodClassKey key = new MethodClassKey(method, type);
        Definition definition = definitions.get(key);
        if (definition == null) { // computeIfAbsent would hold a lock while Spring creates the client
            definition = define(client.getObject(), method, type, environment);
            definitions.put(key, definition);
        }
        return definition;
    }

    private static boolean isSuspendFunction(Method method) {
        Class<?>[] parameters = method.getParameterTypes();
        return parameters.length > 0
                && parameters[parameters.length - 1].getName().equals("kotlin.coroutines.Continuation");
    }

    private static Definition define(Concordat client, Method method, Class<?> type, Environment environment) {
        ConcordatTransaction options = find(method, type);
        String methodName = ClassUtils.getQualifiedMethodName(method, type);
        UnaryOperator<String> resolve = environment::resolveRequiredPlaceholders;

        boolean canBeAdvised = !Modifier.isPrivate(method.getModifiers()) && !Modifier.isStatic(method.getModifiers());
        if (canBeAdvised && isSuspendFunction(method)) {
            throw new IllegalStateException(
                    "a suspend function cannot be a @ConcordatTransaction, because a transaction"
                            + " is bound to its thread. Make " + methodName
                            + " an ordinary function, and do its work on that thread [unsupported-framework]");
        }

        try {
            Transaction transaction = client.transaction()
                    .name(options.name().isEmpty() ? methodName : resolve.apply(options.name()))
                    .timeout(DurationStyle.detectAndParse(resolve.apply(options.timeout())))
                    .deadline(DurationStyle.detectAndParse(resolve.apply(options.deadline())))
                    .maxRetries(options.maxRetries())
                    .hold(options.hold())
                    .onePhaseCommit(options.onePhaseCommit())
                    .readWaits(options.readWaits())
                    .isolation(options.isolation());
            return new Definition(transaction, List.of(options.noRollbackFor()));
        } catch (IllegalArgumentException e) {
            throw new IllegalStateException(
                    "correct the @ConcordatTransaction of " + methodName + ": " + e.getMessage(), e);
        }
    }
}
