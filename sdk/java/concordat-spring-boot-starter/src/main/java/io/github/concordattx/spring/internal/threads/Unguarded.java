package io.github.concordattx.spring.internal.threads;

import java.lang.System.Logger.Level;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import org.springframework.util.ReflectionUtils;

/** Recognizes the beans whose tasks cannot be guarded, because no proxy could stand in for them. */
final class Unguarded {
    private static final System.Logger LOG = System.getLogger("io.github.concordattx");

    private Unguarded() {}

    /** A final method runs on the proxy, so it is safe only if the proxy can share all the fields of its bean. */
    static boolean canSubclass(Class<?> type) {
        boolean hasFinalMethod = Arrays.stream(type.getMethods())
                .anyMatch(method -> Modifier.isFinal(method.getModifiers())
                        && !Modifier.isStatic(method.getModifiers())
                        && method.getDeclaringClass() != Object.class);
        return !Modifier.isFinal(type.getModifiers())
                && Arrays.stream(type.getDeclaredConstructors())
                        .anyMatch(constructor -> !Modifier.isPrivate(constructor.getModifiers()))
                && (!hasFinalMethod || hasOnlyFinalFields(type));
    }

    private static boolean hasOnlyFinalFields(Class<?> type) {
        List<Field> fields = new ArrayList<>();
        ReflectionUtils.doWithFields(type, fields::add, field -> !Modifier.isStatic(field.getModifiers()));
        return fields.stream().allMatch(field -> Modifier.isFinal(field.getModifiers()) && field.trySetAccessible());
    }

    /** Names the bean in the log, and returns it. */
    static Object report(Object bean, String name) {
        LOG.log(
                Level.WARNING,
                "the tasks of the bean " + name + " cannot be guarded, because its class "
                        + bean.getClass().getName()
                        + " or one of its methods is final. If a transaction gives it a task that"
                        + " writes, the write may commit outside the transaction. Wrap such tasks in Concordat.guard, or make"
                        + " the data source strict [context-lost]");
        return bean;
    }
}
