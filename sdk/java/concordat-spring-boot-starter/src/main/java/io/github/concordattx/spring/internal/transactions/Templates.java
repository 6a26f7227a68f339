package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
import io.github.concordattx.spring.internal.support.BeanProxies;
import java.lang.reflect.Modifier;
import java.util.Arrays;
import org.springframework.cglib.core.SpringNamingPolicy;
import org.springframework.cglib.proxy.Callback;
import org.springframework.cglib.proxy.CallbackFilter;
import org.springframework.cglib.proxy.Enhancer;
import org.springframework.cglib.proxy.Factory;
import org.springframework.cglib.proxy.MethodInterceptor;
import org.springframework.cglib.proxy.NoOp;
import org.springframework.objenesis.SpringObjenesis;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.util.ReflectionUtils;

/**
 * Makes a transaction manager refuse a {@code TransactionTemplate} with REQUIRES_NEW or NOT_SUPPORTED in a run, even if
 * the template has no local transaction to suspend.
 *
 * <p>Spring shows the propagation mode only to the manager. A proxy cannot see it there: {@code getTransaction} is
 * final, and a proxy of the interface could not be injected by the manager's class. The bean is therefore replaced by a
 * copy, whose subclass overrides the two methods to which {@code getTransaction} passes the definition.
 */
final class Templates {
    private static final String BEGIN = "doBegin";
    private static final String SYNCHRONIZE = "prepareSynchronization";

    /** Chooses an index into the callbacks. */
    private static final CallbackFilter OVERRIDDEN = method -> method.getParameterCount() == 2
                    && method.getParameterTypes()[1] == TransactionDefinition.class
                    && (method.getName().equals(BEGIN) || method.getName().equals(SYNCHRONIZE))
            ? 1
            : 0;

    private static final MethodInterceptor CHECK = (manager, method, args, original) -> {
        // Spring would not resume a suspended transaction after an exception here. The data source refuses that case;
        // see LocalTransactions.isSuspendedInRun.
        TransactionDefinition definition = (TransactionDefinition) args[1];
        boolean hasSuspended = definition.getPropagationBehavior() == TransactionDefinition.PROPAGATION_NOT_SUPPORTED
                && !(args[0] instanceof DefaultTransactionStatus status && status.getSuspendedResources() == null);
        if (!hasSuspended) {
            check(definition);
        }
        return original.invokeSuper(manager, args);
    };

    private Templates() {}

    private static void check(TransactionDefinition definition) {
        // Suspension has already dealt with annotated methods, whose definitions are attributes.
        if (Concordat.inTransaction() && !definition.isReadOnly() && !(definition instanceof TransactionAttribute)) {
            switch (definition.getPropagationBehavior()) {
                case TransactionDefinition.PROPAGATION_REQUIRES_NEW -> throw Suspension.refuseTemplate("REQUIRES_NEW");
                case TransactionDefinition.PROPAGATION_NOT_SUPPORTED ->
                    throw Suspension.refuseTemplate("NOT_SUPPORTED");
                default -> {}
            }
        }
    }

    /** Returns the copy. If the manager cannot have such a subclass, returns a proxy of its interfaces. */
    static Object checked(AbstractPlatformTransactionManager manager) {
        Class<?> type = manager.getClass();
        if (manager instanceof Factory) {
            return manager;
        }

        boolean hasFinalMethod = Arrays.stream(ReflectionUtils.getAllDeclaredMethods(type))
                .anyMatch(method -> OVERRIDDEN.accept(method) == 1 && Modifier.isFinal(method.getModifiers()));
        if (Modifier.isFinal(type.getModifiers()) || hasFinalMethod) {
            return BeanProxies.intercept(manager, "getTransaction", call -> {
                if (call.getArguments()[0] instanceof TransactionDefinition definition) {
                    check(definition);
                }
                return call.proceed();
            });
        }

        Enhancer enhancer = new Enhancer();
        enhancer.setSuperclass(type);
        enhancer.setNamingPolicy(SpringNamingPolicy.INSTANCE);
        enhancer.setCallbackFilter(OVERRIDDEN);
        enhancer.setCallbackTypes(new Class<?>[] {NoOp.class, MethodInterceptor.class});

        Class<?> subclass = enhancer.createClass();
        Factory copy = (Factory) new SpringObjenesis().newInstance(subclass);
        ReflectionUtils.doWithFields(
                type,
                field -> field.set(copy, field.get(manager)),
                field -> !Modifier.isStatic(field.getModifiers()) && field.trySetAccessible());
        copy.setCallbacks(new Callback[] {NoOp.INSTANCE, CHECK});
        return copy;
    }
}
