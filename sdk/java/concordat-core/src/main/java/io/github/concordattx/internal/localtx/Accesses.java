package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.SqlText.Access;
import io.github.concordattx.internal.branch.StoredCode;
import io.github.concordattx.internal.localtx.SqlTokens.Kind;
import io.github.concordattx.internal.localtx.SqlTokens.Token;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.function.Supplier;
import java.util.regex.Pattern;

/** Finds how a statement of MariaDB or MySQL reaches rows, as specified by {@code sdk/testdata/accesses.json}. */
final class Accesses {
    private static final Set<String> WITHOUT_ROWS = Set.of("show", "get", "use", "savepoint", "release", "rollback");
    private static final Set<String> QUERIES = Set.of("select", "with", "values", "table", "do", "set");
    /** The words that end the list of tables in an UPDATE or DELETE. */
    private static final Set<String> AFTER_TABLES = Set.of("set", "where", "order", "returning");
    /** The words that may precede a parenthesis in a query that reads no table. */
    private static final Set<String> TABLELESS = Set.of(
            "connection_id",
            "database",
            "found_rows",
            "last_insert_id",
            "lastval",
            "nextval",
            "now",
            "row_count",
            "select",
            "version");

    private Accesses() {}

    static List<Access> of(List<Token> statement) {
        // Skip parentheses and JDBC escapes.
        List<Token> tokens = statement.stream()
                .dropWhile(token -> token.kind() == Kind.SYMBOL)
                .toList();
        List<String> words = tokens.stream().map(Token::syntax).toList();
        if (words.isEmpty() || WITHOUT_ROWS.contains(words.get(0))) {
            return List.of();
        }

        String verb = words.get(0);
        boolean nests = words.lastIndexOf("select") > 0 || words.lastIndexOf("table") > 0;
        boolean joins = nests || words.contains("join") || words.contains("straight_join");
        if (verb.equals("insert") || verb.equals("replace")) {
            return List.of(joins ? Access.JOIN : Access.INSERT);
        }
        if (verb.equals("update") || verb.equals("delete")) {
            boolean listsTables = words.stream()
                    .takeWhile(word -> !AFTER_TABLES.contains(word))
                    .anyMatch(","::equals);
            return List.of(joins || listsTables ? Access.JOIN : Access.SEARCH);
        }
        if (verb.equals("with") && (has(words, ")", "update") || has(words, ")", "delete"))) {
            return List.of(Access.JOIN);
        }

        boolean isQuery = QUERIES.contains(verb) && Collections.indexOfSubList(words, List.of("set", "statement")) != 0;
        boolean locks = has(words, "for", "update") || has(words, "for", "share") || has(words, "in", "share", "mode");
        if (!isQuery || (locks && nests)) { // FOR UPDATE does not extend to a subquery.
            return List.of(Access.READ, Access.LOCK);
        }
        if (locks) {
            return List.of(Access.LOCK);
        }
        boolean readsTable = words.contains("from") || words.contains("table") || mayCallStoredFunction(tokens);
        return readsTable ? List.of(Access.READ) : List.of();
    }

    /** Adds the accesses of the routines, views and triggers that the SQL may reach. */
    static SqlText withStoredCode(SqlText text, StoredCode code, Supplier<Outline> outlines) {
        boolean reads = false;
        boolean joins;
        if (text.has(SqlText.Trait.WRITE) && (code.reading() != null || code.gaps() != null)) {
            Outline outline = outlines.get();
            Collection<String> tables = text.accesses().contains(Access.JOIN)
                    ? outline.names()
                    : outline.targets().stream().map(Outline.Target::table).toList();
            reads = reaches(code.reading(), outline, tables);
            joins = reaches(code.gaps(), outline, tables);
        } else {
            joins = code.gaps() != null && code.gaps().matcher(text.sql()).find();
        }
        boolean locks = !joins && code.locks(text.sql());
        if (!reads && !joins && !locks) {
            return text;
        }

        List<Access> accesses = new ArrayList<>(text.accesses());
        if (reads && !accesses.contains(Access.READ)) {
            accesses.add(Access.READ);
        }
        if (joins && !accesses.contains(Access.JOIN)) {
            accesses.add(Access.JOIN);
        }
        if (locks && !accesses.contains(Access.LOCK)) {
            accesses.add(Access.LOCK);
        }
        return text.withAccesses(accesses);
    }

    private static boolean reaches(Pattern code, Outline outline, Collection<String> tables) {
        return code != null
                && (code.matcher(outline.withoutStrings()).find()
                        || tables.stream().anyMatch(code.asPredicate()));
    }

    private static boolean has(List<String> words, String... phrase) {
        return Collections.indexOfSubList(words, List.of(phrase)) >= 0;
    }

    private static boolean mayCallStoredFunction(List<Token> tokens) {
        for (int i = 0; i + 1 < tokens.size(); i++) {
            Token token = tokens.get(i);
            boolean isCall =
                    !token.name().isEmpty() && tokens.get(i + 1).syntax().equals("(");
            boolean isQualified = i > 0 && tokens.get(i - 1).syntax().equals(".");
            if (isCall && (isQualified || !TABLELESS.contains(token.syntax()))) {
                return true;
            }
        }
        return false;
    }
}
