package io.github.concordattx.internal.wire;

import io.github.concordattx.internal.wire.SignedHeader.End;
import java.util.Arrays;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Signs and verifies a request's transaction header. Both operations return a {@link SignedHeader}, which is then used
 * to sign or verify the response.
 *
 * <p>A service that joins a transaction keeps locks on its caller's behalf, so it must authenticate the caller. The
 * signature is an HMAC-SHA256 with a key that both share. The header also expires, which limits replay.
 */
public final class Signing {
    private static final Set<String> KNOWN_PARAMETERS = Set.of(
            "timeout",
            "lock-timeout",
            "expires",
            "waits",
            "began",
            "call",
            "hold",
            "end",
            "no-redirect",
            "read",
            "participant",
            "read-only",
            "reason",
            "error",
            "serializable",
            "service",
            "leaf",
            "discarded",
            "omitted",
            "unavailable");
    private static final Pattern END = Pattern.compile("prepare|drop");
    /** The tolerated difference between the clocks of caller and service, in milliseconds. */
    private static final long CLOCK_SKEW = 30_000;

    private static final Pattern NAME = Pattern.compile("(" + Receipt.ID + "):(" + Receipt.RUN + ")");
    private static final Pattern NUMBER = Pattern.compile("[0-9]{1,15}");
    private static final Pattern CALL = Pattern.compile("[A-Za-z0-9]{16}");

    private Signing() {}

    /**
     * Builds and signs a header. Its {@code call} parameter is a nonce, which gives every request a different
     * signature. See {@link SignedHeader} for the arguments.
     */
    public static SignedHeader sign(String method, Terms terms, List<Ticket> tickets, End end, Keys.Key key) {
        String content = terms.name() + ";timeout=" + terms.timeout() + ";lock-timeout=" + terms.lockWait()
                + ";expires=" + terms.expires() + ";waits=" + terms.waits().word() + ";began=" + terms.began()
                + ";call=" + Names.random(16)
                + (terms.serializable() ? ";serializable" : "")
                + (tickets == null ? "" : ";hold=" + Ticket.join(tickets))
                + (end == null ? "" : ";end=" + end.name().toLowerCase(Locale.ROOT));
        return new SignedHeader(terms, tickets, end, content, key.sign(requestMessage(method, content)), key);
    }

    /** Verifies and parses a header. If it is invalid, throws {@link InvalidHeader}. */
    public static SignedHeader verify(String method, String value, Keys keys, long now) {
        if (keys.isEmpty()) {
            throw new InvalidHeader(
                    "no-signing-key",
                    "this service has no signing key; set " + Keys.VARIABLE + " to the value that its callers use");
        }
        require(
                !value.contains(","),
                "the Concordat-Transaction header must appear only once; check the proxies in front of this service");

        String[] parts = value.split(SignedHeader.SEPARATOR, 2);
        for (Keys.Key key : keys.all()) {
            if (parts.length == 2 && key.verifies(requestMessage(method, parts[0]), parts[1])) {
                return parse(parts[0], parts[1], key, now);
            }
        }
        throw new InvalidHeader(
                "invalid-header",
                "the Concordat-Transaction header has no valid signature. The first key in the sender's "
                        + Keys.VARIABLE
                        + " must be one of this service's keys, and no gateway or redirect may change the method. If a "
                        + "gateway copied the header to a subrequest, set this route's incoming to ignore; its writes "
                        + "then commit independently");
    }

    /**
     * Returns the text to sign. It includes the HTTP method, so the signature is invalid if a gateway copies the header
     * from a POST request to a GET subrequest.
     */
    static String requestMessage(String method, String content) {
        return "concordat-request\n" + method + "\n" + content;
    }

    private static SignedHeader parse(String content, String signature, Keys.Key key, long now) {
        Map<String, String> parts = parameters(content);
        List<Ticket> tickets = parts.containsKey("hold") ? Ticket.parseAll(parts.get("hold")) : null;
        End end = parts.containsKey("end")
                ? End.valueOf(parameter(parts, "end", END).toUpperCase(Locale.ROOT))
                : null;
        require(
                end == null || tickets != null,
                "the Concordat-Transaction header is malformed: the end parameter requires the hold parameter");
        return new SignedHeader(terms(content.split(";", 2)[0], parts, now), tickets, end, content, signature, key);
    }

    /** Parses the known parameters of a request or response header. Throws IllegalArgumentException on duplicates. */
    static Map<String, String> parameters(String content) {
        Map<String, String> parameters = new HashMap<>();
        Arrays.stream(content.split(";", -1))
                .skip(1)
                .map(part -> part.split("=", 2))
                .filter(pair -> KNOWN_PARAMETERS.contains(pair[0]))
                .forEach(pair -> require(
                        parameters.put(pair[0], pair.length == 2 ? pair[1] : "") == null,
                        "the Concordat-Transaction header is malformed: it repeats " + pair[0]));
        return parameters;
    }

    /** Parses the run's identity and limits, and checks that the header is valid at the Unix time {@code now}. */
    private static Terms terms(String run, Map<String, String> parts, long now) {
        Matcher name = NAME.matcher(run);
        require(name.matches(), "the Concordat-Transaction header is malformed: it must start with ID:RUN");
        parameter(parts, "call", CALL);

        // No run lasts longer than MAX_TIMEOUT, so also reject a header that expires more than MAX_TIMEOUT from now.
        long expires = Long.parseLong(parameter(parts, "expires", NUMBER));
        long validFrom = expires - Terms.MAX_TIMEOUT - Terms.DEBUG_ALLOWANCE - CLOCK_SKEW;
        long validUntil = expires + CLOCK_SKEW;
        require(
                validFrom <= now && now < validUntil,
                "the Concordat-Transaction header has expired or is not valid yet. The clocks of the caller and the"
                        + " service may differ by at most 30 s."
                        + " If the caller has CONCORDAT_DEBUG_TIMEOUTS, the service needs it too");

        long timeout = millis(parts, "timeout");
        String began = parts.getOrDefault("began", "");
        return new Terms(
                        name.group(1),
                        name.group(2),
                        timeout,
                        millis(parts, "lock-timeout"),
                        expires,
                        Waits.parse(parts.get("waits")),
                        NUMBER.matcher(began).matches() ? Long.parseLong(began) : expires - timeout,
                        parts.containsKey("serializable"))
                .limit(validUntil - now);
    }

    private static long millis(Map<String, String> parts, String name) {
        long millis = Long.parseLong(parameter(parts, name, NUMBER));
        require(
                millis >= 1 && millis <= Terms.MAX_TIMEOUT + Terms.DEBUG_ALLOWANCE,
                "the Concordat-Transaction header is malformed: its " + name + " must be 1 to 60000 ms");
        return millis;
    }

    private static String parameter(Map<String, String> parts, String name, Pattern form) {
        String value = parts.getOrDefault(name, "");
        require(
                form.matcher(value).matches(),
                "the Concordat-Transaction header is malformed: it needs one valid " + name);
        return value;
    }

    private static void require(boolean condition, String otherwise) {
        if (!condition) {
            throw new InvalidHeader("invalid-header", otherwise);
        }
    }
}
