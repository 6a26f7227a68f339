package io.github.concordattx;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;

/** Requests of a service, and the cases that the libraries of all languages share. */
final class Fixtures {
    static final SigningKeys KEYS = SigningKeys.parse("k".repeat(32));

    private Fixtures() {}

    static IncomingRequest incoming() {
        try {
            return Service.builder().signingKeys(KEYS).build().join(Route.ACCEPT, "GET", "/", headers(null));
        } catch (Service.Answered e) {
            throw new AssertionError(e);
        }
    }

    /** Returns the headers of a call, which asks to hold unless the tickets are null. */
    static Transport.Headers headers(List<Ticket> tickets) {
        return headers(tickets, null);
    }

    static Transport.Headers headers(List<Ticket> tickets, SignedHeader.End end) {
        Terms terms = new Terms("id", "Run45678", 60_000, 60_000, System.currentTimeMillis() + 60_000);
        String header = SignedHeader.sign(end == null ? "GET" : "OPTIONS", terms, tickets, end, KEYS.keys.get(0))
                .value();
        return name -> name.equals(OutgoingCall.TRANSACTION) ? List.of(header) : List.of();
    }

    static Json shared(String file) throws IOException {
        return Json.parse(Files.readString(Path.of("../../testdata", file)));
    }

    static List<String> strings(Json array) {
        return array.elements().map(Json::text).toList();
    }
}
