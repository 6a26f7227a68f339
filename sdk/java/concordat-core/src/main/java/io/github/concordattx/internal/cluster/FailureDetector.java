package io.github.concordattx.internal.cluster;

import io.github.concordattx.internal.support.Timers;
import java.util.Arrays;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.Future;

/**
 * Asks the nodes for their status on behalf of all slow tries of a client. It runs while there are any.
 *
 * <p>A machine that dies closes no connection, so a try at it would wait for its whole timeout, and its run would keep
 * its locks. But a slow try alone proves nothing: a Submit may be waiting for a vote. See "Following a failover" in
 * docs/design/libraries/cluster.md.
 */
final class FailureDetector {
    /** After so many milliseconds, the detector watches a try. */
    private static final long SLOW_AFTER = 500;
    /** The milliseconds between two probes to a URL. */
    private static final long INTERVAL = 100;
    /** After so many probes in a row without a response, a URL is silent. */
    private static final int SILENT_AFTER = 10;

    private final ClusterClient cluster;
    private final Set<Watch> waiting = new HashSet<>();
    /** The probes to each URL since its last response. */
    private final int[] unanswered;

    private boolean running;

    FailureDetector(ClusterClient cluster, int nodes) {
        this.cluster = cluster;
        this.unanswered = new int[nodes];
    }

    /** One try. Its alarm rings if it is better sent to another node. */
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

    /** Watches a try that the current thread is about to send to a node. The status is the latest that it knows. */
    Watch watch(int node, ClusterClient.Status status) {
        Watch watch = new Watch(node, status);
        watch.timer = Timers.after(SLOW_AFTER, () -> join(watch));
        return watch;
    }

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
     * Sends a probe to each URL, or stops the detector. It does not wait for earlier probes: behind a load
     * balancer, one may hang at the dead machine while the next reaches a node that lives.
     */
    @SuppressWarnings("FutureReturnValueIgnored")
    private synchronized void probeAll() {
        running = !waiting.isEmpty();
        if (!running) {
            return;
        }

        Timers.after(INTERVAL, this::probeAll);
        for (int i = 0; i < unanswered.length; i++) {
            int node = i;
            if (++unanswered[node] == SILENT_AFTER) {
                cluster.reconnect();
            }
            Timers.after(0, () -> learn(node, cluster.askStatus(node, ClusterClient.STATUS_TIMEOUT)));
        }
    }

    /** Gives up the tries that the result of a probe shows to be hopeless. */
    private synchronized void learn(int node, ClusterClient.Reply reply) {
        if (reply.status() != 0) {
            unanswered[node] = 0;
        }
        ClusterClient.Status news = ClusterClient.Status.of(node, reply, Timers.now());
        if (news == null) {
            return;
        }

        for (Watch watch : waiting) {
            String reason = reasonToGiveUp(watch.status, news, unanswered[watch.node] >= SILENT_AFTER);
            if (reason == null) {
                continue;
            }

            if (cluster.forget(watch.status)) {
                cluster.reconnect(); // Behind a load balancer, idle connections may lead to the dead machine too.
            }
            watch.alarm.ring(reason);
        }
    }

    /** Returns null if a try that was sent with the old status should go on waiting. */
    private static String reasonToGiveUp(ClusterClient.Status old, ClusterClient.Status news, boolean silent) {
        if (!news.cluster().equals(old.cluster())) {
            return null;
        }

        // A node that lags names a leader of an earlier term.
        boolean replaced = !news.leader().equals(old.leader()) && news.term() > old.term();
        if (replaced) {
            return "node " + news.leader() + " leads now";
        }
        return silent ? "the node no longer answers, but another one does" : null;
    }
}
