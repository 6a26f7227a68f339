package io.github.concordattx;

import java.util.Optional;
import java.util.ServiceLoader;
import java.util.function.Consumer;

/**
 * Lets a framework fit the state that it binds to a thread, such as a persistence context, into a caller's runs. The
 * library finds hooks with {@link ServiceLoader}, so that no client can be built without them.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 */
public interface FrameworkHook {
    /**
     * Returns why a transaction that begins on this thread now cannot be retried safely, and what to do about it. The
     * transaction then has one run.
     */
    Optional<String> obstacleToRetry();

    /** Calls the function of one run, inside that run. An exception rolls the run back. */
    <T, E extends Throwable> T aroundRun(Work<T, E> function, boolean testMode) throws E;

    /**
     * Outside a run, lets a callback wait for the framework's transaction on this thread, and returns false if there is
     * none. The callback gets {@link Outcome#ABORT} also if only a savepoint around this call was rolled back.
     */
    default boolean followLocalTransaction(Consumer<Outcome> callback) {
        return false;
    }
}
