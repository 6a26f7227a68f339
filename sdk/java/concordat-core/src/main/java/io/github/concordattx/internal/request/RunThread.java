package io.github.concordattx.internal.request;

import io.github.concordattx.Work;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.RunState;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.ForkJoinTask;
import java.util.concurrent.locks.LockSupport;

/**
 * A thread that takes part in a run, or executes its marked task. Other threads inspect its stack to find out which
 * code the run is executing.
 *
 * <p>A stack trace costs about as much as a statement, and the inspecting thread usually serves an ordinary request. So
 * a run's thread inspects itself if it is waiting in the library, and one wait for a future needs only one trace.
 */
public final class RunThread {
    /** Equal inspections are performed only once after a wait. */
    interface Inspection {
        void inspect(RunThread thread);
    }

    /** The frames of a thread that is parked on {@code blocker}, and the inspections that have seen them. */
    private record Parked(Object blocker, List<StackTraceElement> frames, Set<Inspection> done) {}

    private record RefusedStream(TaskOrigin origin, ForkJoinPool pool) {}

    /** How many milliseconds a failed run waits for a pool that stays busy. */
    private static final long MAX_DRAIN = 1000;

    /** The blockers on which a thread parks for only one wait, unlike a lock or a queue. */
    private static final Set<String> ONE_WAIT = Set.of(
            "java.util.concurrent.CompletableFuture$Signaller",
            "java.util.concurrent.CountDownLatch$Sync",
            "java.util.concurrent.FutureTask");

    private static final Map<Thread, RunThread> ALL = new ConcurrentHashMap<>();

    final RunState run;
    private final Thread thread = Thread.currentThread();
    /** The inspections to perform after {@link #waitFor}, or null if the thread is not in that method. */
    private Set<Inspection> deferred; // guarded by this

    private volatile Parked parked;
    /** The parallel stream of this thread whose write was refused, or null. */
    private volatile RefusedStream refusedStream;

    private RunThread(RunState run) {
        this.run = run;
    }

    /** Runs the work of a run on this thread. This method's frame shows where the run begins in a stack trace. */
    static <T, E extends Throwable> T enter(RunState run, Work<T, E> work) throws E {
        RunThread own = new RunThread(run);
        RunThread outer = ALL.put(own.thread, own);
        try {
            return work.call();
        } finally {
            own.drainRefusedStream();
            if (outer == null) {
                ALL.remove(own.thread);
            } else {
                ALL.put(own.thread, outer);
            }
        }
    }

    /**
     * Returns whether this thread has started the parallel stream whose task the current thread is executing. The
     * stream's caller returns at the first exception, while the other tasks go on, so the answer is remembered.
     */
    boolean hasStartedStream(TaskOrigin origin) {
        List<StackTraceElement> frames = frames();
        if (origin.mayBeIn(frames) && frames.stream().anyMatch(TaskStack::evaluatesInParallel)) {
            refusedStream = new RefusedStream(origin, ForkJoinTask.getPool());
            return true;
        }
        RefusedStream known = refusedStream;
        return known != null && known.origin.equals(origin);
    }

    /** Keeps this thread registered until the remaining tasks of a refused stream have failed too. */
    private void drainRefusedStream() {
        RefusedStream stream = refusedStream;
        if (stream != null) {
            long end = Timers.now() + MAX_DRAIN;
            while (!stream.pool.isQuiescent() && Timers.now() < end) {
                LockSupport.parkNanos(1_000_000);
            }
        }
    }

    static Collection<RunThread> all() {
        return ALL.values();
    }

    /** Runs work during which the run's own code stands still, such as a statement, a call or outside work. */
    public static <T, E extends Throwable> T waitFor(Work<T, E> work) throws E {
        RunThread own = ALL.get(Thread.currentThread());
        if (own == null || !own.beginWait()) {
            return work.call();
        }
        try {
            return work.call();
        } finally {
            own.endWait().forEach(inspection -> inspection.inspect(own));
        }
    }

    private synchronized boolean beginWait() {
        boolean isOutermost = deferred == null;
        if (isOutermost) {
            deferred = new HashSet<>();
        }
        return isOutermost;
    }

    private synchronized Set<Inspection> endWait() {
        Set<Inspection> due = deferred;
        deferred = null;
        return due;
    }

    /** Performs an inspection now, or before the run's own code goes on. */
    void request(Inspection inspection) {
        synchronized (this) {
            if (deferred != null) {
                deferred.add(inspection);
                return;
            }
        }

        Parked known = stillParked();
        if (known == null || !known.done.contains(inspection)) {
            inspection.inspect(this);
            if (known != null) {
                known.done.add(inspection);
            }
        }
    }

    @SuppressWarnings("ReferenceEquality")
    private Parked stillParked() {
        Parked known = parked;
        return known != null && known.blocker == LockSupport.getBlocker(thread) ? known : null;
    }

    /** Returns the frames that the thread is executing for its run, innermost first. Outside work is left out. */
    @SuppressWarnings("ReferenceEquality")
    List<StackTraceElement> frames() {
        Parked known = stillParked();
        if (known != null) {
            return known.frames;
        }

        Object blocker = LockSupport.getBlocker(thread);
        List<StackTraceElement> frames = ofRun(thread.getStackTrace());
        if (blocker != null
                && blocker == LockSupport.getBlocker(thread)
                && ONE_WAIT.contains(blocker.getClass().getName())) {
            parked = new Parked(blocker, frames, ConcurrentHashMap.newKeySet());
        }
        return frames;
    }

    private static List<StackTraceElement> ofRun(StackTraceElement[] stack) {
        List<StackTraceElement> frames = new ArrayList<>();
        for (StackTraceElement frame : stack) {
            if (isMethod(frame, RunThread.class, "enter")) {
                return List.copyOf(frames);
            }
            if (isMethod(frame, Context.class, "call")) {
                frames.clear();
            } else {
                frames.add(frame);
            }
        }
        return List.of(); // The thread has left the run meanwhile.
    }

    static boolean isMethod(StackTraceElement frame, Class<?> type, String name) {
        return frame.getClassName().equals(type.getName())
                && frame.getMethodName().equals(name);
    }
}
