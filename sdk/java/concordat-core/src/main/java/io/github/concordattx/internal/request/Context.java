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
 * @param parents the threads that passed the request on to this thread. Each is mapped to the position of its hand-over
 *     in the request's history
 * @param enclosed whether this is outside work that a request has started, or one of a request's callbacks
 */
public record Context(Request request, Map<Thread, Integer> parents, boolean enclosed) {
    static final Context ENCLOSED = new Context(null, Map.of(), true);
    private static final Context OUTSIDE = new Context(null, Map.of(), false);
    private static final ThreadLocal<Context> CURRENT = new ThreadLocal<>();

    public static Context of(Request request) {
        return new Context(request, Map.of(), false);
    }

    /** Returns the context for a task that this thread hands to another thread, or null if there is no context. */
    public static Context forTask() {
        Context context = CURRENT.get();
        if (context == null || context.request == null) {
            return context;
        }

        // Add the hand-over to the request's history. The new entry's origins field lists this thread and its parents,
        // which together become the task's parents.
        return new Context(context.request, context.request.effects.begin().origins, false);
    }

    public static Context current() {
        return CURRENT.get();
    }

    /** Returns the request that this thread takes part in, or null. */
    public static Request joinedRequest() {
        Context context = CURRENT.get();
        return context == null ? null : context.request;
    }

    /** Like {@link #joinedRequest}, but refuses a task that a run has handed over without its context. */
    public static Request currentRequest() {
        Context context = CURRENT.get();
        if (context == null) {
            LostContext.checkWork();
            return null;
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

    /** Runs work with the given context, and then restores the thread's previous context. */
    public static <T, E extends Throwable> T call(Context context, Work<T, E> work) throws E {
        Context outer = CURRENT.get();
        CURRENT.set(context);
        try {
            if (context != null && context.request != null) {
                Mark.markNewThreads();
                return RunThread.enter(context.request.run, work);
            }
            return outer != null && outer.request != null ? RunThread.waitFor(work) : work.call();
        } finally {
            CURRENT.set(outer);
        }
    }

    public static <E extends Throwable> void run(Context context, Action<E> action) throws E {
        call(context, () -> {
            action.run();
            return null;
        });
    }
}
