package io.github.concordattx.internal.wire;

import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/**
 * Remembers which service has answered at each host (rule L14 in docs/design/libraries). A service that is down or
 * hangs cannot send its name. With this memory, reports call it the same in every failure. This class is thread-safe.
 */
final class ServiceNames {
    private static final int MAX_HOSTS = 1000;

    /** The name is "" if several services have answered at the host, as behind a gateway. */
    private static final Map<String, String> NAMES = new ConcurrentHashMap<>();

    private ServiceNames() {}

    static void note(String host, String name) {
        String earlier = NAMES.get(host);
        boolean isNews = earlier == null ? NAMES.size() < MAX_HOSTS : !earlier.isEmpty() && !earlier.equals(name);
        if (isNews && !name.isEmpty()) {
            NAMES.merge(host, name, (first, second) -> first.equals(second) ? first : "");
        }
    }

    /** Returns the name of the only service that has answered at a host, or else the host. */
    static String at(String host) {
        String name = NAMES.getOrDefault(host, "");
        return name.isEmpty() ? host : name;
    }
}
