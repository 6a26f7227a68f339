package io.github.concordattx;

/**
 * The name and the limits of a run, which its caller chooses and services pass on. Times are milliseconds.
 *
 * @param timeout the time that the run has left
 * @param lockTimeout the longest wait for a lock
 * @param expires the end of the run by the caller's clock, since 1970
 */
record Terms(String id, String run, long timeout, long lockTimeout, long expires) {
    static final long MAX_TIMEOUT = 60_000;

    static Terms ofNewRun(String id, long timeout, long lockTimeout) {
        return new Terms(id, Transaction.random(15), timeout, lockTimeout, System.currentTimeMillis() + timeout);
    }

    /** Returns ID:RUN. */
    String name() {
        return id + ":" + run;
    }

    Terms limit(long maxTimeout) {
        return new Terms(id, run, Math.min(timeout, maxTimeout), lockTimeout, expires);
    }
}
