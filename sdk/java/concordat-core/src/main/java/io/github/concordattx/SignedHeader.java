package io.github.concordattx;

import java.util.List;
import java.util.Optional;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** The transaction header of one call. It also signs and verifies the response, which is thus bound to this call. */
record SignedHeader(Terms terms, String content, String signature, SigningKeys.Key key) {
    private static final long CLOCK_SKEW = 30_000;
    private static final String SEPARATOR = ";sig=";
    private static final String REQUEST_PREFIX = "concordat-request\n";
    private static final Pattern NAME = Pattern.compile("(" + Receipt.ID + "):(" + Receipt.RUN + ")");
    private static final Pattern NUMBER = Pattern.compile("[0-9]{1,15}");
    private static final Pattern CALL = Pattern.compile("[A-Za-z0-9]{16}");

    static SignedHeader sign(Terms terms, SigningKeys.Key key) {
        String content = terms.id() + ":" + terms.run() + ";timeout=" + terms.timeout() + ";lock-timeout="
                + terms.lockTimeout() + ";expires=" + terms.expires() + ";call=" + Transaction.random(16);
        return new SignedHeader(terms, content, key.sign(REQUEST_PREFIX + content), key);
    }

    /** Throws IllegalArgumentException, with advice for the sender, unless the header is valid at this time. */
    static SignedHeader verify(String value, SigningKeys keys, long now) {
        require(!keys.keys.isEmpty(), "this service has no key; set " + SigningKeys.VARIABLE + " as in its callers");
        require(!value.contains(","), "its header is repeated; check the proxies in front of this service");

        String[] parts = value.split(SEPARATOR, 2);
        for (SigningKeys.Key key : keys.keys) {
            if (parts.length == 2 && key.verifies(REQUEST_PREFIX + parts[0], parts[1])) {
                return new SignedHeader(parse(parts[0], now), parts[0], parts[1], key);
            }
        }
        throw new IllegalArgumentException("its header has no valid signature. The first key in the sender's "
                + SigningKeys.VARIABLE + " must be one of this service's keys");
    }

    private static Terms parse(String content, long now) {
        List<String> parts = List.of(content.split(";", -1));
        Matcher name = NAME.matcher(parts.get(0));
        require(name.matches(), "its header must start with ID:RUN");
        parameter(parts, "call", CALL);

        long expires = Long.parseLong(parameter(parts, "expires", NUMBER));
        long validFrom = expires - Terms.MAX_TIMEOUT - CLOCK_SKEW;
        long validUntil = expires + CLOCK_SKEW;
        require(
                validFrom <= now && now < validUntil,
                "its header has expired or is not valid yet. The clocks of caller and service may differ by 30 s");

        return new Terms(name.group(1), name.group(2), millis(parts, "timeout"), millis(parts, "lock-timeout"), expires)
                .limit(validUntil - now);
    }

    private static long millis(List<String> parts, String name) {
        long millis = Long.parseLong(parameter(parts, name, NUMBER));
        require(millis >= 1 && millis <= Terms.MAX_TIMEOUT, "its " + name + " must be 1 to 60000 ms");
        return millis;
    }

    private static String parameter(List<String> parts, String name, Pattern form) {
        String prefix = name + "=";
        List<String> values = parts.stream()
                .filter(part -> part.startsWith(prefix))
                .map(part -> part.substring(prefix.length()))
                .toList();
        require(values.size() == 1 && form.matcher(values.get(0)).matches(), "its header needs one valid " + name);
        return values.get(0);
    }

    private static void require(boolean condition, String otherwise) {
        if (!condition) {
            throw new IllegalArgumentException(otherwise);
        }
    }

    String value() {
        return content + SEPARATOR + signature;
    }

    String signResponse(String receipts) {
        return receipts + SEPARATOR + key.sign(responseMessage(receipts));
    }

    /** Returns a receipts header without its signature, or nothing if it was not signed for this call. */
    Optional<String> verifyResponse(String value) {
        String[] parts = value.split(SEPARATOR, 2);
        boolean valid = parts.length == 2 && key.verifies(responseMessage(parts[0]), parts[1]);
        return valid ? Optional.of(parts[0]) : Optional.empty();
    }

    private String responseMessage(String receipts) {
        return "concordat-response\n" + signature + "\n" + receipts;
    }
}
