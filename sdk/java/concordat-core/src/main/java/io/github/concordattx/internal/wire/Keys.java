package io.github.concordattx.internal.wire;

import io.github.concordattx.internal.support.ErrorNames;
import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.security.MessageDigest;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;

/** The secret keys shared by callers and services. The first key signs requests, and any key can verify them. */
public final class Keys {
    public static final String VARIABLE = "CONCORDAT_SIGNING_KEYS";

    private final List<Key> keys;

    private Keys(List<Key> keys) {
        this.keys = keys;
    }

    /** Parses a comma-separated list of keys. A null or blank string yields no keys. */
    public static Keys parse(String text) {
        if (text == null || text.isBlank()) {
            return new Keys(List.of());
        }
        return new Keys(Arrays.stream(text.split(",", -1))
                .map(key -> key.replace("\uFEFF", "").strip())
                .map(Key::new)
                .toList());
    }

    public boolean isEmpty() {
        return keys.isEmpty();
    }

    /** Returns the key that signs requests. */
    public Key first() {
        return keys.get(0);
    }

    List<Key> all() {
        return keys;
    }

    /** A single key. This is deliberately not a record, whose generated toString could expose the secret. */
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
                throw new IllegalStateException(
                        ErrorNames.message("internal-error", "the JVM cannot compute " + ALGORITHM), e);
            }
        }

        /** Verifies a signature in constant time, to prevent timing attacks. */
        boolean verifies(String message, String signature) {
            return MessageDigest.isEqual(
                    sign(message).getBytes(StandardCharsets.UTF_8), signature.getBytes(StandardCharsets.UTF_8));
        }
    }
}
