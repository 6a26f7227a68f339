package io.github.concordattx.internal.localtx;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Tokenizes SQL according to the database's lexical rules, so that text in literals and comments is not mistaken for
 * keywords.
 */
final class SqlTokens {
    /** The delimiter of a PostgreSQL dollar-quoted string, such as {@code $$} or {@code $body$}. */
    private static final Pattern DOLLAR_QUOTE = Pattern.compile("\\$(?![0-9])[\\w\\P{ASCII}]*+\\$");
    /** The start of a MySQL or MariaDB executable comment. The server runs its contents, so they are scanned as SQL. */
    private static final Pattern EXECUTABLE_COMMENT = Pattern.compile("/\\*M?![0-9]*");

    private static final Pattern ARGUMENTS = Pattern.compile("\\s*\\(");

    public enum Kind {
        WORD,
        QUOTED_NAME,
        LITERAL,
        SYMBOL,
        /** The rest of the text, after a quote without a partner. */
        UNCLOSED
    }

    /** The tokens of a text, and the quotes that follow a backslash whose meaning depends on the session's mode. */
    record Reading(List<Token> tokens, String disputedQuotes) {}

    /** A token. Its text excludes any quotes, and unquoted words are converted to lower case. */
    public record Token(Kind kind, String text) {
        static final Token NONE = new Token(Kind.SYMBOL, "");

        /** Returns the text of an unquoted word or a symbol, or "" for any other token. */
        String syntax() {
            return kind == Kind.WORD || kind == Kind.SYMBOL ? text : "";
        }

        /** Returns an identifier in lower case, or "" for anything else. */
        String name() {
            return kind == Kind.WORD || kind == Kind.QUOTED_NAME ? text.toLowerCase(Locale.ROOT) : "";
        }
    }

    /** A token, and the indexes at which it starts and ends in the text. */
    record Located(Token token, int start, int end) {
        boolean is(String syntax) {
            return token.syntax().equals(syntax);
        }
    }

    private final String sql;
    private final boolean mysql;
    private final String escaping;
    private final Map<Integer, String> parameters;
    private final List<Token> tokens = new ArrayList<>();
    /** The indexes of the open parentheses. */
    private final Deque<Integer> opened = new ArrayDeque<>();
    /** The index of the parenthesis that was closed last. */
    private int row;
    /** Constants matter in the arguments of set_config. */
    private boolean constantsMatter;

    private boolean keepsAll;
    private boolean inExecutableComment;
    private String disputedQuotes = "";
    private int position;
    private int placeholders;

    private SqlTokens(String sql, boolean mysql, String escaping, Map<Integer, String> parameters) {
        this.sql = sql;
        this.mysql = mysql;
        this.escaping = escaping;
        this.parameters = parameters;
    }

    /**
     * Tokenizes the SQL. {@code escaping} lists the quotes within which a backslash is an escape character. A
     * placeholder becomes a literal if {@code parameters} has a value for its 1-based index.
     */
    static Reading of(String sql, boolean mysql, String escaping, Map<Integer, String> parameters) {
        SqlTokens scanner = new SqlTokens(sql, mysql, escaping, parameters);
        while (scanner.position < sql.length()) {
            scanner.scan();
        }
        return new Reading(scanner.tokens, scanner.disputedQuotes);
    }

    /** Returns every token with its place, even in a long list. Strings end as they do in the server's default mode. */
    static List<Located> locate(String sql, boolean mysql) {
        SqlTokens scanner = new SqlTokens(sql, mysql, mysql ? "'\"" : "", Map.of());
        scanner.keepsAll = true;
        List<Located> located = new ArrayList<>();
        while (scanner.position < sql.length()) {
            int start = scanner.position;
            scanner.scan();
            if (scanner.tokens.size() > located.size()) {
                located.add(new Located(scanner.tokens.getLast(), start, Math.min(scanner.position, sql.length())));
            }
        }
        return located;
    }

    /** Consumes one token, comment or whitespace character. */
    private void scan() {
        char c = peek(0);
        if (c <= ' ') {
            position++;
        } else if (atLineComment()) {
            while (position < sql.length() && peek(0) != '\n' && (mysql || peek(0) != '\r')) {
                position++;
            }
        } else if (inExecutableComment && at("*/")) {
            inExecutableComment = false;
            position += 2;
        } else if (at("/*")) {
            blockComment();
        } else if (c == '\'' || (mysql && c == '"')) {
            quotedByMode(c);
        } else if (c == (mysql ? '`' : '"')) {
            quoted(Kind.QUOTED_NAME, false);
        } else if (!mysql && (at("E'") || at("e'"))) {
            position++;
            quoted(Kind.LITERAL, true);
        } else if (!mysql && c == '$' && !match(DOLLAR_QUOTE).isEmpty()) {
            dollarQuoted();
        } else if (isWordPart(c)) {
            int start = position;
            while (isWordPart(peek(0))) {
                position++;
            }
            tokens.add(new Token(Kind.WORD, sql.substring(start, position).toLowerCase(Locale.ROOT)));
        } else {
            symbol();
        }
    }

