package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.localtx.SqlTokens.Kind;
import io.github.concordattx.internal.localtx.SqlTokens.Reading;
import io.github.concordattx.internal.localtx.SqlTokens.Token;
import java.util.List;
import java.util.Map;

/**
 * Tokenizes SQL as the server will. Whether a backslash keeps a quote from ending a string depends on the session's
 * mode. The text itself usually tells, because it is valid SQL in only one mode. Otherwise the library asks the server.
 * See "Statement scanning" in {@code docs/design/libraries/localtx.md}.
 */
final class SqlReader {
    // Each escaping lists the quotes within which a backslash is an escape character. The default is first.
    private static final List<String> POSTGRES_ESCAPINGS = List.of("", "'");
    private static final List<String> MYSQL_ESCAPINGS = List.of("'\"", "'", "");

    /** How much of a text a server could execute. */
    private enum Validity {
        NOTHING,
        /** The statements before a syntax error. */
        PART,
        ALL
    }

    private final boolean mysql;
    private final List<String> escapings;
    private boolean needsMode;
    private boolean mayHideWrite;

    /** {@code mode} is the value of sql_mode or standard_conforming_strings, or null if it is not known. */
    SqlReader(boolean mysql, String mode) {
        this.mysql = mysql;
        if (mode == null) {
            escapings = mysql ? MYSQL_ESCAPINGS : POSTGRES_ESCAPINGS;
        } else if (mode.equals("on") || mode.contains("NO_BACKSLASH_ESCAPES")) {
            escapings = List.of("");
        } else {
            escapings = List.of(mode.equals("off") || mode.contains("ANSI_QUOTES") ? "'" : "'\"");
        }
    }

    /** Returns whether a text had several readings, and got the likeliest. */
    boolean needsMode() {
        return needsMode;
    }

    /** Returns whether a text was invalid, unless one of its statements changes the mode for the next. */
    boolean mayHideWrite() {
        return mayHideWrite;
    }

    List<Token> read(String sql, Map<Integer, String> parameters) {
        String usual = escapings.get(0);
        Reading first = SqlTokens.of(sql, mysql, usual, parameters);
        List<Token> best = first.tokens();
        if (first.disputedQuotes().isEmpty()) {
            return best;
        }

        Validity bestValidity = validity(best);
        for (String escaping : escapings) {
            if (first.disputedQuotes().chars().allMatch(q -> (escaping.indexOf(q) < 0) == (usual.indexOf(q) < 0))) {
                continue;
            }
            List<Token> other = SqlTokens.of(sql, mysql, escaping, parameters).tokens();
            Validity validity = validity(other);
            needsMode |= validity != Validity.NOTHING && bestValidity != Validity.NOTHING;
            if (validity.compareTo(bestValidity) > 0) {
                best = other;
                bestValidity = validity;
            }
        }
        mayHideWrite |= bestValidity != Validity.ALL;
        return best;
    }

    /** Looks for the signs of a wrong escaping: a string without an end, or a backslash outside a string. */
    private static Validity validity(List<Token> tokens) {
        Validity result = Validity.NOTHING;
        for (int i = 0; i < tokens.size(); i++) {
            Token token = tokens.get(i);

            // In MariaDB, a backslash and an N mean NULL.
            boolean precedesN =
                    i + 1 < tokens.size() && tokens.get(i + 1).syntax().equals("n");
            if (token.kind() == Kind.UNCLOSED || (token.syntax().equals("\\") && !precedesN)) {
                return result;
            }
            if (token.syntax().equals(";")) {
                result = Validity.PART;
            }
        }
        return Validity.ALL;
    }
}
