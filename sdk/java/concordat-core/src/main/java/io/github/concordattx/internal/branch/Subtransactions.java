package io.github.concordattx.internal.branch;

import java.util.ArrayList;
import java.util.List;

/**
 * Counts a branch's savepoints as PostgreSQL does. A write gives an id to each enclosing savepoint that has none, and
 * the id stays in the server's cache until that savepoint, or one around it, is rolled back.
 *
 * <p>A depth is the position of an open savepoint, from 1: first the calls of a hold, then the current local
 * transaction, and then the savepoints inside it.
 */
public final class Subtransactions {
    /** The number of ids that PostgreSQL caches per transaction. Exceeding it slows down other sessions. */
    private static final int CACHED = 64;

    /** For each open savepoint that has an id, the count before it got one. */
    private final List<Integer> before = new ArrayList<>();

    private int count;

    Subtransactions() {}

    public boolean fillCache() {
        return count >= CACHED;
    }

    /** Records a write inside the savepoint at this depth. */
    public void write(int depth) {
        while (before.size() < depth) {
            before.add(count++);
        }
    }

    /** Records that the savepoint at this depth has ended, along with those inside it. */
    public void release(int depth) {
        while (before.size() >= depth) {
            before.removeLast();
        }
    }

    /** Records a rollback to the savepoint at this depth. */
    public void rollBack(int depth) {
        if (depth <= before.size()) {
            count = before.get(depth - 1);
        }
        release(depth);
    }
}
