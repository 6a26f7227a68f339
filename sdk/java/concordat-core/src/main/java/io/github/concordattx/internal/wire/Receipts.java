package io.github.concordattx.internal.wire;

import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;

/**
 * Collects what a request knows about the run's use of databases: the receipts that its calls returned, and the
 * participants that were only read. The receipts are needed for the commit. The reads are needed to detect a lost
 * update, in which one call reads a row and a later call overwrites it in a different database transaction.
 */
public final class Receipts {
    /** The maximum number of branches in a run. */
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

    /**
     * Returns the participants in which a branch read at a level that prevents lost updates, and has since ended. A
     * write to one of them from another branch would not get that protection.
     */
    public synchronized List<String> protectedReads() {
        return List.copyOf(protectedReads);
    }
}
