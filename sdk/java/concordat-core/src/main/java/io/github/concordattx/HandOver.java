package io.github.concordattx;

import io.github.concordattx.internal.request.Mark;

/**
 * Records that a run hands a task to another thread without the transaction, so that the task may only make plain
 * reads. Create it on the submitting thread, and execute the task through it. See also {@link Concordat#guard}.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 */
public final class HandOver {
    private final Mark mark;

    private HandOver(Mark mark) {
        this.mark = mark;
    }

    /** Returns null unless this thread takes part in a run, or executes a task that a run has handed over. */
    public static HandOver ofTask() {
        return of(Mark.Kind.TASK);
    }

    /** Like {@link #ofTask}, for a task that may go on to serve others. It is restricted only until the request ends. */
    public static HandOver ofSharedTask() {
        return of(Mark.Kind.SHARED_TASK);
    }

    private static HandOver of(Mark.Kind kind) {
        Mark mark = Mark.forTask(kind);
        return mark == null ? null : new HandOver(mark);
    }

    /** Executes the task. On a thread that takes part in the run, the task takes part too. */
    public <T, E extends Throwable> T call(Work<T, E> task) throws E {
        return mark.call(task);
    }

    /** Returns a task that executes the given one through {@link #call}. */
    public Runnable wrap(Runnable task) {
        return () -> mark.call(() -> {
            task.run();
            return null;
        });
    }
}
