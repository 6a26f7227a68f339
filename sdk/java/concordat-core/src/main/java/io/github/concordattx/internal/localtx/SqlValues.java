package io.github.concordattx.internal.localtx;

import java.util.List;

/**
 * Finds two or more values or rows in the middle of a list, which say nothing about a statement. A single one could be
 * the second argument of set_config.
 */
final class SqlValues {
    private static final List<String> CONSTANTS = List.of("null", "true", "false", "default");

    /** Values that end at a position just after a comma. */
    record Run(int end, int placeholders) {}

    private final String sql;
    private int position;
    private int placeholders;

    private SqlValues(String sql, int position) {
        this.sql = sql;
        this.position = position;
    }

    /** Returns the values that start just after a comma, which may be none. */
    static Run after(String sql, int start) {
        SqlValues ahead = new SqlValues(sql, start);
        int end = start;
        int placeholders = 0;
        for (int n = 1; ahead.skipItem() && ahead.skipSymbol(','); n++) {
            if (n >= 2) {
                end = ahead.position;
                placeholders = ahead.placeholders;
            }
        }
        return new Run(end, placeholders);
    }

    /** Skips a value, or a row of values. */
    private boolean skipItem() {
        if (!skipSymbol('(')) {
            return skipValue();
        }
        while (skipValue()) {
            if (!skipSymbol(',')) {
                return skipSymbol(')');
            }
        }
        return false;
    }

    /** Skips a placeholder, a number, a constant, or a string that reads the same in every mode. */
    private boolean skipValue() {
        if (skipSymbol('?')) {
            placeholders++;
            return true;
        }
        if (skip('\'')) {
            while (position < sql.length() && peek() != '\'' && peek() != '\\') {
                position++;
            }
            return skip('\'');
        }
        if (skip('-') || atDigit()) {
            return skipDigits() && (!skip('.') || skipDigits());
        }

        for (String constant : CONSTANTS) {
            if (sql.regionMatches(true, position, constant, 0, constant.length())) {
                position += constant.length();
                return true;
            }
        }
        return false;
    }

    private boolean skipDigits() {
        int start = position;
        while (atDigit()) {
            position++;
        }
        return position > start;
    }

    /** Skips any white space, and then the symbol if it follows. */
    private boolean skipSymbol(char symbol) {
        while (peek() == ' ' || peek() == '\t' || peek() == '\n' || peek() == '\r') {
            position++;
        }
        return skip(symbol);
    }

    private boolean skip(char c) {
        boolean isNext = peek() == c;
        position += isNext ? 1 : 0;
        return isNext;
    }

    private boolean atDigit() {
        return peek() >= '0' && peek() <= '9';
    }

    private char peek() {
        return position < sql.length() ? sql.charAt(position) : '\0';
    }
}
