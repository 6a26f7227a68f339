package io.github.concordattx.internal.request;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.Work;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.support.Log;
import io.github.concordattx.internal.support.Timers;
import io.github.concordattx.internal.wire.RunState;
import java.lang.System.Logger.Level;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Enforces the rule for a task that a run has handed over without its {@link Context}: it may make plain reads, and
 * nothing else (L4).
 *
 * <p>A {@link Mark} proves that a task belongs to a run, so its work is refused. Without one, a comparison of stacks
 * can only suggest that. It fails the run, but lets the statement go on, because the statement may be another request's.
 */
public final class LostContext {
    private static final String ADVICE = "To take part, do the work on the transaction's thread, or submit"
            + " Concordat.propagate(task) and wait for it. " + RunState.JOB_ADVICE;

    private static final String REFUSED_IF_STRICT = "this data source is strict, and the thread has no transaction. Use"
            + " Concordat.propagate for a task on another thread that the request waits for. " + RunState.JOB_ADVICE;

    private static final long LOG_INTERVAL = 60_000;

    /** When each place in the application's code was last logged. */
    private static final Map<String, Long> LOGGED = new ConcurrentHashMap<>();

    private LostContext() {}

    /** Refuses work other than a statement, such as a call, if this thread's task is marked. */
    public static void checkWork() {
        Mark mark = Mark.current();
        if (mark != null) {
            checkMark(mark, new TaskStack());
        }
    }

    private static void checkMark(Mark mark, TaskStack stack) {
        if (mark.covers(stack)) {
            String rule = mark.run.terms.serializable()
                    ? ", which is serializable and could not check its statements for conflicts. "
                    : ", so it may only make plain reads, which lock no rows and call only common built-in functions. ";
            String message = "this task was handed to another thread at " + mark.submission + " without its transaction"
                    + rule + ADVICE;
            throw refuse(mark.run, message, mark.submission + stack.callSite());
        }
    }

    /** Checks a statement that is about to run outside any run. It is scanned only if it may belong to one. */
    public static <E extends Throwable> void checkStatement(Work<Boolean, E> onlyReads) throws E {
        Mark mark = Mark.current();
        if (mark == null && (Context.current() != null || RunThread.all().isEmpty())) {
            return;
        }
        if (onlyReads.call()) {
            if (mark != null && mark.run.terms.serializable()) {
                checkWork();
            }
            return;
        }

        TaskStack stack = new TaskStack();
        if (mark != null) {
            checkMark(mark, stack);
        }
        TaskOrigin origin = stack.isWrapped() ? null : stack.origin();
        if (origin != null && stack.isInParallelStream()) {
            checkParallelStream(origin);
        }
        if (origin == null || origin.isAmbiguous) {
            return;
        }

        // Any run that may have created the task can be the one that did, so each of them fails.
        Comparison comparison = new Comparison(origin);
        RunThread.all().forEach(thread -> thread.request(comparison));
    }

    /** Refuses a statement on a strict data source, unless it is outside work. */
    public static void checkStrict() {
        if (!Context.isOutside()) {
            checkWork();
            ConcordatException refusal = lost(null, REFUSED_IF_STRICT);
            log(REFUSED_IF_STRICT, new TaskStack().callSite(), refusal);
            throw refusal;
        }
    }

    /** The stream's caller gets the exception, so even a wrong guess cannot lose a write silently. */
    private static void checkParallelStream(TaskOrigin origin) {
        ConcordatException refusal = null;
        for (RunThread thread : RunThread.all()) {
            if (thread.hasStartedStream(origin)) {
                String message = "the parallel stream at " + origin + " writes on another thread, where that would"
                        + " commit outside the transaction. Use a sequential stream";
                refusal = refuse(thread.run, message, origin.toString());
            }
        }
        if (refusal != null) {
            throw refusal;
        }
    }

    private record Comparison(TaskOrigin origin) implements RunThread.Inspection {
        @Override
        public void inspect(RunThread thread) {
            RunState run = thread.run;
            if (!run.hasEnded() && origin.mayBeIn(thread.frames())) {
                String message = "the task created at " + origin + " has sent a statement other than a plain read from"
                        + " another thread, and it may have committed outside the transaction. " + ADVICE
                        + ", and then call it within the task";
                report(run, message, origin.toString(), lost(run.id, message));
            }
        }
    }

    private static ConcordatException lost(String id, String text) {
        return ErrorNames.named("context-lost", new ConcordatException.NoTransaction(id, text));
    }

    private static ConcordatException refuse(RunState run, String message, String place) {
        ConcordatException refusal = lost(run.id, run.noteRefusal(message));
        report(run, message, place, refusal);
        return refusal;
    }

    /** Fails the run and logs the error, because a future or a fallback may swallow it. */
    private static void report(RunState run, String message, String place, ConcordatException error) {
        synchronized (run) {
            if (!run.hasEnded()) {
                run.failUnlessFailed(error.errorName(), message, error);
            }
        }
        log("transaction " + run.id + ": " + message, place, error);
    }

    private static void log(String message, String place, ConcordatException error) {
        long now = Timers.now();
        Long last = LOGGED.putIfAbsent(place, now);
        if (last == null || (now - last >= LOG_INTERVAL && LOGGED.replace(place, last, now))) {
            // An appender may store the record in a database.
            Context.run(
                    Context.ENCLOSED,
                    () -> Log.LOG.log(Level.ERROR, ErrorNames.message(error.errorName(), message), error));
        }
    }
}
