package io.github.concordattx.internal.adapters.jdbc;

import io.github.concordattx.internal.branch.Pool;
import java.util.Arrays;
import java.util.Collections;
import java.util.Map;
import java.util.Set;
import java.util.WeakHashMap;

/**
 * Recognizes id generators that use a separate connection to reserve a block of ids in a table, and then cache the
 * block in memory. Like a sequence, the reservation must commit outside the transaction. If it were rolled back, the
 * same ids would be handed out twice.
 *
 * <p>These generators use the application's data source and offer no hook, so they can be recognized only by inspecting
 * the call stack.
 */
final class IdGenerators {
    /** A public type since Hibernate 6.2. */
    private static final Generator HIBERNATE =
            new Generator("org.hibernate.resource.transaction.spi.IsolationDelegate");

    /** This type is present wherever Spring JDBC is, but its SQL cannot run on PostgreSQL. */
    private static final Generator SPRING_FOR_MYSQL =
            new Generator("org.springframework.jdbc.support.incrementer.MySQLMaxValueIncrementer");

    /** The number of stack frames to inspect, enough for several proxies between the generator and the pool. */
    private static final int DEPTH = 48;

    /** Resolving each frame's method, and fetching the frames in several batches, would take most of the time. */
    private static final StackWalker STACK = StackWalker.getInstance(
            Set.of(StackWalker.Option.RETAIN_CLASS_REFERENCE, StackWalker.Option.DROP_METHOD_INFO), DEPTH);

    private static final ClassValue<Boolean> IS_GENERATOR = new ClassValue<>() {
        @Override
        protected Boolean computeValue(Class<?> type) {
            return type.getName().equals(HIBERNATE.type)
                    || type.getName().equals(SPRING_FOR_MYSQL.type)
                    || Arrays.stream(type.getInterfaces()).anyMatch(this::get);
        }
    };

    private IdGenerators() {}

    /**
     * Returns whether an id generator is requesting the connection.
     *
     * @param ofRequest the context class loader of the thread that began the request
     */
    static boolean isCalling(Pool pool, ClassLoader ofRequest) {
        return mayBeCalling(pool, ofRequest)
                && STACK.walk(
                        frames -> frames.limit(DEPTH).anyMatch(frame -> IS_GENERATOR.get(frame.getDeclaringClass())));
    }

    /** Returns whether the class path contains a generator that could use this pool. This avoids slow stack walks. */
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
         * Looks for the type in the class loaders of the library, the request and the current thread.
         *
         * <p>A container may share this library among applications that bundle their own frameworks. In that case, only
         * the application's loader can find the type. Most threads have the application's loader as their context class
         * loader. Threads in the JDK's common pool do not, so the request's loader is checked too.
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
