package io.github.concordattx.internal.request;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.wire.RunState;
import java.lang.System.Logger.Level;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.ForkJoinWorkerThread;

/**
 * Recognizes a thread that has no {@link Context}, but may be doing the work of a run, so that its writes can be
 * refused. There are two kinds.
 *
 * <p>A new thread inherits a mark from the request that creates it. The mark expires when the request ends, because the
 * thread may be a worker that was merely started then. A pool's workers ignore it, because they also serve others.
 *
 * <p>No library can see who hands a task to Java's common pool, so each of its threads is suspect.
 */
public final class LostContext {
    private static final String ON_ANOTHER_THREAD =
            "this task runs on another thread, where its work would commit outside the transaction. To take"
                    + " part, submit Concordat.propagate(task) and wait for it. " + RunState.JOB_ADVICE
                    + " [context-lost]";

    private static final InheritableThreadLocal<RunState> CREATOR = new InheritableThreadLocal<>() {
        @Override
        protected RunState childValue(RunState ofParent) {
            Context context = Context.current();
            if (context == null) {
                return applies(ofParent) ? ofParent : null;
            }
            return context.request() == null ? null : context.request().run;
        }
    };

    private LostContext() {}

    /** Makes this thread mark the threads that it creates. Java calls childValue only if the parent has a value. */
    @SuppressWarnings("ReturnValueIgnored")
    static void markNewThreads() {
        CREATOR.get();
    }

    private static boolean applies(RunState mark) {
        return mark != null && !mark.hasEnded() && !isWorkerOfPool();
    }

    private static boolean isWorkerOfPool() {
        return Thread.currentThread() instanceof ForkJoinWorkerThread
                || StackWalker.getInstance()
                        .walk(frames -> frames.map(StackWalker.StackFrame::getClassName)
                                .anyMatch(name -> name.endsWith("ThreadPoolExecutor$Worker")
                                        || name.equals("java.util.concurrent.DelayScheduler")
                                        || name.equals("java.util.TimerThread")));
    }

    @SuppressWarnings("ReferenceEquality")
    private static boolean isInCommonPool() {
        return Thread.currentThread() instanceof ForkJoinWorkerThread worker
                && worker.getPool() == ForkJoinPool.commonPool();
    }

    /** Returns whether this thread must not write. */
    public static boolean isSuspected() {
        return Context.current() == null && (isInCommonPool() || applies(CREATOR.get()));
    }

    /** Returns the exception for a write of a suspected thread, and fails the run if that is known. */
    public static ConcordatException refuseWrite() {
        if (!isInCommonPool()) {
            return refuse(CREATOR.get());
        }
        return new ConcordatException.NoTransaction(
                null,
                "this write runs in Java's common pool, as in a parallel stream or a CompletableFuture, where the"
                        + " library cannot tell whether it belongs to a transaction. Use a sequential stream, or submit"
                        + " Concordat.propagate(task) and wait for it. If the write may commit independently, wrap it in"
                        + " Concordat.outside within the task [context-lost]");
    }

    /**
     * Fails a run whose work has reached another thread, because the application may never see the exception. If the run
     * has ended, logs the refusal instead.
     */
    static ConcordatException refuse(RunState run) {
        ConcordatException refusal = onAnotherThread(run);
        if (run.hasEnded()) {
            Log.LOG.log(Level.ERROR, "transaction " + run.id + ": " + ON_ANOTHER_THREAD, refusal);
        } else {
            run.failUnlessFailed(ON_ANOTHER_THREAD, refusal);
        }
        return refusal;
    }

    static ConcordatException onAnotherThread(RunState run) {
        return new ConcordatException.NoTransaction(run.id, run.noteRefusal(ON_ANOTHER_THREAD));
    }
}
