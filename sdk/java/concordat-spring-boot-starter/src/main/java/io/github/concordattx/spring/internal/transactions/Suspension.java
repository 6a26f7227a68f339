package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
import io.github.concordattx.Refusals;
import io.github.concordattx.spring.internal.support.ConcordatProperties.SuspensionMode;
import java.lang.reflect.Method;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.Advisor;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.StaticMethodMatcherPointcut;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.AnnotationTransactionAttributeSource;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.transaction.interceptor.TransactionAttributeSource;

/**
 * Applies {@code concordat.suspension} to REQUIRES_NEW and NOT_SUPPORTED methods. These propagation modes make writes
 * survive the outer transaction's rollback. An audit record should survive, but a write that belongs to the business
 * transaction should not. Only the application knows which case applies, so it must choose explicitly.
 *
 * <p>With REFUSE, which is the default, calling such a method fails the run. With JOIN, the method's work commits or
 * rolls back with the run. With COMMIT_ALONE, the method runs as outside work. Read-only methods always join.
 */
public final class Suspension extends StaticMethodMatcherPointcut {
    private final TransactionAttributeSource attributes = new AnnotationTransactionAttributeSource(false);

    private Suspension() {
        setClassFilter(attributes::isCandidateClass);
    }

    /**
     * Returns the advisor for annotated methods. A transaction listener is not enough: it is not told the propagation
     * mode, and can infer it only when a local transaction is suspended.
     */
    static Advisor advisor(SuspensionMode mode) {
        MethodInterceptor advice = call -> {
            if (!Concordat.inTransaction() || mode == SuspensionMode.JOIN) {
                return call.proceed();
            }
            if (mode == SuspensionMode.REFUSE) {
                throw refuse(call.getMethod().getName() + ", which has REQUIRES_NEW or NOT_SUPPORTED,");
            }
            return Concordat.callOutside(call::proceed);
        };
        DefaultPointcutAdvisor advisor = new DefaultPointcutAdvisor(new Suspension(), advice);
        advisor.setOrder(TransactionAdvice.ORDER);
        return advisor;
    }

    /** Skips {@code @ConcordatTransaction} methods, which always take part regardless of the suspension mode. */
    @Override
    public boolean matches(Method method, Class<?> type) {
        TransactionAttribute attribute = attributes.getTransactionAttribute(method, type);
        if (attribute == null || attribute.isReadOnly() || TransactionAdvice.find(method, type) != null) {
            return false;
        }
        return attribute.getPropagationBehavior() == TransactionDefinition.PROPAGATION_REQUIRES_NEW
                || attribute.getPropagationBehavior() == TransactionDefinition.PROPAGATION_NOT_SUPPORTED;
    }

    /**
     * Rejects a TransactionTemplate that uses REQUIRES_NEW or NOT_SUPPORTED. COMMIT_ALONE cannot apply, because there
     * is no method call to intercept.
     */
    public static RuntimeException refuseTemplate(String propagation) {
        return refuse("Work with " + propagation);
    }

    private static RuntimeException refuse(String what) {
        String message = what + " would commit even if the Concordat transaction rolls back. If it only reads, declare"
                + " it readOnly. To let all such work take part, set concordat.suspension=join. REQUIRED takes part"
                + " too, but keeps the outer transaction's database, whatever @DS or another router chooses. If the"
                + " work must survive a rollback (an audit record, but never an idempotency key), wrap its call in"
                + " Concordat.outside, and remove any @ConcordatTransaction from its method [early-side-effect]";
        Refusals.failRun(message);
        return new IllegalTransactionStateException(message);
    }
}
