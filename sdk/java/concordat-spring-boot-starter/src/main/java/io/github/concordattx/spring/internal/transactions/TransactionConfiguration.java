package io.github.concordattx.spring.internal.transactions;

import io.github.concordattx.spring.internal.support.ConcordatProperties;
import io.github.concordattx.spring.internal.support.ConcordatProperties.SuspensionMode;
import io.github.concordattx.spring.internal.support.FinalBeans;
import java.util.ArrayList;
import java.util.List;
import org.springframework.aop.Advisor;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Role;
import org.springframework.core.env.Environment;
import org.springframework.core.task.TaskDecorator;
import org.springframework.core.task.support.CompositeTaskDecorator;
import org.springframework.transaction.ConfigurableTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;

/**
 * Connects the application's transaction managers to Concordat, by adding a {@link LocalTransactions} listener to each.
 *
 * <p>The alternative would be to replace them with one manager that spans the whole run, but that would change how
 * existing code behaves. All {@code @Transactional} methods would share a persistence context and a routed data source,
 * and one caught exception would force them all to roll back.
 */
@Configuration(proxyBeanMethods = false)
@ConditionalOnClass(TransactionExecutionListener.class)
@Import(DynamicTransactions.class)
public final class TransactionConfiguration {
    /**
     * Adds the listener to every manager. Spring Boot would add a listener bean only to its auto-configured manager.
     */
    @Bean
    static BeanPostProcessor concordatTransactionManagerPostProcessor(
            Environment environment, ObjectProvider<TaskDecorator> decorators, ConfigurableListableBeanFactory beans) {
        // Commit hooks are deferred until the run's outcome is known, and may then run on another thread. The
        // application's task decorators propagate thread-local state to that thread.
        TaskDecorator all =
                task -> new CompositeTaskDecorator(decorators.orderedStream().toList()).decorate(task);
        ConcordatProperties properties = ConcordatProperties.bind(environment);
        return new BeanPostProcessor() {
            @Override
            public Object postProcessBeforeInitialization(Object bean, String name) {
                if (bean instanceof PlatformTransactionManager
                        && bean instanceof ConfigurableTransactionManager manager) {
                    List<TransactionExecutionListener> listeners =
                            new ArrayList<>(manager.getTransactionExecutionListeners());
                    listeners.add(
                            new LocalTransactions(properties.suspension(), properties.cleanupSynchronizations(), all));
                    manager.setTransactionExecutionListeners(listeners);
                }
                return bean;
            }

            @Override
            public Object postProcessAfterInitialization(Object bean, String name) {
                // A mock has no listeners, and would stop being a mock if it were copied.
                return properties.suspension() != SuspensionMode.JOIN
                                && bean instanceof AbstractPlatformTransactionManager manager
                                && !manager.getTransactionExecutionListeners().isEmpty()
                        ? FinalBeans.wrap(
                                beans, bean, name, PlatformTransactionManager.class, () -> Templates.checked(manager))
                        : bean;
            }
        };
    }

    @Bean
    static BeanPostProcessor concordatLeftoverJtaPostProcessor() {
        return new LeftoverJta();
    }

    @Bean
    @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
    static Advisor concordatSuspensionAdvisor(Environment environment) {
        return Suspension.advisor(ConcordatProperties.bind(environment).suspension());
    }
}
