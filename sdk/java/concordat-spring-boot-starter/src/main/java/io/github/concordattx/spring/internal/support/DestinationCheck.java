package io.github.concordattx.spring.internal.support;

import io.github.concordattx.OutgoingCall;
import io.github.concordattx.http.Destinations;
import java.net.URI;

/** Decides where an HTTP client may send the signed header. */
public interface DestinationCheck {
    /** Ends the call and fails its run, unless the URL may receive the signed header. */
    void check(OutgoingCall call, URI uri);

    /**
     * Returns the check for an adapter that the application adds to a client itself. As in the other libraries, it also
     * allows hosts that cannot be public.
     */
    static DestinationCheck ofAdapter(String adapter, String... entries) {
        Destinations destinations = new Destinations(entries);
        return (call, uri) -> destinations.check(call, uri, adapter);
    }
}
