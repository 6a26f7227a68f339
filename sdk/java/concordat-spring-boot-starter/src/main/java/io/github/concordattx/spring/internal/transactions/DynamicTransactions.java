package io.github.concordattx.spring.internal.transactions;

import com.baomidou.dynamic.datasource.annotation.DSTransactional;
import io.github.concordattx.Concordat;
import io.github.concordattx.Refusals;
import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.Advisor;
import org.springframework.aop.support.ComposablePointcut;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Role;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Refuses dynamic-datasource's {@code @DSTransactional} in a run. It bypasses Spring's transaction managers, so the
 * library can neither defer its commit hooks nor see its propagation mode.
 */
@Configuration(proxyBeanMethods = false)
@ConditionalOnClass(DSTransactional.class)
final class DynamicTransactions {
    /** The advisor has the lowest precedence, so it also sees a run that the same method begins. */
    @Bean
    @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
    static Advisor concordatDsTransactionalAdvisor() {
        MethodInterceptor advice = call -> {
            if (Concordat.inTransaction() && !ReflectionUtils.isObjectMethod(call.getMethod())) {
                String message = "the method " + ClassUtils.getQualifiedMethodName(call.getMethod())
                        + " has @DSTransactional, whose hooks and propagation modes ignore the Concordat transaction."
                        + " Replace it with @ConcordatTransaction, and its commit hooks with Concordat.afterCommit. If"
                        + " its work must commit independently, wrap its call in Concordat.outside"
                        + " instead [early-side-effect]";
                Refusals.failRun(message);
                throw new IllegalTransactionStateException(message);
            }
            return call.proceed();
        };
        return new DefaultPointcutAdvisor(
                new ComposablePointcut(new AnnotationMatchingPointcut(null, DSTransactional.class, true))
                        .union(new AnnotationMatchingPointcut(DSTransactional.class, true)),
                advice);
    }
}
