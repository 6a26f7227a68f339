package io.github.concordattx.internal.caller;

import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * Counts the transactions that the concurrency limit has rejected. A rejection must not cost the overloaded system a
 * request, so the counts travel in the client's next report (rule L14 in docs/design/libraries). This class is
 * thread-safe.
 */
final class Rejections {
    /** The last of them is {@link #OTHER}. */
    private static final int MAX_ENTRIES = 16;

    private static final String OTHER = "(other)";

    private final Map<String, Long> counts = new LinkedHashMap<>();
    /** Whether there are any counts, so that a report usually needs no lock. */
    private volatile boolean pending;

    synchronized void add(String fullName) {
        String name = Report.shortName(fullName);
        boolean hasPlace = counts.containsKey(name) || counts.size() < MAX_ENTRIES - 1;
        counts.merge(hasPlace ? name : OTHER, 1L, Long::sum);
        pending = true;
    }

    /** Returns the fields to add to a report that is about to be sent, and forgets the counts. */
    Map<String, Object> take() {
        if (!pending) {
            return Map.of();
        }

        synchronized (this) {
            List<?> entries = counts.entrySet().stream()
                    .map(entry -> Map.of("name", entry.getKey(), "count", entry.getValue()))
                    .toList();
            counts.clear();
            pending = false;
            return entries.isEmpty() ? Map.of() : Map.of("rejections", entries);
        }
    }
}
