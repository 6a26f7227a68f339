package io.github.concordattx.internal.request;

import io.github.concordattx.Work;
import io.github.concordattx.internal.wire.RunState;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/** Tracks the threads that take part in runs, so that another thread can find out which code a run is executing. */
final class RunThreads {
    private static final Map<Thread, RunState> RUNS = new ConcurrentHashMap<>();

    private RunThreads() {}

    /** Runs the work of a run on this thread. This method's frame shows where the run begins in a stack trace. */
    static <T, E extends Throwable> T call(RunState run, Work<T, E> work) throws E {
        Thread thread = Thread.currentThread();
        RunState outer = RUNS.put(thread, run);
        try {
            return work.call();
        } finally {
            if (outer == null) {
                RUNS.remove(thread);
            } else {
                RUNS.put(thread, outer);
            }
        }
    }

    static boolean isEmpty() {
        return RUNS.isEmpty();
    }

    static Map<Thread, RunState> all() {
        return Map.copyOf(RUNS);
    }

    /** Returns the frames that a thread is executing for its run, innermost first. Outside work is left out. */
    static List<StackTraceElement> framesOf(Thread thread) {
        List<StackTraceElement> frames = new ArrayList<>();
        for (StackTraceElement frame : thread.getStackTrace()) {
            if (frame.getClassName().equals(RunThreads.class.getName())) {
                return List.copyOf(frames);
            }
            if (frame.getClassName().equals(Context.class.getName())
                    && frame.getMethodName().equals("call")) {
                frames.clear();
            } else {
                frames.add(frame);
            }
        }
        return List.of(); // The thread has left the run meanwhile.
    }
}
