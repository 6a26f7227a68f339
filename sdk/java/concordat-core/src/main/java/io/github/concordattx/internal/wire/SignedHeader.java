package io.github.concordattx.internal.wire;

import java.util.List;
import java.util.Optional;

/**
 * The transaction header of one call. It also signs and verifies the response, which is thus bound to this call.
 *
 * @param tickets null unless the sender asks the service to hold
 * @param end null unless the request ends a hold
 */
public record SignedHeader(Terms terms, List<Ticket> tickets, End end, String content, String signature, Keys.Key key) {
    public enum End {
        PREPARE,
        DROP
    }

    public static final String HEADER = "Concordat-Transaction";
    static final int MAX_LIST = 64;
    static final String SEPARATOR = ";sig=";

    /** Returns the header for a client that could follow a redirect unseen. */
    public SignedHeader withNoRedirect(String method) {
        String longer = content + ";no-redirect";
        return new SignedHeader(terms, tickets, end, longer, key.sign(Signing.requestMessage(method, longer)), key);
    }

    public boolean forbidsRedirect() {
        return Signing.parameters(content).containsKey("no-redirect");
    }

    public String value() {
        return content + SEPARATOR + signature;
    }

    public String signResponse(String receipts) {
        return receipts + SEPARATOR + key.sign(responseMessage(receipts));
    }

    /** Returns a receipts header without its signature, or nothing if it was not signed for this call. */
    public Optional<String> verifyResponse(String value) {
        String[] parts = value.split(SEPARATOR, 2);
        boolean valid = parts.length == 2 && key.verifies(responseMessage(parts[0]), parts[1]);
        return valid ? Optional.of(parts[0]) : Optional.empty();
    }

    private String responseMessage(String receipts) {
        return "concordat-response\n" + signature + "\n" + receipts;
    }
}
