package io.github.concordattx.spring;

import io.github.concordattx.Concordat;
import io.github.concordattx.Isolation;
import io.github.concordattx.Transaction;
import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Inherited;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Makes a method of a bean a {@link Transaction#call transaction function}: it commits together with the services that
 * it calls, and rolls back on any exception, also a checked one. On a class, it applies to all its methods.
 *
 * <p>It may also be {@code @Transactional}, and may call such methods, but a {@code @Transactional} method must not
 * start it. To choose an id, inject {@link Concordat} instead. Strings may contain {@code ${placeholders}}. An invalid
 * option stops the application's start.
 */
@Documented
@Inherited
@Target({ElementType.METHOD, ElementType.TYPE})
@Retention(RetentionPolicy.RUNTIME)
public @interface ConcordatTransaction {
    /** See {@link Transaction#name}. The default is the name of the class and the method. */
    String name() default "";

    /** Limits one run, to at most 60 s. Without a retry, a run waits for a lock for a quarter to a half of this. */
    String timeout() default "10s";

    /** Limits all runs together, so raise it along with a timeout of more than 30 s. */
    String deadline() default "30s";

    /**
     * How often the method runs again after a conflict. A retry gets the same arguments, with all that the failed run
     * has changed in them. So pass ids instead of entities, and leave side effects to {@link Concordat#afterCommit}.
     */
    int maxRetries() default 0;

    /** Whether the method may call a service more than once. See {@link Transaction#hold}. */
    boolean hold() default false;

    /**
     * Whether a run that has used only one database commits there directly, as a local transaction. That is faster, but
     * the cluster has no record of it: see {@link Transaction#onePhaseCommit} for what that gives up.
     */
    boolean onePhaseCommit() default false;

    /**
     * The isolation level in the caller's own databases. {@link Isolation#SERIALIZABLE} holds across databases, and
     * every called route must declare it too: see {@link Transaction#isolation}. It has more conflicts,
     * so also set {@link #maxRetries}.
     */
    Isolation isolation() default Isolation.DEFAULT;

    /** Exceptions, with their subclasses, after which the transaction commits. They are thrown after the commit. */
    Class<? extends Throwable>[] noRollbackFor() default {};
}
