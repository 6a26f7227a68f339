package io.github.concordattx;

import io.github.concordattx.internal.wire.SignedHeader;
import io.github.concordattx.internal.wire.Signing;
import io.github.concordattx.internal.wire.Terms;

/** Stands in for the caller of a service, so that a test has a real run without a cluster. */
public final class Callers {
    public static final SigningKeys KEYS = SigningKeys.parse("k".repeat(32));

    public static final Service SERVICE = Service.builder().signingKeys(KEYS).build();

    private Callers() {}

    /** Returns the receipts header that a service would send for this request header after writing. */
    public static String receiptFor(String method, String header) {
        SignedHeader request = Signing.verify(method, header, KEYS.keys, System.currentTimeMillis());
        return request.signResponse("1 shop=" + request.terms().name() + ":q");
    }

    public static String header() {
        return header("GET");
    }

    public static String header(String method) {
        return Signing.sign(method, Terms.ofOnlyRun("id", 60_000, 60_000, false), null, null, KEYS.keys.first())
                .value();
    }
}
