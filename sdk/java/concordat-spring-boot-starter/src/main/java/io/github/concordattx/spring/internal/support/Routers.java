package io.github.concordattx.spring.internal.support;

import io.github.concordattx.Outcome;
import java.lang.reflect.Method;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.util.ReflectionUtils;

/**
 * Resolves the current targets of Spring's routing data sources, and carries them over to commit hooks. In a service,
 * hooks run on another thread, where a router would find no tenant and fall back to its default database. Each hook
 * therefore captures the targets selected by the thread that registered it.
 */
public final class Routers {
    private static final Method KEY = protectedMethod("determineCurrentLookupKey");
    private static final Method TARGET = protectedMethod("determineTargetDataSource");
    private static final Set<DataSource> ALL =
            Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));
    /** While a hook runs, maps each router to the target that it selected when the hook was registered. */
    private static final ThreadLocal<Map<DataSource, DataSource>> INHERITED = ThreadLocal.withInitial(Map::of);

    private Routers() {}

    private static Method protectedMethod(String name) {
        Method method = ReflectionUtils.findMethod(AbstractRoutingDataSource.class, name);
        ReflectionUtils.makeAccessible(method);
        return method;
    }

    public static void register(DataSource router) {
        ALL.add(router);
    }

    /**
     * Returns the router's target for this thread. A hook gets the captured target unless it sets its own lookup key.
     */
    public static DataSource target(DataSource router) {
        DataSource inherited = INHERITED.get().get(router);
        return inherited != null && ReflectionUtils.invokeMethod(KEY, router) == null
                ? inherited
                : (DataSource) ReflectionUtils.invokeMethod(TARGET, router);
    }

    /** Captures the current target of every router, and returns a hook that runs with those targets. */
    public static Consumer<Outcome> withPresentChoices(Consumer<Outcome> hook) {
        Map<DataSource, DataSource> choices = new HashMap<>();
        for (DataSource router : List.copyOf(ALL)) {
            try {
                choices.put(router, target(router));
            } catch (RuntimeException ignored) {
                // The router has no target for this request. It will throw again if the hook tries to use it.
            }
        }

        return outcome -> {
            Map<DataSource, DataSource> outer = INHERITED.get();
            INHERITED.set(choices);
            try {
                hook.accept(outcome);
            } finally {
                INHERITED.set(outer);
            }
        };
    }
}
