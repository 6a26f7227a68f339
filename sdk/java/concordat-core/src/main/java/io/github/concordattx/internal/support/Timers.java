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

/**
 * The library's clock, timeouts and background threads. All times are in milliseconds. The threads are daemons that
 * exit when idle, so nothing needs to be closed.
 */
public final class Timers {
    private static final ExecutorService WORKERS = Executors.newCachedThreadPool(Timers::daemon);
    private static final ScheduledThreadPoolExecutor TIMER = new ScheduledThreadPoolExecutor(1, Timers::daemon);

    /** The delay of the placeholder task in {@link #schedule}. It is shorter than typical timeouts. */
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

    /** Returns the current time from a monotonic clock. */
    public static long now() {
        return System.nanoTime() / 1_000_000;
    }

    /** Runs a task after a delay, on a worker thread where it may block. */
    public static Future<?> after(long delay, Runnable task) {
        return schedule(delay, () -> WORKERS.execute(task));
    }

    /**
     * Runs a short task on the timer thread after a delay.
     *
     * <p>The executor wakes its thread whenever a new task reaches the head of the queue. Most timeouts are cancelled
     * soon after they are set, so the queue is often empty, and nearly every new timeout would cause a wakeup. Keeping
     * a placeholder task at the head reduces this to one wakeup per {@link #TICK}, without delaying any task.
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
            throw new CancellationException(ErrorNames.message("cancelled", "the thread was interrupted"));
        }
    }

    /** Restores the interrupt flag after an InterruptedException, and returns the exception for the failed call. */
    public static InterruptedIOException interruptedCall() {
        Thread.currentThread().interrupt();
        return new InterruptedIOException(ErrorNames.message("cancelled", "the call was interrupted"));
    }

    /** Runs cleanup with the interrupt flag temporarily cleared, so that an earlier interrupt cannot abort it. */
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

    /** Applies a timeout to a blocking operation, by interrupting the current thread when the time is up. */
    public static <T, E extends Exception> T within(long millis, Work<T, E> wait) throws E, TimeoutException {
        return within(millis, new Alarm(), wait);
    }

    /** Like {@link #within(long, Work)}, but other threads can end the wait early through the given {@link Alarm}. */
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

    /** A one-shot alarm. Ringing it interrupts the thread that created it, and records the reason. */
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

        /** Disarms the alarm, and returns whether it has rung. */
        private synchronized boolean stop() {
            stopped = true;
            return reason != null;
        }
    }
}
