package io.github.concordattx.internal.caller;

import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/**
 * Counts the transactions that send the cluster no request. The concurrency limit rejects some, and others succeed
 * without the cluster. A report must not cost them a request, so the counts travel in the client's next report (rule L14
 * in docs/design/libraries). This class is thread-safe.
 */
final class Unreported {
    final Counts rejections = new Counts("rejections", 16);
    final Counts successes = new Counts("successes", 100);

    /** Returns the fields to add to a report that is about to be sent, and forgets the counts. */
    Map<String, Object> take() {
        Map<String, Object> fields = new HashMap<>();
        rejections.moveInto(fields);
        successes.moveInto(fields);
        return fields;
    }

    /** Numbers of transactions by name, for one field of a report. */
    static final class Counts {
        private static final long MAX_COUNT = (1L << 32) - 1;
        private static final String OTHER = "(other)";

        private final String field;
        /** Includes the entry {@link #OTHER}. */
        private final int maxEntries;

        private final Map<String, Long> counts = new LinkedHashMap<>();
        /** Whether there are any counts, so that a report usually needs no lock. */
        private volatile boolean pending;

        private Counts(String field, int maxEntries) {
            this.field = field;
            this.maxEntries = maxEntries;
        }

        synchronized void add(String fullName, long count) {
            String name = Report.shortName(fullName);
            boolean hasPlace = counts.containsKey(name) || counts.size() < maxEntries - 1;
            counts.merge(hasPlace ? name : OTHER, count, Long::sum);
            pending = true;
        }

        private void moveInto(Map<String, Object> report) {
            if (!pending) {
                return;
            }

            synchronized (this) {
                List<?> entries = counts.entrySet().stream()
                        .map(entry -> Map.of("name", entry.getKey(), "count", Math.min(entry.getValue(), MAX_COUNT)))
                        .toList();
                counts.clear();
                pending = false;
                if (!entries.isEmpty()) {
                    report.put(field, entries);
                }
            }
        }
    }
}
