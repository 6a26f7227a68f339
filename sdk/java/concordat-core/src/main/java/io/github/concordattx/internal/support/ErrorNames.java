package io.github.concordattx.internal.support;

import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Reads and moves the names of errors. A message ends with its error's name in brackets, which is the heading of an
 * entry in docs/reference/errors.md. The name is part of the message's literal. Code that embeds or extends a message
 * uses these methods, so that the result ends with exactly one name.
 */
public final class ErrorNames {
    public static final String NAME = "[a-z0-9-]{1,48}";

    private static final Pattern SUFFIX = Pattern.compile(" \\[(" + NAME + ")]\\z");

    private ErrorNames() {}

    /** Returns the name that ends one of the library's own messages, or "". */
    public static String in(String message) {
        Matcher suffix = SUFFIX.matcher(message);
        return suffix.find() ? suffix.group(1) : "";
    }

    public static String unnamed(String message) {
        return SUFFIX.matcher(message).replaceFirst("");
    }

    /** Adds text to a message, before its name. */
    public static String extended(String message, String text) {
        String words = unnamed(message);
        return words + text + message.substring(words.length());
    }

    /** Gives a message the name of its cause, whose text it may quote. An empty name changes nothing. */
    public static String renamed(String message, String name) {
        String suffix = " [" + name + "]";
        return name.isEmpty() ? message : unnamed(message).replace(suffix, "") + suffix;
    }
}
