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

/** Overlaps blocking steps, on a bounded number of threads that all requests share. */
public final class Parallel {
    public static final int MAX_THREADS = 64;

    /** There is no queue: a commit must not wait behind steps that may be waiting for its locks. */
    private static final Executor THREADS =
            new ThreadPoolExecutor(0, MAX_THREADS, 1, TimeUnit.MINUTES, new SynchronousQueue<>(), Timers::daemon);

    private Parallel() {}

    /**
     * Applies a step to every item, and returns the results in order. It returns or throws only when all steps have ended,
     * even if one fails or the calling thread is interrupted.
     *
     * @param offload selects the items for other threads. The calling thread takes the rest in order, together with those
     *     for which no thread is free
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
        } catch (RejectedExecutionException | OutOfMemoryError noThread) { // our limit, or the operating system's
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
