package io.github.concordattx.internal.cluster;

import io.github.concordattx.ConcordatException;
import io.github.concordattx.internal.support.Timers;

/**
 * Tells an outage of the cluster from an election (L8).
 *
 * <p>Transactions that wait for a leader throughout an outage would occupy all of an application's workers, so they
 * fail at once when the outage has outlasted any election. After a discovery has failed, the client repeats it in the
 * background. It thus notices the cluster's return, and never takes two elections for one outage.
 */
final class OutageWatch {
    /** How long no node must have reported a leader. */
    private static final long OUTAGE_AFTER = 5000;
    /** The pause between background discoveries. */
    private static final long INTERVAL = 500;
    /** How long a failed discovery counts, in case the process is suspended. */
    private static final long EVIDENCE = 3000;
    /** How long the discoveries continue without a transaction. */
    private static final long IDLE = 60_000;

    /** A series of discoveries that found no leader. */
    private static final class Outage {
        /** When the first discovery ended. */
        final long since;
        /** When the last discovery ended. */
        long confirmed;
        /** When a transaction last asked about it. */
        long needed;

        String cause;
        /** A status with a leader that has arrived since the first discovery ended, or null. */
        ClusterClient.Status late;

        Outage(long since) {
            this.since = since;
            needed = since;
        }
    }

    private final Runnable discovery;
    /** Null if the last discovery found a leader. Read without the lock before each run. */
    private volatile Outage current;

    /** The result of {@code discovery} must reach {@link #end} or {@link #noteFailure}. */
    OutageWatch(Runnable discovery) {
        this.discovery = discovery;
    }

    synchronized void end() {
        current = null;
    }

    /**
     * Keeps a status, unless it is null, for the next discovery that finds none in time. A process that is short of CPU
     * time may read every answer too late, and must not take that for an outage.
     */
    synchronized void noteStatus(ClusterClient.Status status) {
        if (current != null && status != null) {
            current.late = status;
        }
    }

    synchronized ClusterClient.Status lateStatus() {
        return current == null ? null : current.late;
    }

    synchronized void noteFailure(String cause) {
        long now = Timers.now();
        if (current == null || now - current.confirmed > EVIDENCE) {
            current = new Outage(now);
            discoverLater(current);
        }
        current.confirmed = now;
        current.cause = cause;
    }

    /** Throws if a run should not wait for a leader. */
    void check(String id) {
        Outage outage = current;
        if (outage == null) {
            return;
        }

        synchronized (this) {
            outage.needed = Timers.now();
            if (outage.late == null
                    && outage.confirmed - outage.since >= OUTAGE_AFTER
                    && outage.needed - outage.confirmed <= EVIDENCE) {
                String problem = "no run was started, because no node has reported a leader for 5 s or more: ";
                throw new ConcordatException.ClusterError(id, "NO_LEADER", problem + outage.cause, null);
            }
        }
    }

    @SuppressWarnings("FutureReturnValueIgnored")
    private void discoverLater(Outage outage) {
        Timers.after(INTERVAL, () -> {
            if (continues(outage)) {
                discovery.run();
                discoverLater(outage);
            }
        });
    }

    private synchronized boolean continues(Outage outage) {
        if (outage.equals(current) && Timers.now() - outage.needed > IDLE) {
            end();
        }
        return outage.equals(current);
    }
}