    private boolean atLineComment() {
        return mysql ? at("#") || (at("--") && peek(2) <= ' ') : at("--");
    }

    private void blockComment() {
        String opening = mysql ? match(EXECUTABLE_COMMENT) : "";
        if (!opening.isEmpty()) {
            inExecutableComment = true;
            position += opening.length();
            return;
        }

        position += 2;
        for (int depth = 1; depth > 0 && position < sql.length(); position++) {
            if (at("*/") || (!mysql && at("/*"))) { // Only PostgreSQL nests comments.
                depth += at("*/") ? -1 : 1;
                position++;
            }
        }
    }

    private void quotedByMode(char quote) {
        int start = position;
        quoted(Kind.LITERAL, escaping.indexOf(quote) >= 0);

        String source = sql.substring(start, Math.min(position, sql.length()));
        if (source.indexOf('\\') >= 0
                && disputedQuotes.indexOf(quote) < 0
                && source.replace("\\\\", "").contains("\\" + quote)) {
            disputedQuotes += quote;
        }

        // With ANSI_QUOTES, double quotes enclose a name, which matters only in a call.
        if (quote == '"' && position < sql.length() && !match(ARGUMENTS).isEmpty()) {
            int last = tokens.size() - 1;
            tokens.set(last, new Token(Kind.QUOTED_NAME, tokens.get(last).text()));
        }
    }

    private void quoted(Kind kind, boolean backslashEscapes) {
        char quote = sql.charAt(position++);
        StringBuilder text = new StringBuilder();
        for (; position < sql.length(); position++) {
            if (backslashEscapes && peek(0) == '\\') {
                position++;
                text.append(unescape(peek(0)));
            } else if (peek(0) != quote) {
                text.append(peek(0));
            } else if (peek(1) == quote) {
                position++;
                text.append(quote);
            } else {
                break;
            }
        }
        tokens.add(new Token(position < sql.length() ? kind : Kind.UNCLOSED, text.toString()));
        position++;
    }

    /** Resolves the character after a backslash. Other escapes stay as they are, and no valid name contains them. */
    private static String unescape(char c) {
        return switch (c) {
            case 'n' -> "\n";
            case 'r' -> "\r";
            case 't' -> "\t";
            case '\'', '"', '\\' -> String.valueOf(c);
            default -> "\\" + c;
        };
    }

    private void dollarQuoted() {
        String quote = match(DOLLAR_QUOTE);
        int start = position + quote.length();
        int closing = sql.indexOf(quote, start);
        int end = closing < 0 ? sql.length() : closing;
        tokens.add(new Token(Kind.LITERAL, sql.substring(start, end)));
        position = end + quote.length();
    }

    private void symbol() {
        // In JDBC, ?? is the escape for PostgreSQL's ? operator.
        String symbol = sql.substring(position, position + (at("??") || at("::") || at(":=") ? 2 : 1));
        position += symbol.length();
        String value = symbol.equals("?") ? parameters.get(++placeholders) : null;
        tokens.add(value == null ? new Token(Kind.SYMBOL, symbol) : new Token(Kind.LITERAL, value));

        if (symbol.equals("(")) {
            opened.push(tokens.size() - 1);
            constantsMatter |=
                    tokens.size() > 1 && tokens.get(tokens.size() - 2).name().equals("set_config");
        } else if (symbol.equals(")")) {
            row = opened.isEmpty() ? 0 : opened.pop();
        } else if (symbol.equals(",") && !keepsAll) {
            if (!constantsMatter && repeatsPreviousRow()) {
                tokens.subList(row, tokens.size()).clear();
            }
            SqlValues.Run values = SqlValues.after(sql, position);
            position = values.end();
            placeholders += values.placeholders();
        }
    }

    /** Returns whether the tokens end with a row and a comma, which differ from those before them only in constants. */
    private boolean repeatsPreviousRow() {
        int length = tokens.size() - row;
        if (row < length || !tokens.get(tokens.size() - 2).syntax().equals(")")) {
            return false;
        }

        // From the end, the comparison stops within the shorter row, however deeply the other is nested.
        for (int i = tokens.size() - 1; i >= row; i--) {
            if (!areAlike(tokens.get(i - length), tokens.get(i))) {
                return false;
            }
        }
        return true;
    }

    private static boolean areAlike(Token first, Token second) {
        if (first.equals(second)) {
            return !first.syntax().equals(";");
        }
        return first.kind() == second.kind() && (first.kind() == Kind.LITERAL || (isNumber(first) && isNumber(second)));
    }

    static boolean isNumber(Token token) {
        return token.kind() == Kind.WORD && token.text().chars().allMatch(Character::isDigit);
    }

    private static boolean isWordPart(char c) {
        return c == '_' || c == '$' || c > 127 || Character.isLetterOrDigit(c);
    }

    private char peek(int offset) {
        return position + offset < sql.length() ? sql.charAt(position + offset) : '\0';
    }

    private boolean at(String text) {
        return sql.startsWith(text, position);
    }

    private String match(Pattern pattern) {
        Matcher matcher = pattern.matcher(sql).region(position, sql.length());
        return matcher.lookingAt() ? matcher.group() : "";
    }
}
