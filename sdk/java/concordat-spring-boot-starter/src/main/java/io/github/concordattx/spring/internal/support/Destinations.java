package io.github.concordattx.spring.internal.support;

import io.github.concordattx.OutgoingCall;
import java.net.URI;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.springframework.core.env.Environment;
import org.springframework.util.Assert;

/**
 * The hosts and Dubbo interfaces in {@code concordat.destinations}, which alone may receive the signed header from the
 * clients that the starter configures. A server that has the header can call services inside the transaction.
 */
public final class Destinations {
    /** For an adapter that the application adds to a client itself, and so chooses where the header goes. */
    public static final Destinations ANY = new Destinations(List.of());

    private static final String NAME = "[\\w$-]+(?:\\.[\\w$-]+)*";
    private static final Pattern PACKAGE = Pattern.compile(NAME + "\\.\\*");
    private static final Pattern HOST =
            Pattern.compile("((?:\\*\\.)?" + NAME + "|\\[[\\p{XDigit}:.]+])(?::(\\d{1,5}))?");
    private static final Pattern URL = Pattern.compile("(\\w+)://(?:[^/?#]*@)?" + HOST + "(?:[/?#].*)?");

    private static final int ANY_PORT = -1;

    /** A host in lower case, or all hosts in a domain if the name begins with {@code *.}. */
    private record Host(String name, int port) {
        static Host of(String scheme, String name, String port) {
            int byDefault = switch (scheme.toLowerCase(Locale.ROOT)) {
                case "http" -> 80;
                case "https" -> 443;
                default -> ANY_PORT;
            };
            return new Host(name.toLowerCase(Locale.ROOT), port == null ? byDefault : Integer.parseInt(port));
        }

        boolean includes(Host other) {
            return (name.startsWith("*.") ? other.name.endsWith(name.substring(1)) : name.equals(other.name))
                    && (port == ANY_PORT || port == other.port);
        }
    }

    private final List<String> entries;
    private final List<Host> hosts = new ArrayList<>();

    public Destinations(List<String> entries) {
        this.entries = entries;
        for (String entry : entries) {
            Matcher url = URL.matcher(entry);
            Matcher host = HOST.matcher(entry);
            if (url.matches()) {
                hosts.add(Host.of(url.group(1), url.group(2), url.group(3)));
            } else if (host.matches()) {
                hosts.add(Host.of("", host.group(1), host.group(2)));
            } else {
                Assert.state(
                        PACKAGE.matcher(entry).matches(),
                        () -> "each entry of concordat.destinations must be a host, HOST:PORT, *.DOMAIN, a URL, a Dubbo"
                                + " interface or PACKAGE.*; correct entry " + (entries.indexOf(entry) + 1));
            }
        }
    }

    public static Destinations of(Environment environment) {
        return new Destinations(ConcordatProperties.bind(environment).destinations());
    }

    /** Ends the call and fails its run, unless the URL may receive the signed header. */
    public void check(OutgoingCall call, URI uri) {
        if (!equals(ANY) && !includes(uri)) {
            throw call.refuse("the host '" + address(uri) + "' is not in concordat.destinations, so the call was not"
                    + " sent. If it is your own service, add it there. A third party must not get the transaction's"
                    + " signed header: if its work may commit independently, wrap the call in Concordat.outside, or list"
                    + " its client in concordat.excluded-clients [destination-not-listed]");
        }
    }

    boolean includes(URI uri) {
        Matcher address = HOST.matcher(address(uri));
        if (!address.matches()) {
            return false;
        }
        Host called = Host.of(Objects.requireNonNullElse(uri.getScheme(), ""), address.group(1), address.group(2));
        return hosts.stream().anyMatch(host -> host.includes(called));
    }

    /** Returns the host and port. URI.getHost would return null for a name with an underscore. */
    private static String address(URI uri) {
        String authority = Objects.requireNonNullElse(uri.getRawAuthority(), "");
        return authority.substring(authority.lastIndexOf('@') + 1);
    }

    public boolean includesInterface(String name) {
        return entries.stream()
                .anyMatch(entry -> entry.endsWith(".*")
                        ? name.startsWith(entry.substring(0, entry.length() - 1))
                        : name.equals(entry));
    }
}
