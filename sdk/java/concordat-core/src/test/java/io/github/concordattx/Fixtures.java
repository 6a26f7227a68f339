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
        String header = SignedHeader.sign(
                        new Terms("id", "Run45678", 60_000, 60_000, System.currentTimeMillis() + 60_000),
                        KEYS.keys.get(0))
                .value();
        try {
            return IncomingRequest.join(KEYS, Route.DEFAULT, "GET", List.of(header));
        } catch (IncomingRequest.Refused e) {
            throw new AssertionError(e);
        }
    }

    static Json shared(String file) throws IOException {
        return Json.parse(Files.readString(Path.of("../../testdata", file)));
    }

    static List<String> strings(Json array) {
        return array.elements().map(Json::text).toList();
    }
}
