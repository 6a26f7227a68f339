package io.github.concordattx.spring;

import java.io.IOException;
import java.net.URI;
import java.util.Set;

/**
 * Follows the redirects of one call. A transport that did so by itself would show the adapter only the last response,
 * and the run would commit without the work that came before the redirect.
 */
final class Redirects {
    private static final int LIMIT = 5;
    private static final Set<Integer> STATUSES = Set.of(301, 302, 303, 307, 308);

    private final String firstMethod;
    private URI uri;
    private String method;
    private int count;

    Redirects(URI uri, String method) {
        this.uri = uri;
        this.method = method;
        firstMethod = method;
    }

    static boolean isRedirect(int status, String location) {
        return location != null && STATUSES.contains(status);
    }

    /** Moves on to the next request. Another server must not get the credentials in the request's headers. */
    void follow(int status, String location) throws IOException {
        URI next = uri.resolve(location);
        if (++count > LIMIT || !uri.resolve("/").equals(next.resolve("/"))) {
            throw new IOException("a call in a transaction follows at most " + LIMIT
                    + " redirects, and none to another server; call " + next + " instead");
        }

        uri = next;
        boolean becomesGet = status == 303 ? !method.equals("HEAD") : status < 303 && method.equals("POST");
        if (becomesGet) {
            method = "GET";
        }
    }

    URI uri() {
        return uri;
    }

    String method() {
        return method;
    }

    boolean keepsBody() {
        return method.equals(firstMethod);
    }
}
