package io.github.concordattx;

import io.github.concordattx.internal.wire.Keys;

/**
 * The secret keys shared by callers and services. The sender of a transaction header controls whether the request's
 * writes commit, so a service joins only transactions signed with one of these keys.
 *
 * <p>To allow key rotation, requests are signed with the first key and verified against all keys.
 */
public final class SigningKeys {
    final Keys keys;

    private SigningKeys(Keys keys) {
        this.keys = keys;
    }

    /** Reads the keys from {@code CONCORDAT_SIGNING_KEYS}, in the format that {@link #parse} accepts. */
    public static SigningKeys fromEnvironment() {
        return parse(System.getenv(Keys.VARIABLE));
    }

    /**
     * Parses a comma-separated list of keys. A null or blank string yields no keys, in which case a service refuses
     * every transaction and a caller can use only its own databases.
     *
     * @throws IllegalArgumentException unless every key consists of at least 32 printable ASCII characters
     */
    public static SigningKeys parse(String text) {
        return new SigningKeys(Keys.parse(text));
    }
}
