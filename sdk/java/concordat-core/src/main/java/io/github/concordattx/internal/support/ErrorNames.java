package io.github.concordattx.internal.support;

import java.util.function.BiConsumer;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Joins the name and the text of an error. The name is the heading of an entry in docs/reference/errors.md. It is an
 * argument wherever an error is created, and users see it in brackets at the end of the message.
 */
public final class ErrorNames {
    public static final String NAME = "[a-z0-9-]{1,48}";

    private static final Pattern SUFFIX = Pattern.compile(" \\[(" + NAME + ")]\\z");

    /** The two parts of a message. The name is "" if there is none. */
    public record Parts(String name, String text) {}

    private static volatile BiConsumer<RuntimeException, String> setter;

    private ErrorNames() {}

    /** Returns the message that users see. An empty name adds nothing to the text. */
    public static String message(String name, String text) {
        return name.isEmpty() ? text : text + " [" + name + "]";
    }

    /**
     * Splits a message that comes from another program: a routine of the database, or a user of the public API, such as
     * an adapter.
     */
    public static Parts parse(String message) {
        Matcher suffix = SUFFIX.matcher(message);
        return suffix.find()
                ? new Parts(suffix.group(1), message.substring(0, suffix.start()))
                : new Parts("", message);
    }

    /** Stores the name in a ConcordatException, whose public constructors have no parameter for it. */
    public static <E extends RuntimeException> E named(String name, E exception) {
        setter.accept(exception, name);
        return exception;
    }

    /** Gives {@link #named} access to the private field. ConcordatException calls this before it has any instance. */
    public static void useSetter(BiConsumer<RuntimeException, String> ofException) {
        setter = ofException;
    }
}
