package io.github.concordattx.internal.branch;

import java.util.HashSet;
import java.util.Set;
import java.util.regex.Pattern;

/**
 * The texts of a PostgreSQL branch's statements. A branch that has not written normally ends with COMMIT, which would
 * deliver a notification that stored code has sent. The texts show whether it may have reached such code.
 */
final class SentTexts {
    private static final int MAX_TEXTS = 256;
    private static final int MAX_LENGTH = 1 << 20;

    private final Set<String> texts = new HashSet<>();
    private int length;
    private boolean isComplete = true;

    void add(String sql) {
        if (isComplete && texts.add(sql)) {
            length += sql.length();
            if (texts.size() > MAX_TEXTS || length > MAX_LENGTH) {
                giveUp();
            }
        }
    }

    /** Stops keeping texts. Every pattern may match from then on. */
    void giveUp() {
        isComplete = false;
        texts.clear();
    }

    boolean mayMatch(Pattern pattern) {
        return !isComplete || texts.stream().anyMatch(pattern.asPredicate());
    }
}
