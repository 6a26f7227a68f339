package io.github.concordattx.internal.request;

import io.github.concordattx.Work;
import io.github.concordattx.internal.wire.RunState;
import java.util.Set;
import java.util.concurrent.Executor;

/**
 * Ties a task that has no {@link Context} to the run that handed it over. A hook marks the task when it is submitted,
 * and a new thread inherits a mark from its creator. {@link LostContext} decides what a marked task may do.
 */
public final class Mark {
    /** What is marked. Each kind is less certain to belong to the run than the one before it. */
    public enum Kind {
        /** A task that belongs to its request even after the request has ended. */
        TASK,
        /** A task that may go on to serve others, as a shared reactive stream does. The mark ends with the request. */
        SHARED_TASK,
        /** A new thread. The mark ends with the request, and does not apply to a pool's worker. */
        THREAD
    }

    private static final Set<String> TIMERS = Set.of("java.util.TimerThread", "java.util.concurrent.DelayScheduler");

    private static final Set<String> THREAD_PER_TASK = Set.of(
            "java.util.concurrent.ThreadPerTaskExecutor", "org.springframework.core.task.SimpleAsyncTaskExecutor");

    private static final StackWalker STACK = StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE);

    private static final InheritableThreadLocal<Mark> CURRENT = new InheritableThreadLocal<>() {
        @Override
        protected Mark childValue(Mark ofParent) {
            // The value outlives an application that was undeployed, whose loader can load no more classes.
            boolean mayWorkForRun = ofParent != null || Context.joinedRequest() != null;
            return mayWorkForRun ? forTask(Kind.THREAD, ofParent) : null;
        }
    };

    final RunState run;
    final Submission submission;
    private final Kind kind;

    private Mark(RunState run, Kind kind, Submission earlier) {
        this.run = run;
        this.kind = kind;
        submission = new Submission(earlier);
    }

    /** Makes this thread mark the threads that it creates. Java calls childValue only if the parent has a value. */
    @SuppressWarnings("ReturnValueIgnored")
    static void markNewThreads() {
        CURRENT.get();
    }

    /** Returns the mark that applies to this thread, or null. Code with a context, even outside work, has none. */
    static Mark current() {
        Mark mark = CURRENT.get();
        return mark != null && Context.current() == null && mark.applies() ? mark : null;
    }

    /** Returns the mark for a task that this thread hands over, or null if the thread works for no run. */
    public static Mark forTask(Kind kind) {
        Mark own = CURRENT.get();

        // Only a new thread's own mark must spare workers. A task that inherits it still ends with the request.
        return forTask(
                own != null && own.kind != Kind.TASK && Context.current() == null ? Kind.SHARED_TASK : kind, own);
    }

    private static Mark forTask(Kind kind, Mark own) {
        Context context = Context.current();
        if (context != null) {
            return context.request() == null ? null : new Mark(context.request().run, kind, null);
        }
        return own != null && own.applies() ? new Mark(own.run, kind, own.submission) : null;
    }

    /** Runs a task with this mark. If the run's own thread executes the task, the task takes part in the run instead. */
    public <T, E extends Throwable> T call(Work<T, E> task) throws E {
        Request request = Context.joinedRequest();
        if (request != null && request.run.equals(run)) {
            return task.call();
        }

        Mark outer = CURRENT.get();
        CURRENT.set(this);
        try {
            // The task may hand work over where no hook sees it, so its stack is compared like that of its run.
            return Context.call(null, () -> kind == Kind.TASK ? RunThread.enter(run, task) : task.call());
        } finally {
            CURRENT.set(outer);
        }
    }

    /**
     * Returns whether the work on this stack is certain to be the run's. A task that completes a future also executes
     * the stages that other requests have added to it, for example in a cache.
     */
    boolean covers(TaskStack stack) {
        if (submission.wasMadeByInitializer()) {
            return false;
        }
        if (!stack.servesSubscriber() && !submission.wasMadeForSubscriber()) {
            return true;
        }
        TaskOrigin origin = stack.origin();
        return origin != null ? submission.involves(origin) : stack.hasCreatedItsClosures();
    }

    private boolean applies() {
        return switch (kind) {
            case TASK -> true;
            case SHARED_TASK -> !run.hasEnded();
            case THREAD -> !run.hasEnded() && !isWorkerOfPool();
        };
    }

    /** A pool may start a worker during one request, and then give it the tasks of others. */
    private static boolean isWorkerOfPool() {
        return STACK.walk(frames -> frames.anyMatch(Mark::isLoopOfPool));
    }

    private static boolean isLoopOfPool(StackWalker.StackFrame frame) {
        Class<?> own = frame.getDeclaringClass();
        Class<?> type = Executor.class.isAssignableFrom(own) ? own : own.getNestHost();
        return Executor.class.isAssignableFrom(type)
                ? frame.getMethodName().startsWith("run") && !THREAD_PER_TASK.contains(type.getName())
                : TIMERS.contains(type.getName());
    }
}
