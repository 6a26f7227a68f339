package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.internal.branch.Pool;
import java.util.Arrays;
import java.util.Collections;
import java.util.Map;
import java.util.WeakHashMap;

/**
 * Recognizes the id generators that reserve a block of ids in a table, on a connection of their own, and keep it in
 * memory. That must commit alone, like a sequence: after a rollback, the same ids would be handed out again.
 *
 * <p>They take that connection from the application's data source, and offer no hook, so only the stack tells it apart.
 */
final class IdGenerators {
    /** A public type since Hibernate 6.2. */
    private static final Generator HIBERNATE =
            new Generator("org.hibernate.resource.transaction.spi.IsolationDelegate");

    /** Every application with Spring's JDBC support has this type, but its SQL cannot run in PostgreSQL. */
    private static final Generator SPRING_FOR_MYSQL =
            new Generator("org.springframework.jdbc.support.incrementer.MySQLMaxValueIncrementer");

    /** Enough for several layers of proxies between the generator and the pool. */
    private static final int DEPTH = 48;

    private static final StackWalker STACK = StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE);
    private static final ClassValue<Boolean> IS_GENERATOR = new ClassValue<>() {
        @Override
        protected Boolean computeValue(Class<?> type) {
            return type.getName().equals(HIBERNATE.type)
                    || type.getName().equals(SPRING_FOR_MYSQL.type)
                    || Arrays.stream(type.getInterfaces()).anyMatch(this::get);
        }
    };

    private IdGenerators() {}

    /** The class loader is the context class loader of the thread that has begun the request. */
    static boolean isCalling(Pool pool, ClassLoader ofRequest) {
        return mayBeCalling(pool, ofRequest)
                && STACK.walk(
                        frames -> frames.limit(DEPTH).anyMatch(frame -> IS_GENERATOR.get(frame.getDeclaringClass())));
    }

    /** Walking the stack is slow, so an application skips it unless it has a generator that can use this pool. */
    static boolean mayBeCalling(Pool pool, ClassLoader ofRequest) {
        return HIBERNATE.isPresent(ofRequest) || (!pool.isKnownAsPostgres() && SPRING_FOR_MYSQL.isPresent(ofRequest));
    }

    private static final class Generator {
        private final String type;
        /** Whether each class loader can find the type. */
        private final Map<ClassLoader, Boolean> found = Collections.synchronizedMap(new WeakHashMap<>());

        Generator(String type) {
            this.type = type;
        }

        /**
         * A container may share the library among applications that bring their own frameworks. It then names the running
         * one's class loader in the thread, but not in a thread of the JDK's common pool, to which the request may have
         * propagated itself.
         */
        boolean isPresent(ClassLoader ofRequest) {
            return found.computeIfAbsent(IdGenerators.class.getClassLoader(), this::isIn)
                    || found.computeIfAbsent(ofRequest, this::isIn)
                    || found.computeIfAbsent(Thread.currentThread().getContextClassLoader(), this::isIn);
        }

        private boolean isIn(ClassLoader loader) {
            try {
                Class.forName(type, false, loader);
                return true;
            } catch (ClassNotFoundException | NoClassDefFoundError absent) {
                return false;
            }
        }
    }
}
