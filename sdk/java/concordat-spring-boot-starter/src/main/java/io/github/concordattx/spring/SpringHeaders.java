package io.github.concordattx.spring;

import io.github.concordattx.OutgoingCall;
import io.github.concordattx.Transport;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.springframework.http.HttpHeaders;

/** Helpers for {@link HttpHeaders}, limited to methods whose signatures are the same in Spring 6 and 7. */
final class SpringHeaders {
    private SpringHeaders() {}

    static Map<String, List<String>> toMap(HttpHeaders headers) {
        Map<String, List<String>> map = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
        headers.forEach((name, values) -> map.put(name, new ArrayList<>(values)));
        return map;
    }

    static Transport.Headers view(HttpHeaders headers) {
        Map<String, List<String>> map = toMap(headers);
        return name -> map.getOrDefault(name, List.of());
    }

    static void putAll(Map<String, List<String>> from, HttpHeaders to) {
        from.forEach((name, values) -> to.put(name, new ArrayList<>(values)));
    }

    /** Suppresses a transaction header copied from an incoming request. A header with no values is not sent. */
    static void removeCopiedTransaction(HttpHeaders headers) {
        if (headers.getFirst(OutgoingCall.TRANSACTION) != null) {
            headers.put(OutgoingCall.TRANSACTION, new ArrayList<>());
        }
    }
}
