package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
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
 * REQUIRES_NEW and NOT_SUPPORTED ask for writes that outlast a rollback. For an audit row that is right, and for a part
 * of the business transaction it is wrong. Only the application knows which, so it must say so.
 */
public final class Suspension extends StaticMethodMatcherPointcut {
    private final TransactionAttributeSource attributes = new AnnotationTransactionAttributeSource(false);

    private Suspension() {
        setClassFilter(attributes::isCandidateClass);
    }

    /** A transaction manager tells its listeners no propagation, so they see only suspensions of a local transaction. */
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

    /** A method with ConcordatTransaction has asked to take part, so no property lets it commit alone. */
    @Override
    public boolean matches(Method method, Class<?> type) {
        TransactionAttribute attribute = attributes.getTransactionAttribute(method, type);
        if (attribute == null || attribute.isReadOnly() || TransactionAdvice.find(method, type) != null) {
            return false;
        }
        return attribute.getPropagationBehavior() == TransactionDefinition.PROPAGATION_REQUIRES_NEW
                || attribute.getPropagationBehavior() == TransactionDefinition.PROPAGATION_NOT_SUPPORTED;
    }

    /** COMMIT_ALONE cannot cover a TransactionTemplate, because no advice surrounds it. */
    public static RuntimeException refuseTemplate(String propagation) {
        return refuse("Work with " + propagation);
    }

    private static RuntimeException refuse(String what) {
        String message = what + " would commit even if the Concordat transaction rolls back. If it only reads,"
                + " declare it readOnly. To let all such work take part, set concordat.suspension=join. REQUIRED takes"
                + " part too, but keeps the outer transaction's database, whatever @DS or another router chooses."
                + " If the work must commit alone, wrap its call in Concordat.outside, and remove any"
                + " @ConcordatTransaction from its method";
        Concordat.setRollbackOnly(message);
        return new IllegalTransactionStateException(message);
    }
}
