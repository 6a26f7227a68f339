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
 * Runs a bean method as a {@link Transaction#call transaction function}. The method commits atomically with the
 * services that it calls, and rolls back on any exception, including checked exceptions. On a class, the annotation
 * applies to all methods.
 *
 * <p>The method may be {@code @Transactional} and may call such methods, but a Concordat transaction must not be
 * started from inside a {@code @Transactional} method. To choose the transaction id, inject {@link Concordat} instead.
 * String attributes may contain {@code ${placeholders}}. Invalid options cause a startup failure.
 */
@Documented
@Inherited
@Target({ElementType.METHOD, ElementType.TYPE})
@Retention(RetentionPolicy.RUNTIME)
public @interface ConcordatTransaction {
    /** The transaction's {@link Transaction#name name}. Defaults to the class and method name. */
    String name() default "";

    /**
     * The time limit for each run. The maximum is 60 s.
     *
     * <p>This value also affects how long a statement waits for a database lock. When no retries are left, the wait is
     * limited to between 25% and 50% of this value, or 2.5 to 5 s by default.
     */
    String timeout() default "10s";

    /** The total time limit, including retries. Raise it too if you set a timeout of more than 30 s. */
    String deadline() default "30s";

    /**
     * The maximum number of retries after a conflict. A retry receives the same argument objects, including any changes
     * that the failed run made to them. Pass ids instead of entities, and defer side effects with
     * {@link Concordat#afterCommit}.
     */
    int maxRetries() default 0;

    /** Whether the method may call a service more than once. See {@link Transaction#hold}. */
    boolean hold() default false;

    /**
     * Whether a run that used only one database commits directly. This is faster, but the cluster keeps no record of
     * the commit. See {@link Transaction#onePhaseCommit} for the trade-offs.
     */
    boolean onePhaseCommit() default false;

    /** Whether a read that decides a write waits for undecided transactions. See {@link Transaction#readWaits}. */
    boolean readWaits() default true;

    /**
     * The isolation level in the caller's own databases. {@link Isolation#SERIALIZABLE} applies across databases, and
     * every called route must declare it too; see {@link Transaction#isolation}. That level causes more conflicts, so
     * also set {@link #maxRetries}.
     */
    Isolation isolation() default Isolation.DEFAULT;

    /**
     * Exception types, including subclasses, that do not cause a rollback. They are rethrown after the commit.
     *
     * <p>This applies only to exceptions that the method throws. If the method returns a future that has failed, the
     * transaction always rolls back.
     */
    Class<? extends Throwable>[] noRollbackFor() default {};
}
