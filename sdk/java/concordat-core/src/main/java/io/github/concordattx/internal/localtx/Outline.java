package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.ReadText;
import java.util.List;
import java.util.Set;

/**
 * The names in an SQL string and its shape, as specified by {@code sdk/testdata/read-waits.json}.
 *
 * @param shape a digest of the text without comments and constants, and with each list of values reduced to one
 * @param names every word and identifier, in lower case
 * @param hasSubquery whether the text has more than one SELECT
 * @param targets the tables that the text writes to
 * @param read null unless the text is a single plain read
 * @param withoutStrings the text without its comments and string constants, unless it is a plain read
 */
public record Outline(
        String shape,
        Set<String> names,
        boolean hasFrom,
        boolean hasSubquery,
        List<Target> targets,
        ReadText read,
        String withoutStrings) {
    /**
     * A table that a statement writes to.
     *
     * @param spelling the name as the database resolves it, with any qualifier and quotes
     * @param table its last part, without quotes and in lower case
     */
    public record Target(String spelling, String table) {}
}
