package io.github.concordattx.spring.internal.support;

import io.github.concordattx.OutgoingCall;
import java.net.URI;
import java.util.ArrayList;
import java.util.List;
import java.util.regex.Pattern;
import org.springframework.core.env.Environment;

/**
 * The hosts and Dubbo interfaces in {@code concordat.destinations}, which alone may receive the signed header from the
 * clients that the starter configures. The application has not chosen those clients, so even a private host must be
 * listed.
 */
public final class Destinations implements DestinationCheck {
    private static final Pattern PACKAGE = Pattern.compile("[\\w$-]+(?:\\.[\\w$-]+)*\\.\\*");

    private final List<String> entries;
    private final List<io.github.concordattx.http.Destinations> hosts = new ArrayList<>();

    public Destinations(List<String> entries) {
        this.entries = entries;
        for (String entry : entries) {
            try {
                if (!PACKAGE.matcher(entry).matches()) {
                    hosts.add(new io.github.concordattx.http.Destinations(entry));
                }
            } catch (IllegalArgumentException _) {
                throw new IllegalStateException(
                        "each entry of concordat.destinations must be a host, HOST:PORT, *.DOMAIN, a URL, a Dubbo"
                                + " interface or PACKAGE.*; correct entry " + (entries.indexOf(entry) + 1));
            }
        }
    }

    public static Destinations of(Environment environment) {
        return new Destinations(ConcordatProperties.bind(environment).destinations());
    }

    @Override
    public void check(OutgoingCall call, URI uri) {
        if (!includes(uri)) {
            String host = io.github.concordattx.http.Destinations.address(uri);
            throw call.refuse("the host '" + host + "' is not in concordat.destinations, so the call was not"
                    + " sent. If it is your own service, add it there. A third party must not get the transaction's"
                    + " signed header: if its work may commit independently, wrap the call in Concordat.outside, or list"
                    + " its client in concordat.excluded-clients [destination-not-listed]");
        }
    }

    boolean includes(URI uri) {
        return hosts.stream().anyMatch(host -> host.includes(uri));
    }

    public boolean includesInterface(String name) {
        return entries.stream()
                .anyMatch(entry -> entry.endsWith(".*")
                        ? name.startsWith(entry.substring(0, entry.length() - 1))
                        : name.equals(entry));
    }
}
