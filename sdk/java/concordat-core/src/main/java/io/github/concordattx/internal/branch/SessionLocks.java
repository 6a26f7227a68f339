package io.github.concordattx.internal.branch;

/**
 * The session locks that a branch's statements take and release, over all its calls. They must last until the global
 * commit, whereas those that the connection had before the branch must be left alone.
 */
final class SessionLocks {
    /** Whether any statement's SQL took or released one. */
    boolean areUsed;
    /** Whether a statement may have done so since the last call to keep_locks. */
    boolean haveChanged;
    /** The locks that are being kept for the global commit, as encoded by the keep_locks routine. */
    String kept = "";

    /** Whether the application opened the connection before the run, and so may have taken locks on it. */
    boolean mayPrecedeBranch;
    /** Whether such a connection is known to have locks or settings, which ending its session would destroy. */
    boolean hasEarlierState;
    /** In PostgreSQL, the earlier locks. If there may be any, this is null until they are queried. */
    String exempt;
}
