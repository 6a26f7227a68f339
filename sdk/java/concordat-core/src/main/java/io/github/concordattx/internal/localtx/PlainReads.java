package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.localtx.SqlTokens.Kind;
import io.github.concordattx.internal.localtx.SqlTokens.Token;
import java.util.List;
import java.util.Set;

/**
 * Recognizes <em>plain reads</em>: queries that have no visible side effects and call only harmless built-in
 * functions. Consecutive plain reads can share one savepoint, which saves round trips; see {@link SharedReads}. The
 * rules are specified by {@code sdk/testdata/plain-reads.json}.
 */
final class PlainReads {
    /** The keywords and built-in functions allowed before a parenthesis. Other functions may have side effects. */
    static final Set<String> WORDS = Set.of("""
            abs all and any array array_agg as avg between bool_and bool_or by case cast char character coalesce
            concat count cube date_trunc decimal dense_rank distinct else escape except exists extract filter from
            greatest group grouping having ilike in intersect join json_agg json_build_array json_build_object
            jsonb_agg jsonb_build_array jsonb_build_object lateral least length like limit lower materialized max min
            not now nullif numeric offset on or over plainto_tsquery rank rollup round row row_number select sets
            setweight some statement_timestamp string_agg substring sum then timestamp to_json to_jsonb to_tsquery
            to_tsvector trim ts_rank union unnest upper using values varchar varying websearch_to_tsquery when where
            with zone
            """.split("\\s+"));

    /** The same for MariaDB and MySQL. */
    static final Set<String> MYSQL_WORDS = Set.of("""
            abs against all and any as avg between bin_to_uuid binary by case cast ceil char char_length coalesce
            concat concat_ws convert convert_tz count curdate current_date current_timestamp date date_add date_format
            date_sub datediff datetime day decimal dense_rank distinct else escape except exists extract field
            find_in_set floor from from_unixtime greatest group_concat having hex if ifnull in index instr intersect
            isnull join json_array json_arrayagg json_contains json_extract json_length json_object json_unquote key
            lateral least left length like limit locate lower match max min month not now nullif on or over partition
            rank replace right round row row_number select some substr substring sum then timestamp timestampdiff trim
            unhex union unix_timestamp upper using utc_timestamp uuid_to_bin when where year
            """.split("\\s+"));

    private static final Set<String> COMMANDS = Set.of("select", "with", "values", "table");

    private PlainReads() {}

    /**
     * Returns whether a statement has the syntax of a plain read. The scanner checks separately for other effects, such
     * as locking rows.
     */
    static boolean matches(List<Token> statement) {
        return isQuery(statement) && onlyCalls(WORDS, statement);
    }

    /** Like {@link #matches}. A variable may be assigned to, and no schema holds the built-in functions. */
    static boolean matchesInMysql(List<Token> statement) {
        return isQuery(statement)
                && onlyCalls(MYSQL_WORDS, statement)
                && statement.stream()
                        .map(Token::syntax)
                        .noneMatch(word -> word.equals("@") || word.equals("pg_catalog"));
    }

    private static boolean isQuery(List<Token> statement) {
        int first = 0;
        while (syntax(statement, first).equals("(")) {
            first++;
        }
        if (!COMMANDS.contains(syntax(statement, first))) {
            return false;
        }

        for (Token token : statement) {
            if (token.syntax().equals("into")) { // SELECT INTO stores its result.
                return false;
            }
        }
        return true;
    }

    /** Returns whether every name before a parenthesis is one of the given words. */
    static boolean onlyCalls(Set<String> words, List<Token> statement) {
        for (int i = 0; i < statement.size(); i++) {
            boolean isCall = syntax(statement, i + 1).equals("(")
                    && !statement.get(i).name().isEmpty();
            if (isCall && !isBuiltIn(words, statement, i)) {
                return false;
            }
        }
        return true;
    }

    /**
     * Accepts {@code count} and {@code pg_catalog.count}, but not {@code app.count}, which the application may have
     * defined.
     */
    private static boolean isBuiltIn(Set<String> words, List<Token> statement, int index) {
        Token name = statement.get(index);
        boolean isQualified = syntax(statement, index - 1).equals(".");
        boolean isInCatalog = syntax(statement, index - 2).equals("pg_catalog")
                && !syntax(statement, index - 3).equals(".");
        return name.kind() == Kind.WORD && words.contains(name.text()) && (!isQualified || isInCatalog);
    }

    /** Returns the keyword or symbol at an index, or "" if the token is quoted or the index is out of range. */
    private static String syntax(List<Token> statement, int index) {
        return index >= 0 && index < statement.size() ? statement.get(index).syntax() : "";
    }
}
