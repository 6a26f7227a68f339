package io.github.concordattx.http;

import io.github.concordattx.OutgoingCall;
import java.net.URI;
import java.util.ArrayList;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * The hosts that the application has named as its own services. A server that has the signed header can call services
 * inside the transaction, so an HTTP client adapter must {@link #check} each call before it sends it.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 */
public final class Destinations {
    private static final String HOST =
            "((?:\\*\\.)?[\\w$-]+(?:\\.[\\w$-]+)*+\\.?|\\[[\\p{XDigit}:.]+])(?::(\\d{1,5}))?";
    private static final Pattern HOST_ENTRY = Pattern.compile("()" + HOST);
    private static final Pattern URL_ENTRY = Pattern.compile("(\\w+)://(?:[^/?#]*@)?" + HOST + "(?:[/?#].*)?");
    private static final Pattern CALLED = Pattern.compile("([^:]*|\\[.*])(?::(\\d{1,5})?)?");

    private static final int ANY_PORT = -1;

    /** A host in lower case, or all hosts in a domain if the name begins with {@code *.}. */
    private record Host(String scheme, String name, int port) {
        static Host of(String scheme, String name, String port) {
            String lowerScheme = Objects.requireNonNullElse(scheme, "").toLowerCase(Locale.ROOT);
            int byDefault = switch (lowerScheme) {
                case "http" -> 80;
                case "https" -> 443;
                default -> ANY_PORT;
            };
            return new Host(
                    lowerScheme, name.toLowerCase(Locale.ROOT), port == null ? byDefault : Integer.parseInt(port));
        }

        /** Returns null if the URL has no valid host. */
        static Host of(URI uri) {
            Matcher address = CALLED.matcher(address(uri));
            return address.matches() ? of(uri.getScheme(), address.group(1), address.group(2)) : null;
        }

        boolean includes(Host other) {
            return (name.startsWith("*.") ? other.name.endsWith(name.substring(1)) : name.equals(other.name))
                    && (port == ANY_PORT || port == other.port);
        }
    }

    private final List<Host> hosts = new ArrayList<>();

    /**
     * Parses the application's entries.
     *
     * @throws IllegalArgumentException if an entry is not a host, {@code HOST:PORT}, {@code *.DOMAIN} or a URL
     */
    public Destinations(String... entries) {
        for (String entry : entries) {
            Matcher parts = (entry.contains("://") ? URL_ENTRY : HOST_ENTRY).matcher(entry);
            if (!parts.matches()) { // Do not quote the entry, because a URL may hold a password.
                throw new IllegalArgumentException("each destination must be a host, HOST:PORT, *.DOMAIN or a URL;"
                        + " correct entry " + (hosts.size() + 1));
            }
            hosts.add(Host.of(parts.group(1), parts.group(2), parts.group(3)));
        }
    }

    /** Returns whether an entry names the URL's host. */
    public boolean includes(URI uri) {
        Host called = Host.of(uri);
        return called != null && hosts.stream().anyMatch(host -> host.includes(called));
    }

    /** See sdk/testdata/destinations.json for test vectors. */
    boolean allows(URI uri) {
        Host called = Host.of(uri);
        return (called != null && PrivateHosts.includes(called.scheme, called.name)) || includes(uri);
    }

    /**
     * Ends the call and fails its run, unless the URL's host is named or cannot be public.
     *
     * @param adapter the constructor or method that takes the destinations, for the error message
     */
    public void check(OutgoingCall call, URI uri, String adapter) {
        if (!allows(uri)) {
            throw call.refuse("the host '" + address(uri) + "' is not in the client's destinations, so the call was not"
                    + " sent. If it is your own service, pass \"" + address(uri) + "\" to " + adapter
                    + ". A third party"
                    + " must not get the transaction's signed header: if its work may commit independently, wrap the"
                    + " call in Concordat.outside [destination-not-listed]");
        }
    }

    /** Returns a URL's host and port. {@link URI#getHost} would return null for a name with an underscore. */
    public static String address(URI uri) {
        String authority = Objects.requireNonNullElse(uri.getRawAuthority(), "");
        return authority.substring(authority.lastIndexOf('@') + 1);
    }
}
