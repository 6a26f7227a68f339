package io.github.concordattx.spring;

import java.lang.reflect.Modifier;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Supplier;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;

/**
 * The beans that the library cannot wrap. A proxy for a final class has only its interfaces, so an application that
 * injects such a bean by its class would no longer start. The bean therefore stays as it is, and transactions are refused.
 */
final class FinalBeans {
    /** Contexts are the keys. A run does not know its context, so one obstacle stops all runs of this JVM. */
    private static final Map<ConfigurableListableBeanFactory, String> OBSTACLES = new ConcurrentHashMap<>();

    private FinalBeans() {}

    /** A bean that is declared with an interface promises nothing about its class. */
    private static boolean mustKeepClass(ConfigurableListableBeanFactory beans, Object bean, String name) {
        Class<?> type = bean.getClass();
        return Modifier.isFinal(type.getModifiers())
                && !type.isHidden()
                && beans.containsBeanDefinition(name)
                && type.equals(
                        beans.getMergedBeanDefinition(name).getResolvableType().resolve());
    }

    /** Returns the wrapped bean, or else the bean itself, whose work would escape from every transaction. */
    static Object wrap(
            ConfigurableListableBeanFactory beans, Object bean, String name, Class<?> role, Supplier<Object> wrapper) {
        Object wrapped = wrapper.get();
        if (bean.getClass().isInstance(wrapped) || !mustKeepClass(beans, bean, name)) {
            return wrapped;
        }

        OBSTACLES.put(
                beans,
                "the bean " + name + " cannot take part in transactions, because its class "
                        + bean.getClass().getName() + " is final. Create it in a @Bean method that returns "
                        + role.getSimpleName() + ", and inject it as such");
        return bean;
    }

    static Optional<String> obstacle() {
        return OBSTACLES.values().stream().findAny();
    }

    static void forget(ConfigurableListableBeanFactory beans) {
        OBSTACLES.remove(beans);
    }
}
