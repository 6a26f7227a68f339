package io.github.concordattx.internal.localtx;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;

/** Keeps the results of a scan for a bounded number of short texts, because applications repeat their statements. */
final class ScanCache<T> {
    static final int MAX_TEXTS = 1024;
    static final int LONGEST_TEXT = 8192;

    private final Map<String, T> results = new ConcurrentHashMap<>();
    private final Function<String, T> scan;

    ScanCache(Function<String, T> scan) {
        this.scan = scan;
    }

    static boolean accepts(String sql) {
        return sql.length() <= LONGEST_TEXT;
    }

    T get(String sql) {
        if (!accepts(sql)) {
            return scan.apply(sql);
        }

        T result = results.get(sql);
        if (result == null) {
            if (results.size() >= MAX_TEXTS) {
                results.clear();
            }
            result = scan.apply(sql);
            results.put(sql, result);
        }
        return result;
    }
}
