package io.github.concordattx;

import java.io.Closeable;
import java.io.IOException;
import java.net.URI;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.function.BiPredicate;

/**
 * Sends the HTTP requests of one {@link OutgoingCall} with the application's client.
 *
 * <p>A call can take several requests: it follows redirects, and repeats a request until it reaches the replica that
 * holds the transaction. So a transport must be able to send its body again. If the call begins a hold, the library
 * keeps the transport, and uses it at the end of the run for an OPTIONS request, perhaps on another thread.
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 *
 * @param <R> the client's type of a response
 */
@FunctionalInterface
public interface Transport<R> {
    /** Sends one request and waits for its response. It must not follow a redirect, whose receipts would be lost. */
    Response<R> send(Message message) throws IOException;

    /** Returns whether the application expects redirects to be followed. The library then does that. */
    default boolean wantsRedirects() {
        return false;
    }

    /**
     * Returns true if the adapter cannot keep its client from following a redirect. The library then tells the service,
     * which fails the run instead of answering with one.
     */
    default boolean mayFollowRedirects() {
        return false;
    }

    /** The headers of a request or response. */
    @FunctionalInterface
    interface Headers {
        /** Returns all values of a header, whatever the case of its name, or an empty list. */
        List<String> values(String name);
    }

    /**
     * One request.
     *
     * @param headers all headers to send
     * @param hasBody whether to send the body of the call, or none
     * @param timeout how long a response is worth waiting for
     * @param newConnection whether the client's pooled connections keep reaching the wrong replica. Use a new
     *     connection if you can, or send {@code Connection: close}
     * @param isInternal tells by its status and headers that the application will not get a response. It is for a
     *     client that converts a body while it arrives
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
     * One response.
     *
     * @param value what the application gets
     * @param body returns the first 2000 bytes of the body, or more. It is called only to explain an exception
     * @param discard frees a response that the application does not get
     */
    record Response<R>(R value, int status, Headers headers, Work<String, IOException> body, Closeable discard) {}
}
