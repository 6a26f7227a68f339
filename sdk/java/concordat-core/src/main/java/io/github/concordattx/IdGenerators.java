package io.github.concordattx;

import java.util.Arrays;
import java.util.Set;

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

    private IdGenerators() {}

    static boolean isCalling() {
        return STACK.walk(frames -> frames.limit(DEPTH).anyMatch(frame -> IS_GENERATOR.get(frame.getDeclaringClass())));
    }
}
