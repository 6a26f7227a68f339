package io.github.concordattx;

import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.security.MessageDigest;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;

/**
 * The secret keys that callers and services share. The sender of a transaction header decides whether a request's
 * writes commit, so a service joins only transactions that are signed with one of these.
 *
 * <p>The first key signs requests, and every key verifies them, which allows rotation.
 */
public final class SigningKeys {
    static final String VARIABLE = "CONCORDAT_SIGNING_KEYS";

    final List<Key> keys;

    private SigningKeys(List<Key> keys) {
        this.keys = keys;
    }

    /** Returns the keys in {@code CONCORDAT_SIGNING_KEYS}, as {@link #parse} does. */
    public static SigningKeys fromEnvironment() {
        return parse(System.getenv(VARIABLE));
    }

    /**
     * Parses keys that are separated by commas. Null or a blank text means no key: a service then refuses every
     * transaction, and a caller can use only its own databases.
     *
     * @throws IllegalArgumentException unless each key is at least 32 printable ASCII characters
     */
    public static SigningKeys parse(String text) {
        if (text == null || text.isBlank()) {
            return new SigningKeys(List.of());
        }
        return new SigningKeys(Arrays.stream(text.split(",", -1))
                .map(String::strip)
                .map(Key::new)
                .toList());
    }

    /** One key. It is not a record, whose toString would print the secret. */
    static final class Key {
        private static final String ALGORITHM = "HmacSHA256";

        private final SecretKeySpec secret;

        private Key(String text) {
            if (!text.matches("\\p{Print}{32,}")) {
                throw new IllegalArgumentException("each key in " + VARIABLE + " must be at least 32 printable ASCII"
                        + " characters; create one with `openssl rand -hex 32`");
            }
            secret = new SecretKeySpec(text.getBytes(StandardCharsets.US_ASCII), ALGORITHM);
        }

        String sign(String message) {
            try {
                Mac mac = Mac.getInstance(ALGORITHM);
                mac.init(secret);
                return HexFormat.of().formatHex(mac.doFinal(message.getBytes(StandardCharsets.UTF_8)));
            } catch (GeneralSecurityException e) {
                throw new IllegalStateException("the JVM cannot compute " + ALGORITHM, e);
            }
        }

        /** Compares in constant time, so that the time of a refusal tells nothing about the right signature. */
        boolean verifies(String message, String signature) {
            return MessageDigest.isEqual(
                    sign(message).getBytes(StandardCharsets.UTF_8), signature.getBytes(StandardCharsets.UTF_8));
        }
    }
}
