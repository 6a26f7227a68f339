package io.github.concordattx.internal.cluster;

import io.github.concordattx.internal.support.Timers;
import java.util.Arrays;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.Future;

/**
 * Aborts requests that are stuck on a dead node or former leader, so that they can be resent elsewhere.
 *
 * <p>A machine that dies does not close its connections. A request sent to it would wait for its full timeout while the
 * run holds locks. Slowness alone proves nothing, however, since a commit request may be waiting for a participant's
 * vote. While any request is slow, the detector therefore probes all nodes for evidence of a failover. See "Following a
 * failover" in docs/design/libraries/cluster.md.
 */
final class FailureDetector {
    /** The number of milliseconds after which a request counts as slow. */
    private static final long SLOW_AFTER = 500;
    /** The interval between probes of each configured node URL, in milliseconds. */
    private static final long INTERVAL = 100;
    /** The interval while other requests are succeeding. */
    private static final long BUSY_INTERVAL = 1000;
    /** The number of consecutive unanswered probes after which a URL counts as unresponsive. */
    private static final int SILENT_AFTER = 10;

    private final ClusterClient cluster;
    /** The requests that have become slow and are still in flight. */
    private final Set<Watch> waiting = new HashSet<>();
    /** For each URL, the number of probes sent since its last response. */
    private final int[] unanswered;

    /** Whether a round of probes is scheduled. */
    private boolean running;

    private long lastProbe = Timers.now() - BUSY_INTERVAL;
    private volatile long lastSuccess = Timers.now() - SLOW_AFTER;

    FailureDetector(ClusterClient cluster, int nodes) {
        this.cluster = cluster;
        this.unanswered = new int[nodes];
    }

    /**
     * Monitors one in-flight request. Its alarm interrupts the sending thread if the request should be resent to
     * another node.
     */
    final class Watch implements AutoCloseable {
        final Timers.Alarm alarm = new Timers.Alarm();

        private final int node;
        private final ClusterClient.Status status;
        private Future<?> timer;
        private boolean closed;

        private Watch(int node, ClusterClient.Status status) {
            this.node = node;
            this.status = status;
        }

        @Override
        public void close() {
            timer.cancel(false);
            leave(this);
        }
    }

    /**
     * Starts monitoring a request that this thread is about to send. {@code status} is the cluster's last known status.
     */
    Watch watch(int node, ClusterClient.Status status) {
        Watch watch = new Watch(node, status);
        watch.timer = Timers.after(SLOW_AFTER, () -> join(watch));
        return watch;
    }

    /** Records that the cluster has answered a request. */
    void succeeded() {
        lastSuccess = Timers.now();
    }

    /** Marks a request as slow, and starts probing if necessary. */
    private synchronized void join(Watch watch) {
        if (watch.closed) {
            return;
        }
        waiting.add(watch);
        if (!running) {
            Arrays.fill(unanswered, 0);
            probeAll();
        }
    }

    private synchronized void leave(Watch watch) {
        watch.closed = true;
        waiting.remove(watch);
    }

    /**
     * Probes every URL, or stops the detector if no slow requests remain. It does not wait for earlier probes: behind a
     * load balancer, one probe may hang on the dead machine while the next reaches a healthy node.
     */
    @SuppressWarnings("FutureReturnValueIgnored")
    private synchronized void probeAll() {
        running = !waiting.isEmpty();
        if (!running) {
            return;
        }

        Timers.after(INTERVAL, this::probeAll);

        // If other requests are succeeding, the cluster is probably just busy, and frequent probes would add load.
        long now = Timers.now();
        if (now - lastSuccess < SLOW_AFTER && now - lastProbe < BUSY_INTERVAL) {
            return;
        }

        lastProbe = now;
        for (int i = 0; i < unanswered.length; i++) {
            int node = i;
            if (++unanswered[node] == SILENT_AFTER) {
                // The pooled connections to this URL may be dead, so make later probes open new ones.
                cluster.reconnect();
            }
            Timers.after(0, () -> learn(node, cluster.askStatus(node, ClusterClient.STATUS_TIMEOUT)));
        }
    }

    /** Processes a probe's result, and aborts the requests that are no longer worth waiting for. */
    private synchronized void learn(int node, ClusterClient.Reply reply) {
        if (reply.status() != 0) {
            unanswered[node] = 0;
        }
        ClusterClient.Status latest = ClusterClient.Status.of(node, reply, Timers.now());
        if (latest == null) {
            return;
        }

        for (Watch watch : waiting) {
            String reason = reasonToGiveUp(watch.status, latest, unanswered[watch.node] >= SILENT_AFTER);
            if (reason == null) {
                continue;
            }

            if (cluster.forget(watch.status)) {
                cluster.reconnect(); // Behind a load balancer, idle connections may lead to the dead machine too.
            }
            watch.alarm.ring(reason);
        }
    }

    /**
     * Returns why a request should be aborted, or null if it should keep waiting. {@code old} is the cluster's status
     * when the request was sent, {@code latest} is its latest status, and {@code silent} means that the request's node
     * has stopped answering probes.
     */
    private static String reasonToGiveUp(ClusterClient.Status old, ClusterClient.Status latest, boolean silent) {
        // A node of a different or restored cluster says nothing about this cluster's leader.
        if (!latest.cluster().equals(old.cluster())) {
            return null;
        }

        // Compare Raft terms too, because a lagging node may still report the leader of an earlier term.
        boolean replaced = !latest.leader().equals(old.leader()) && latest.term() > old.term();
        if (replaced) {
            return "node " + latest.leader() + " is now the leader";
        }
        return silent ? "the node no longer responds, but another one does" : null;
    }
}
