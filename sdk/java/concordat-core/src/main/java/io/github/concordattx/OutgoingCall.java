package io.github.concordattx;

import io.github.concordattx.internal.request.Admission;
import io.github.concordattx.internal.request.Call;
import io.github.concordattx.internal.support.ErrorNames;
import io.github.concordattx.internal.wire.ResponseHeader;
import io.github.concordattx.internal.wire.SignedHeader;
import java.io.IOException;
import java.net.URI;
import java.util.Collection;
import java.util.Map;

/**
 * A call to a service. An HTTP client adapter begins the call on the application's thread and supplies a {@link
 * Transport}. The library signs the request, follows redirects, finds the replica that holds the run's open branch, and
 * collects the receipts. The adapter must first check the URL with {@link io.github.concordattx.http.Destinations}. If
 * the client streams response bodies, the adapter must also report read errors to {@link #bodyFailed}.
 *
 * <pre>{@code
 * try (OutgoingCall call = OutgoingCall.begin()) {
 *     return call == null ? sendAsUsual(request) : call.send(uri, method, headers, transport);
 * }
 * }</pre>
 *
 * <p><b>Unstable:</b> this is part of the API for adapters, which may change in any release before 1.0.
 */
public final class OutgoingCall implements AutoCloseable {
    /** The name of the request header. */
    public static final String TRANSACTION = SignedHeader.HEADER;
    /** The name of the response header. */
    public static final String RECEIPTS = ResponseHeader.HEADER;

    /**
     * A value for {@link #TRANSACTION} that every service refuses. If a request might bypass {@link #send}, add this in
     * advance, so that the service cannot commit on its own. It is not signed, because such a request may go anywhere.
     */
    public static final String FALLBACK_HEADER = "unsigned";

    private final Call call;

    private OutgoingCall(Call call) {
        this.call = call;
    }

    /**
     * Records that the application has wrapped an HTTP client. Adapters must call this when they wrap one. A service
     * that has wrapped neither a data source nor a client is considered misconfigured, and fails requests that are
     * expected to write.
     */
    public static void registerClient() {
        Admission.HAS_WRAPPED.set(true);
    }

    /**
     * Begins a call, or returns null outside a run and in {@link TestMode}. If the result is null, remove any
     * transaction header that the application copied from an incoming request. If that header were forwarded, the
     * service would prepare work that is never committed.
     *
     * @throws ConcordatException if the run can no longer commit, or the request has ended
     */
    public static OutgoingCall begin() {
        Call call = Call.begin();
        return call == null ? null : new OutgoingCall(call);
    }

    /** Returns whether the call asks the service for a hold. Reaching the right replica may take several requests. */
    public boolean isHolding() {
        return call.isHolding();
    }

    /** Returns whether the run is serializable. If so, the library must see every redirect, even in a failed call. */
    public boolean isSerializable() {
        return call.isSerializable();
    }

    /**
     * Sends the call and returns the response for the application. Call this once, on any thread that may block.
     *
     * @param method the HTTP method, in upper case
     * @param headers the application's headers
     * @throws ConcordatException if the response means that the run cannot commit
     * @throws IOException if no response arrived. The call's work will not commit, and the run may continue
     */
    public <R> R send(URI uri, String method, Map<String, ? extends Collection<String>> headers, Transport<R> transport)
            throws IOException {
        return call.send(uri, method, headers, transport);
    }

    /**
     * Reports a transport error while reading the response body. If the service wrote anything, the run becomes
     * rollback-only: the application considers the call failed and may repeat it, yet the original writes would commit.
     *
     * <p>Any thread may call this method, even after {@link #close}. Closing a body early is not an error.
     */
    public void bodyFailed(Throwable error) {
        call.bodyFailed(error);
    }

    /**
     * Ends a call that must not be sent, and makes the run rollback-only. Returns the exception to throw.
     *
     * @param reason a message that ends with the {@link ConcordatException#errorName name of the error} in brackets
     */
    public ConcordatException refuse(String reason) {
        ErrorNames.Parts parts = ErrorNames.parse(reason);
        return call.refuse(parts.name(), parts.text());
    }

    /** Ends the call without blocking. If {@link #send} has not returned yet, the call's work will not commit. */
    @Override
    public void close() {
        call.close();
    }
}
