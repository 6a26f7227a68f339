package io.github.concordattx;

import io.github.concordattx.internal.request.Context;
import io.github.concordattx.internal.request.Request;
import io.github.concordattx.internal.support.Json;
import io.github.concordattx.internal.wire.Keys;
import io.github.concordattx.internal.wire.SignedHeader;
import io.github.concordattx.internal.wire.Signing;
import io.github.concordattx.internal.wire.Terms;
import io.github.concordattx.internal.wire.Ticket;
import io.github.concordattx.internal.wire.Waits;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.atomic.AtomicReference;

/** Builds incoming requests for tests, and loads the test cases shared by the libraries for all languages. */
public final class Fixtures {
    static final SigningKeys KEYS = SigningKeys.parse("k".repeat(32));
    /** The same keys in their internal representation. */
    static final Keys WIRE_KEYS = KEYS.keys;

    private Fixtures() {}

    public static IncomingRequest incoming() {
        try {
            return Service.builder().signingKeys(KEYS).build().join(Route.ACCEPT, "GET", "/", headers(null));
        } catch (Service.Answered e) {
            throw new AssertionError(e);
        }
    }

    /** Returns the headers for a call. The call asks for a hold unless {@code tickets} is null. */
    static Transport.Headers headers(List<Ticket> tickets) {
        return headers(tickets, null);
    }

    static Transport.Headers headers(List<Ticket> tickets, SignedHeader.End end) {
        Terms terms =
                new Terms("id", "Run45678", 60_000, 60_000, System.currentTimeMillis() + 60_000, Waits.LONG, 0, false);
        String header = Signing.sign(end == null ? "GET" : "OPTIONS", terms, tickets, end, WIRE_KEYS.first())
                .value();
        return name -> name.equals(OutgoingCall.TRANSACTION) ? List.of(header) : List.of();
    }

    /** Returns the internal request behind an {@link IncomingRequest}. */
    static Request requestOf(IncomingRequest handler) {
        AtomicReference<Request> request = new AtomicReference<>();
        handler.run(() -> request.set(Context.currentRequest()));
        return request.get();
    }

    public static Json shared(String file) throws IOException {
        return Json.parse(Files.readString(Path.of("../../testdata", file)));
    }

    public static List<String> strings(Json array) {
        return array.elements().map(Json::text).toList();
    }
}
