package io.github.concordattx;

import java.io.Closeable;
import java.io.IOException;
import java.net.URI;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.function.BiPredicate;

/**
 * Sends the HTTP requests of one {@link OutgoingCall} through the application's client.
 *
 * <p>A transport must be able to resend the request body. The library resends it to follow a redirect, or to find the
 * service replica that has the run's hold.
 *
 * <p>If the call begins a hold, the library keeps the transport until the end of the run. It then ends the hold by
 * sending an OPTIONS request through the transport, possibly from another thread.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 *
 * @param <R> the client's response type
 */
@FunctionalInterface
public interface Transport<R> {
    /**
     * Sends one request and waits for the response. Do not follow redirects, or the receipts in the redirect responses
     * will be lost.
     */
    Response<R> send(Message message) throws IOException;

    /** Returns whether the library should follow redirects on the application's behalf. */
    default boolean wantsRedirects() {
        return false;
    }

    /**
     * Returns true if the adapter cannot prevent its client from following redirects. The library then instructs the
     * service to fail the run rather than respond with a redirect.
     */
    default boolean mayFollowRedirects() {
        return false;
    }

    /** The headers of a request or response. */
    @FunctionalInterface
    interface Headers {
        /** Returns all values of a header, or an empty list. The name is case-insensitive. */
        List<String> values(String name);
    }

    /**
     * A request to send.
     *
     * @param headers all headers to send
     * @param hasBody whether to send the call's body
     * @param timeout how long to wait for the response
     * @param newConnection true if the client's pooled connections keep reaching the wrong replica. Use a new
     *     connection if you can, or send {@code Connection: close}
     * @param isInternal tests, from the status and headers, whether the library will consume a response instead of
     *     returning it to the application. Use it if the client decodes the body as it arrives
     */
    record Message(
            URI uri,
            String method,
            Map<String, List<String>> headers,
            boolean hasBody,
            Duration timeout,
            boolean newConnection,
            BiPredicate<Integer, Headers> isInternal) {}

    /**
     * A received response.
     *
     * @param value the object to return to the application
     * @param body returns at least the first 2000 bytes of the body. It is called only to build an error message
     * @param discard releases the response if it is not returned to the application
     */
    record Response<R>(R value, int status, Headers headers, Work<String, IOException> body, Closeable discard) {}
}
