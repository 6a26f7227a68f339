package io.github.concordattx.internal.support;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import java.util.function.Predicate;

/** Runs blocking operations concurrently, on a bounded thread pool shared by all requests. */
public final class Parallel {
    public static final int MAX_THREADS = 64;

    /** The pool has no queue, because a commit must never be queued behind tasks that are waiting for its locks. */
    private static final Executor THREADS =
            new ThreadPoolExecutor(0, MAX_THREADS, 1, TimeUnit.MINUTES, new SynchronousQueue<>(), Timers::daemon);

    private Parallel() {}

    /**
     * Applies {@code step} to every item, and returns the results in order. This method always waits for all items,
     * even if one fails or the calling thread is interrupted.
     *
     * @param offload selects the items to process on helper threads. The calling thread processes the others in order,
     *     along with any for which no helper is free
     */
    public static <T, R> List<R> map(List<T> items, Predicate<T> offload, Function<T, R> step) {
        List<Runnable> ownTasks = new ArrayList<>();
        List<CompletableFuture<R>> results = new ArrayList<>();
        for (T item : items) {
            Executor executor = offload.test(item) ? task -> startOrKeep(task, ownTasks) : ownTasks::add;
            results.add(CompletableFuture.supplyAsync(() -> step.apply(item), executor));
        }

        ownTasks.forEach(Runnable::run);
        awaitAll(results);
        return results.stream().map(CompletableFuture::join).toList();
    }

    private static void startOrKeep(Runnable task, List<Runnable> ownTasks) {
        try {
            THREADS.execute(task);
        } catch (RejectedExecutionException | OutOfMemoryError noThread) {
            // The pool or the operating system has reached its thread limit.
            ownTasks.add(task);
        }
    }

    private static void awaitAll(List<? extends CompletableFuture<?>> results) {
        try {
            CompletableFuture.allOf(results.toArray(CompletableFuture<?>[]::new))
                    .join();
        } catch (CompletionException e) {
            if (e.getCause() instanceof Error error) {
                throw error;
            }
            throw e.getCause() instanceof RuntimeException cause ? cause : e;
        }
    }
}
