package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;

/** What a request asks of all its branches. The application may add to it during the request. */
public final class Scope {
    private volatile Isolation isolation;
    private volatile boolean independent;
    private volatile boolean readWaits = true;
    private volatile boolean servesGet;

    public Scope(Isolation isolation) {
        this.isolation = isolation;
    }

    Isolation isolation() {
        return isolation;
    }

    /** Raises the isolation level. A branch that already began at a weaker level fails at its next statement. */
    public synchronized void requireIsolation(Isolation level) {
        isolation = IsolationLevels.stricter(isolation, level);
    }

    /** Returns whether the run may have other branches in the same database. */
    public boolean isIndependent() {
        return independent;
    }

    public void declareIndependent() {
        independent = true;
    }

    boolean hasReadWaits() {
        return readWaits;
    }

    public void setReadWaits(boolean on) {
        readWaits = on;
    }

    /** Returns whether the request is a GET or HEAD. */
    boolean servesGet() {
        return servesGet;
    }

    public void setServesGet(boolean isGet) {
        servesGet = isGet;
    }
}
