package io.github.concordattx;

import java.util.Optional;
import java.util.ServiceLoader;
import java.util.function.Consumer;

/**
 * Lets a framework manage its thread-bound state, such as a persistence context, around each execution of a transaction
 * function. Hooks are discovered with {@link ServiceLoader}, so they apply to every client, however it was built.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 */
public interface FrameworkHook {
    /**
     * Checks whether a transaction that starts now on this thread can be retried safely. If not, returns a message with
     * the reason and the remedy, and the transaction runs only once.
     */
    Optional<String> obstacleToRetry();

    /** Invokes the transaction function. This is called inside each run, and an exception rolls the run back. */
    <T, E extends Throwable> T aroundRun(Work<T, E> function, boolean testMode) throws E;

    /** Completes the test's own pending work on this thread, before a survey runs a request in a transaction. */
    default void beforeSurveyedRequest() {}

    /**
     * Defers a callback registered outside a run until the framework's transaction on this thread completes. The
     * callback receives {@link Outcome#ABORT} if that transaction or an enclosing savepoint was rolled back.
     *
     * @return false if the framework has no transaction on this thread
     */
    default boolean followLocalTransaction(Consumer<Outcome> callback) {
        return false;
    }
}
