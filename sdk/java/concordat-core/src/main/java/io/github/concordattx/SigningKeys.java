package io.github.concordattx;

import io.github.concordattx.internal.wire.Keys;

/**
 * The secret keys that callers and services share. The sender of a transaction header decides whether a request's
 * writes commit, so a service joins only transactions that are signed with one of these.
 *
 * <p>The first key signs requests, and every key verifies them, which allows rotation.
 */
public final class SigningKeys {
    final Keys keys;

    private SigningKeys(Keys keys) {
        this.keys = keys;
    }

    /** Returns the keys in {@code CONCORDAT_SIGNING_KEYS}, as {@link #parse} does. */
    public static SigningKeys fromEnvironment() {
        return parse(System.getenv(Keys.VARIABLE));
    }

    /**
     * Parses keys that are separated by commas. Null or a blank text means no key: a service then refuses every
     * transaction, and a caller can use only its own databases.
     *
     * @throws IllegalArgumentException unless each key is at least 32 printable ASCII characters
     */
    public static SigningKeys parse(String text) {
        return new SigningKeys(Keys.parse(text));
    }
}
