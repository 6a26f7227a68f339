package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.Concordat;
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
    static Advisor advisor(boolean allowed) {
        MethodInterceptor advice = call -> {
            if (!Concordat.isActive()) {
                return call.proceed();
            }
            if (!allowed) {
                throw refuse(
                        call.getMethod().getName() + ", which has REQUIRES_NEW or NOT_SUPPORTED,",
                        "set concordat.allow-suspension=true");
            }
            return Concordat.callLocal(call::proceed);
        };
        DefaultPointcutAdvisor advisor = new DefaultPointcutAdvisor(new Suspension(), advice);
        advisor.setOrder(TransactionAdvice.ORDER);
        return advisor;
    }

    @Override
    public boolean matches(Method method, Class<?> type) {
        TransactionAttribute attribute = attributes.getTransactionAttribute(method, type);
        if (attribute == null || attribute.isReadOnly() || TransactionAdvice.find(method, type) != null) {
            return false;
        }
        return attribute.getPropagationBehavior() == TransactionDefinition.PROPAGATION_REQUIRES_NEW
                || attribute.getPropagationBehavior() == TransactionDefinition.PROPAGATION_NOT_SUPPORTED;
    }

    /** The property cannot cover a TransactionTemplate, because no advice surrounds it. */
    public static RuntimeException refuseTemplate(String propagation) {
        return refuse("Work with " + propagation, "wrap it in Concordat.local");
    }

    private static RuntimeException refuse(String what, String remedy) {
        String message = what + " would commit even if the Concordat transaction rolls back. If that is intended, "
                + remedy + ". To take part, use REQUIRED, or declare it readOnly";
        Concordat.setRollbackOnly(message);
        return new IllegalTransactionStateException(message);
    }
}
