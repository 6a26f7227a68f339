package io.github.concordattx.internal.support;

import io.github.concordattx.Work;
import java.io.InterruptedIOException;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;

/** Time in milliseconds, and the library's threads. They are daemons and end when idle, so nothing needs closing. */
public final class Timers {
    private static final ExecutorService WORKERS = Executors.newCachedThreadPool(Timers::daemon);
    private static final ScheduledThreadPoolExecutor TIMER = new ScheduledThreadPoolExecutor(1, Timers::daemon);

    /** The delay of the task that {@link #schedule} puts in front. It is shorter than the usual timeouts. */
    private static final long TICK = 250;

    private static final AtomicBoolean TICK_IS_PENDING = new AtomicBoolean();

    static {
        TIMER.setRemoveOnCancelPolicy(true);
        TIMER.setKeepAliveTime(1, TimeUnit.MINUTES);
        TIMER.allowCoreThreadTimeOut(true);
    }

    private Timers() {}

    static Thread daemon(Runnable task) {
        Thread thread = new Thread(null, task, "concordat", 0, false);
        thread.setDaemon(true);
        return thread;
    }

    /** Returns the time of a monotonic clock. */
    public static long now() {
        return System.nanoTime() / 1_000_000;
    }

    /** Runs a task that may block. */
    public static Future<?> after(long delay, Runnable task) {
        return schedule(delay, () -> WORKERS.execute(task));
    }

    /**
     * Runs a short task on the timer's thread. The executor wakes that thread whenever a new task is the earliest. A
     * transaction sets several timeouts, and cancels each long before it is due, so most would be. An empty task in front
     * of them prevents that, and wakes the thread only once in each {@link #TICK}. No task runs later because of it.
     */
    @SuppressWarnings("FutureReturnValueIgnored")
    private static Future<?> schedule(long delay, Runnable task) {
        if (delay > TICK && TICK_IS_PENDING.compareAndSet(false, true)) {
            TIMER.schedule(() -> TICK_IS_PENDING.set(false), TICK, TimeUnit.MILLISECONDS);
        }
        return TIMER.schedule(task, delay, TimeUnit.MILLISECONDS);
    }

    public static void sleep(long millis) {
        try {
            Thread.sleep(Math.max(0, millis));
        } catch (InterruptedException e) {
            Thread.currentThread().interrupt();
            throw new CancellationException("the thread was interrupted");
        }
    }

    /** Turns an InterruptedException that was caught into the failure of a call. */
    public static InterruptedIOException interruptedCall() {
        Thread.currentThread().interrupt();
        return new InterruptedIOException("the call was interrupted");
    }

    /** Runs cleanup that an earlier interrupt must not prevent. */
    public static <T> T uninterrupted(Supplier<T> cleanup) {
        boolean interrupted = Thread.interrupted();
        try {
            return cleanup.get();
        } finally {
            if (interrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }

    /** Limits a wait that has no timeout of its own, by interrupting the current thread. */
    public static <T, E extends Exception> T within(long millis, Work<T, E> wait) throws E, TimeoutException {
        return within(millis, new Alarm(), wait);
    }

    /** Like the other {@code within}, with an alarm of the current thread that others may ring earlier. */
    public static <T, E extends Exception> T within(long millis, Alarm alarm, Work<T, E> wait)
            throws E, TimeoutException {
        Future<?> timer = schedule(millis, () -> alarm.ring("timed out after " + millis + " ms"));
        try {
            return wait.call();
        } catch (Exception e) {
            if (alarm.stop()) {
                throw new TimeoutException(alarm.reason());
            }
            throw e;
        } finally {
            timer.cancel(false);
            if (alarm.stop()) {
                Thread.interrupted();
            }
        }
    }

    /** Ends a wait of the thread that has created it. */
    public static final class Alarm {
        private final Thread thread = Thread.currentThread();
        private boolean stopped;
        private String reason;

        public synchronized void ring(String why) {
            if (!stopped && reason == null) {
                reason = why;
                thread.interrupt();
            }
        }

        private synchronized String reason() {
            return reason;
        }

        /** Returns whether it has rung. */
        private synchronized boolean stop() {
            stopped = true;
            return reason != null;
        }
    }
}
