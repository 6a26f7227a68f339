package io.github.concordattx.spring.internal.support;

import java.util.function.Supplier;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;

/**
 * Fails startup with a clear error if a bean cannot be proxied. The proxy for a final class or method implements only
 * the bean's interfaces, so injecting it by class would fail with an obscure error. Skipping the proxy is not an
 * option, because the bean's work would then bypass every transaction.
 */
public final class FinalBeans {
    private FinalBeans() {}

    /** Returns whether the bean is declared with its concrete class, and so may be injected by that class. */
    private static boolean mustKeepClass(ConfigurableListableBeanFactory beans, Object bean, String name) {
        Class<?> type = bean.getClass();
        return !type.isHidden()
                && beans.containsBeanDefinition(name)
                && type.equals(
                        beans.getMergedBeanDefinition(name).getResolvableType().resolve());
    }

    /** Returns the wrapped bean, or throws IllegalStateException. */
    public static Object wrap(
            ConfigurableListableBeanFactory beans, Object bean, String name, Class<?> role, Supplier<Object> wrapper) {
        Object wrapped = wrapper.get();
        if (bean.getClass().isInstance(wrapped) || !mustKeepClass(beans, bean, name)) {
            return wrapped;
        }

        throw new IllegalStateException("the bean " + name + " cannot take part in transactions, because its class "
                + bean.getClass().getName() + " or one of its methods is final."
                + " Create it in a @Bean method that returns "
                + role.getSimpleName() + ", and inject it as that type [unsupported-framework]");
    }
}
