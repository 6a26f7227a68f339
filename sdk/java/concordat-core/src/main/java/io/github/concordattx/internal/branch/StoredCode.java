package io.github.concordattx.internal.branch;

import java.util.regex.Pattern;

/**
 * What begin_branch reports about the routines, views and triggers of MariaDB or MySQL. Their queries do not show in
 * the text of the statement that reaches them. A pattern is null if there is no such code.
 *
 * @param locking matches the names of the functions and views that lock rows
 * @param reading matches the routines, and the tables with triggers, that read from the snapshot
 * @param gaps matches those that rely on the gap locks of REPEATABLE READ
 */
public record StoredCode(Pattern locking, Pattern reading, Pattern gaps) {
    public static final StoredCode NONE = new StoredCode(null, null, null);

    /** Parses what follows the receipt. It takes the patterns of {@code earlier} that have not changed. */
    public static StoredCode parse(String patterns, StoredCode earlier) {
        String[] fields = (patterns + "\t\t").split("\t", -1);
        return new StoredCode(
                compile(fields[0], earlier.locking),
                compile(fields[1], earlier.reading),
                compile(fields[2], earlier.gaps));
    }

    static Pattern compile(String source, Pattern earlier) {
        if (source == null || source.isEmpty()) {
            return null;
        }
        return earlier != null && earlier.pattern().equals(source)
                ? earlier
                : Pattern.compile(source, Pattern.CASE_INSENSITIVE | Pattern.UNICODE_CASE);
    }

    public boolean locks(String sql) {
        return locking != null && locking.matcher(sql).find();
    }
}
