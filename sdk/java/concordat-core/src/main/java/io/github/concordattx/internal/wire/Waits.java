package io.github.concordattx.internal.wire;

import java.util.Locale;

/** A run's wait policy, which decides what may end its lock waits before its timeout (L5). */
public enum Waits {
    /** The run will not be retried. */
    LONG,
    /** The run may be retried. */
    LIMITED,
    /** The run may be retried, and one with the same name has just lost a lock conflict. */
    SHORT;

    /** Parses the parameter of a header, which may be null. */
    static Waits parse(String word) {
        return "long".equals(word) ? LONG : "short".equals(word) ? SHORT : LIMITED;
    }

    /** Returns the policy's name in headers and in SQL. */
    public String word() {
        return name().toLowerCase(Locale.ROOT);
    }
}
