package io.github.concordattx.internal.request;

import io.github.concordattx.Action;
import io.github.concordattx.Work;
import java.util.Map;

/**
 * The thread-local state through which data sources and HTTP clients find the current request. It is set while a
 * handler or transaction function runs, and can be propagated to tasks on other threads.
 *
 * <p>A task's context also records where the task came from. Suppose that a thread starts a task inside a local
 * transaction, and then rolls that transaction back. The library needs to know that the task's calls and callbacks were
 * part of the rolled-back work. It determines this from the task's position in {@link Effects}, the request's history.
 *
 * @param request the request, or null for outside work
 * @param joined whether the thread takes part in the request. It is false for a task that was handed to an executor
 *     without {@code Concordat.propagate}. Such a task's statements and calls are rejected, because they would commit
 *     outside the transaction
 * @param parents the threads that passed the request on to this thread. Each is mapped to the position of its hand-over
 *     in the request's history
 * @param enclosed whether this is outside work that a request has started, or one of a request's callbacks
 */
public record Context(Request request, boolean joined, Map<Thread, Integer> parents, boolean enclosed) {
    static final Context ENCLOSED = new Context(null, false, Map.of(), true);
    private static final Context OUTSIDE = new Context(null, false, Map.of(), false);
    private static final ThreadLocal<Context> CURRENT = new ThreadLocal<>();

    public static Context of(Request request) {
        return new Context(request, true, Map.of(), false);
    }

    /** Returns the context for a task that this thread hands to another thread, or null if there is no context. */
    public static Context forTask(boolean takesPart) {
        Context context = CURRENT.get();
        if (context == null || context.request == null) {
            return context;
        }

        // Add the hand-over to the request's history. The new entry's origins field lists this thread and its parents,
        // which together become the task's parents.
        return new Context(
                context.request, context.joined && takesPart, context.request.effects.begin().origins, false);
    }

    public static Context current() {
        return CURRENT.get();
    }

    /** Returns the request that this thread's work belongs to, or null if it belongs to none. */
    public static Request currentRequest() {
        Context context = CURRENT.get();
        if (context == null || context.request == null) {
            return null;
        }
        if (!context.joined) {
            throw LostContext.onAnotherThread(context.request.run);
        }
        return context.request;
    }

    /** Like {@link #currentRequest}, for a statement or call. A refusal also fails the run. */
    public static Request requestForWork() {
        Context context = CURRENT.get();
        if (context == null || context.request == null) {
            return null;
        }
        if (!context.joined) {
            throw LostContext.refuse(context.request.run);
        }
        return context.request;
    }

    public static boolean isOutside() {
        return OUTSIDE.equals(CURRENT.get()) || isEnclosed();
    }

    public static boolean isEnclosed() {
        return ENCLOSED.equals(CURRENT.get());
    }

    /** Returns the context for outside work that this thread starts. */
    public static Context forOutsideWork() {
        Context context = CURRENT.get();
        return context == null || context.equals(OUTSIDE) ? OUTSIDE : ENCLOSED;
    }

    /** Sets the thread's context, and returns the one to restore. */
    private static Context enter(Context context) {
        Context outer = CURRENT.get();
        CURRENT.set(context);
        if (context != null && context.request != null) {
            LostContext.markNewThreads();
        }
        return outer;
    }

    /** Runs work with the given context, and then restores the thread's previous context. */
    public static <T, E extends Throwable> T call(Context context, Work<T, E> work) throws E {
        Context outer = enter(context);
        try {
            return work.call();
        } finally {
            enter(outer);
        }
    }

    public static <E extends Throwable> void run(Context context, Action<E> action) throws E {
        call(context, () -> {
            action.run();
            return null;
        });
    }
}
