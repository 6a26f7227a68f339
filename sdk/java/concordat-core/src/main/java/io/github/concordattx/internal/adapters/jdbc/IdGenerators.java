package io.github.concordattx.internal.adapters.jdbc;

import java.util.Arrays;
import java.util.Collections;
import java.util.Map;
import java.util.Set;
import java.util.WeakHashMap;

/**
 * Recognizes the id generators that reserve a block of ids in a table, on a connection of their own, and keep it in
 * memory. That must commit alone, like a sequence: after a rollback, the same ids would be handed out again.
 *
 * <p>They take that connection from the application's data source, and offer no hook, so only the stack tells it apart.
 */
final class IdGenerators {
    /** Public types of Hibernate, since 6.2, and of Spring. */
    private static final Set<String> TYPES = Set.of(
            "org.hibernate.resource.transaction.spi.IsolationDelegate",
            "org.springframework.jdbc.support.incrementer.MySQLMaxValueIncrementer");

    /** Enough for several layers of proxies between the generator and the pool. */
    private static final int DEPTH = 48;

    private static final StackWalker STACK = StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE);
    private static final ClassValue<Boolean> IS_GENERATOR = new ClassValue<>() {
        @Override
        protected Boolean computeValue(Class<?> type) {
            return TYPES.contains(type.getName())
                    || Arrays.stream(type.getInterfaces()).anyMatch(this::get);
        }
    };

    /** Whether each class loader can find one of the types. */
    private static final Map<ClassLoader, Boolean> FINDS_ONE = Collections.synchronizedMap(new WeakHashMap<>());

    private IdGenerators() {}

    /** The argument is the context class loader of the thread that has begun the request. */
    static boolean isCalling(ClassLoader ofRequest) {
        return mayBeCalling(ofRequest)
                && STACK.walk(
                        frames -> frames.limit(DEPTH).anyMatch(frame -> IS_GENERATOR.get(frame.getDeclaringClass())));
    }

    /**
     * Walking the stack is slow, so an application without these types skips it. A container may share the library among
     * applications that bring their own frameworks. It then names the running one's class loader in the thread, but
     * not in a thread of the JDK's common pool, to which the request may have propagated itself.
     */
    static boolean mayBeCalling(ClassLoader ofRequest) {
        return FINDS_ONE.computeIfAbsent(IdGenerators.class.getClassLoader(), IdGenerators::findsOne)
                || FINDS_ONE.computeIfAbsent(ofRequest, IdGenerators::findsOne)
                || FINDS_ONE.computeIfAbsent(Thread.currentThread().getContextClassLoader(), IdGenerators::findsOne);
    }

    private static boolean findsOne(ClassLoader loader) {
        for (String type : TYPES) {
            try {
                Class.forName(type, false, loader);
                return true;
            } catch (ClassNotFoundException | NoClassDefFoundError absent) {
                // The next type may be there.
            }
        }
        return false;
    }
}
