package io.github.concordattx.internal.branch;

import io.github.concordattx.Isolation;

/** What the application has declared for all branches of a request. It may declare more while it works. */
public final class BranchOptions {
    private volatile Isolation isolation;
    private volatile boolean independent;

    public BranchOptions(Isolation isolation) {
        this.isolation = isolation;
    }

    Isolation isolation() {
        return isolation;
    }

    /** A branch that has begun at a weaker level fails at its next statement. */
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
}
