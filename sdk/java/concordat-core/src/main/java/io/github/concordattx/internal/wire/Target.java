package io.github.concordattx.internal.wire;

import io.github.concordattx.Transport;
import io.github.concordattx.internal.support.ErrorNames;
import java.io.IOException;
import java.net.URI;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.TreeMap;
import java.util.regex.Pattern;

/** The destination, method and application headers of an outgoing request. */
public record Target(URI uri, String method, Map<String, List<String>> headers, boolean hasBody) {
    private static final Set<Integer> REDIRECTS = Set.of(301, 302, 303, 307, 308);
    /** Headers that describe the body, and must be removed along with it. */
    private static final Pattern OF_BODY =
            Pattern.compile("(?i)content-.*|transfer-encoding|expect|trailer|(repr-)?digest");
    /** Headers that could make a gateway answer from its cache, or reject the request as a duplicate. */
    private static final Pattern OF_ONE_REQUEST =
            Pattern.compile("(?i)if-.*|range|.*idempotency.*|x-(http-)?method(-override)?");

    public static boolean isRedirect(int status, Transport.Headers headers) {
        return isRedirect(status) && !headers.values("Location").isEmpty();
    }

    public static boolean isRedirect(int status) {
        return REDIRECTS.contains(status);
    }

    /**
     * Returns whether the status tells the client to repeat the request elsewhere, which implies that no work was done.
     * Statuses 302 and 303 do not qualify, because they often follow a write.
     */
    public static boolean isRedirectWithoutWork(int status) {
        return status == 301 || status == 307 || status == 308;
    }

    /** Returns whether the target is a Dubbo or gRPC method, whose URI consists only of a path. */
    private boolean isRpc() {
        return !uri.isAbsolute();
    }

    /** Returns the host and port. For an RPC, whose server is not chosen yet, returns the interface name. */
    public String host() {
        if (isRpc()) {
            String path = uri.getRawPath();
            return path.substring(0, path.lastIndexOf('/') + 1).replace("/", "");
        }

        // Use the authority, because getHost returns null for a name that contains an underscore.
        String authority = Objects.requireNonNullElse(uri.getRawAuthority(), "");
        return authority.substring(authority.lastIndexOf('@') + 1);
    }

    /** Returns whether an RPC got no response. Dubbo and gRPC report that as a status, whereas HTTP clients throw. */
    public boolean gaveNoResponse(int status, ResponseHeader header) {
        return isRpc() && status == 503 && header.equals(ResponseHeader.MISSING);
    }

    /** Returns whether the client cancelled an RPC before any service had answered it. */
    public boolean wasCancelled(int status, ResponseHeader header) {
        return isRpc() && status == 499 && header.equals(ResponseHeader.MISSING);
    }

    /**
     * Returns a redirect's target. Cross-origin redirects are rejected, to protect the signed header and credentials.
     */
    public Target redirect(Transport.Response<?> response) throws IOException {
        URI next = uri.resolve(response.headers().values("Location").get(0));
        if (!uri.resolve("/").equals(next.resolve("/"))) {
            throw new IOException(ErrorNames.message(
                    "redirect",
                    "a redirect leads to another origin, which must not receive the transaction's signed header; call "
                            + describe(next) + " directly"));
        }

        // As in browsers, 303 turns any method but HEAD into a GET, while 301 and 302 do so only for a POST.
        int status = response.status();
        boolean becomesGet = status == 303 ? !method.equals("HEAD") : status < 303 && method.equals("POST");
        return becomesGet
                ? new Target(next, "GET", without(OF_BODY), false)
                : new Target(next, method, headers, hasBody);
    }

    /**
     * Returns the target for the request that asks this service to prepare or roll back its hold. It uses OPTIONS, so
     * that no business logic runs even if a proxy removes the transaction header.
     */
    public Target toEndOfHold() {
        Map<String, List<String>> kept = without(OF_BODY);
        kept.keySet().removeIf(OF_ONE_REQUEST.asMatchPredicate());
        return new Target(uri, "OPTIONS", kept, false);
    }

    private Map<String, List<String>> without(Pattern names) {
        Map<String, List<String>> kept = copy(headers);
        kept.keySet().removeIf(names.asMatchPredicate());
        return kept;
    }

    public static Map<String, List<String>> copy(Map<String, ? extends Collection<String>> headers) {
        Map<String, List<String>> copy = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
        headers.forEach((name, values) -> copy.put(name, new ArrayList<>(values)));
        return copy;
    }

    /** Formats a URI for messages, omitting the query and user info, which may contain secrets. */
    private static String describe(URI uri) {
        if (!uri.isAbsolute()) {
            return uri.getRawPath();
        }
        return uri.getScheme() + "://" + uri.getHost() + (uri.getPort() < 0 ? "" : ":" + uri.getPort())
                + uri.getRawPath();
    }

    @Override
    public String toString() {
        return describe(uri);
    }
}
