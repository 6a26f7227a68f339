package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.spring.internal.support.ClassPath;
import java.util.List;
import java.util.stream.Stream;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.util.Assert;
import org.springframework.util.ClassUtils;

/**
 * Fails startup if the application still has a JTA transaction manager. With XA pools, that manager would commit
 * outside the Concordat transaction. With ordinary pools, it would control no connections, so its rollbacks would undo
 * nothing.
 */
final class LeftoverJta implements BeanPostProcessor {
    /** Spring's JTA adapter, and the interfaces through which an application can use JTA directly. */
    private final List<Class<?>> jtaTypes = Stream.of(
                    "org.springframework.transaction.jta.TransactionFactory",
                    "jakarta.transaction.TransactionManager",
                    "jakarta.transaction.UserTransaction")
            .filter(ClassPath::has)
            .<Class<?>>map(name -> ClassUtils.resolveClassName(name, LeftoverJta.class.getClassLoader()))
            .toList();

    /** Checks beans before initialization, during which a JTA manager would open its log and start recovery. */
    @Override
    public Object postProcessBeforeInitialization(Object bean, String name) {
        Assert.state(
                jtaTypes.stream().noneMatch(type -> type.isInstance(bean)),
                () -> "the bean " + name + " belongs to JTA, whose transactions cannot take part in Concordat's. Remove"
                        + " JTA's beans and its starter. Give each database an ordinary pool and a transaction manager"
                        + " of its own, as described in docs/guides/from-jta.md [unsupported-framework]");
        return bean;
    }
}
