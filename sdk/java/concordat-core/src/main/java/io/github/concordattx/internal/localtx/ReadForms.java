package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.ReadText;
import io.github.concordattx.internal.localtx.SqlTokens.Located;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Set;

/** Rewrites a plain read into the form with which its database tests whether the result could be stale. */
final class ReadForms {
    private ReadForms() {}

    static ReadText of(String sql, Set<String> names, boolean mysql) {
        List<Located> tokens = SqlTokens.locate(sql, mysql).stream()
                .filter(token -> !token.is(";"))
                .toList();
        int placeholders = (int) tokens.stream().filter(token -> token.is("?")).count();
        return mysql
                ? new ReadText(names, placeholders, null, cutAfterQueries(sql, tokens))
                : new ReadText(names, placeholders, numbered(sql, tokens), List.of());
    }

    /** Replaces JDBC's placeholders with the server's. Returns null if the read has one of JDBC's escapes in braces. */
    private static String numbered(String sql, List<Located> tokens) {
        StringBuilder result = new StringBuilder();
        int copied = tokens.getFirst().start();
        int number = 0;
        for (Located token : tokens) {
            if (token.is("{")) {
                return null;
            }
            if (token.is("?") || token.is("??")) {
                result.append(sql, copied, token.start()).append(token.is("?") ? "$" + ++number : "?");
                copied = token.end();
            }
        }
        return result.append(sql, copied, tokens.getLast().end()).toString();
    }

    /** Cuts the text after the statement and after each subquery, because a locking clause covers only its own query. */
    private static List<String> cutAfterQueries(String sql, List<Located> tokens) {
        List<String> pieces = new ArrayList<>();
        Deque<Boolean> enclosesQuery = new ArrayDeque<>();
        int copied = 0;
        for (int i = 0; i < tokens.size(); i++) {
            if (tokens.get(i).is("(")) {
                enclosesQuery.push(beginsQuery(tokens, i + 1));
            } else if (tokens.get(i).is(")") && !enclosesQuery.isEmpty() && enclosesQuery.pop()) {
                pieces.add(sql.substring(copied, tokens.get(i - 1).end()));
                copied = tokens.get(i - 1).end();
            }
        }
        if (beginsQuery(tokens, 0)) {
            pieces.add(sql.substring(copied, tokens.getLast().end()));
            copied = tokens.getLast().end();
        }
        pieces.add(sql.substring(copied));
        return pieces;
    }

    private static boolean beginsQuery(List<Located> tokens, int index) {
        return index < tokens.size()
                && (tokens.get(index).is("select") || tokens.get(index).is("with"));
    }
}
