package io.github.concordattx.internal.wire;

import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;

/** The receipts that the calls of a request have returned, and where the request or its calls have had protected reads. */
public final class Receipts {
    /** The most branches of a run. */
    public static final int MAX = 64;

    private final Set<Receipt> receipts = new LinkedHashSet<>();
    private final Set<String> protectedReads = new LinkedHashSet<>();

    public synchronized void addAll(List<Receipt> returned) {
        receipts.addAll(returned);
    }

    public synchronized List<Receipt> all() {
        return List.copyOf(receipts);
    }

    public synchronized void addProtectedReads(List<String> participants) {
        protectedReads.addAll(participants);
    }

    /** Returns where a transaction has read and ended, at an isolation level that promises to prevent lost updates. */
    public synchronized List<String> protectedReads() {
        return List.copyOf(protectedReads);
    }
}
