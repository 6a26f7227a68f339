package io.github.concordattx.internal.wire;

import java.util.List;
import java.util.Optional;

/**
 * The signed transaction header of one call. Response signatures are derived from it, so a response cannot be replayed
 * for a different call.
 *
 * @param terms the run's identity and time limits
 * @param tickets the tokens that identify the run's open holds, or null if the sender does not ask for a hold
 * @param end whether to prepare or roll back the service's hold, or null for an application call
 * @param content the text of the header without its signature
 * @param key the key that signed the request, which also signs the response
 */
public record SignedHeader(Terms terms, List<Ticket> tickets, End end, String content, String signature, Keys.Key key) {
    public enum End {
        PREPARE,
        DROP
    }

    public static final String HEADER = "Concordat-Transaction";
    /** The maximum number of tickets or participants in one header parameter. */
    static final int MAX_LIST = 64;

    static final String SEPARATOR = ";sig=";

    /**
     * Returns a copy that tells the service not to redirect. It is used for a client that might follow a redirect by
     * itself, which would lose the receipts in the redirect response.
     */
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

    /** Verifies a receipts header and strips its signature. The result is empty unless it was signed for this call. */
    public Optional<String> verifyResponse(String value) {
        String[] parts = value.split(SEPARATOR, 2);
        boolean valid = parts.length == 2 && key.verifies(responseMessage(parts[0]), parts[1]);
        return valid ? Optional.of(parts[0]) : Optional.empty();
    }

    private String responseMessage(String receipts) {
        return "concordat-response\n" + signature + "\n" + receipts;
    }
}
