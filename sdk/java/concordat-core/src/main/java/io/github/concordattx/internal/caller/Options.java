package io.github.concordattx.internal.caller;

import io.github.concordattx.Isolation;
import io.github.concordattx.internal.cluster.ClusterClient;
import io.github.concordattx.internal.wire.Names;

/** A transaction's options. The id and name are null until they are chosen. Durations are in milliseconds. */
public record Options(
        String id,
        String name,
        long timeout,
        long deadline,
        int maxRetries,
        Isolation isolation,
        boolean hold,
        boolean onePhaseCommit,
        boolean readWaits) {
    public static final Options DEFAULT =
            new Options(null, null, 10_000, 30_000, 0, Isolation.DEFAULT, false, false, true);

    /** Returns whether the transaction must be serializable across databases (L17). */
    public boolean isSerializable() {
        return isolation == Isolation.SERIALIZABLE;
    }

    boolean hasName() {
        return name != null && !name.isEmpty();
    }

    /** Returns whether the transaction waits through an outage of the cluster (L8). */
    boolean outwaits() {
        return deadline > DEFAULT.deadline;
    }

    /** Returns the chosen id, or a new one. */
    String idFor(ClusterClient.Status status) {
        if (id != null && !id.startsWith(status.idPrefix())) {
            throw new IllegalArgumentException("this client's ids must start with " + status.idPrefix() + ": " + id);
        }
        return id != null ? id : Names.checkId(status.idPrefix() + Names.random(20));
    }
}
