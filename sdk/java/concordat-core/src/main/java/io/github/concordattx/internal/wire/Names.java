package io.github.concordattx.internal.wire;

import java.security.SecureRandom;
import java.util.regex.Pattern;

/** Validates transaction ids, and generates the random parts of the identifiers used in headers. */
public final class Names {
    private static final Pattern ID = Pattern.compile(Receipt.ID);
    static final SecureRandom RANDOM = new SecureRandom();
    private static final String LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789";

    private Names() {}

    public static boolean isId(String text) {
        return ID.matcher(text).matches();
    }

    public static String checkId(String id) {
        if (!isId(id)) {
            throw new IllegalArgumentException(
                    "id must be 1 to 48 characters from [A-Za-z0-9._-], and not only dots: \"" + id + "\"");
        }
        return id;
    }

    public static String random(int length) {
        byte[] bytes = new byte[length];
        RANDOM.nextBytes(bytes);
        StringBuilder text = new StringBuilder(length);
        for (byte b : bytes) {
            text.append(LETTERS.charAt((b & 0xff) % LETTERS.length()));
        }
        return text.toString();
    }
}
