package io.github.concordattx;

import io.github.concordattx.SqlTokens.Kind;
import io.github.concordattx.SqlTokens.Token;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.EnumSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.regex.Pattern;

/**
 * What the text of a statement reveals, as defined by {@code sdk/testdata/statements.json}. {@code SELECT debit(1)}
 * looks like a read and writes, so the text can make the library more careful, but never justifies undoing anything.
 */
final class SqlText {
    /** Stands for a setting whose name or scope the text does not tell. */
    static final String UNKNOWN = "?";
    /** Stands for the default database of a session in MariaDB and MySQL. */
    static final String CATALOG = "catalog";

    enum Trait {
        /** Begins or ends a transaction, or removes the guards of the branch. */
        CONTROL,
        NOTIFY,
        /** Takes a session lock that cannot be kept until the global commit. */
        SESSION_LOCK,
        /** Takes a session lock of PostgreSQL. */
        ADVISORY_LOCK,
        /** Releases one. */
        ADVISORY_UNLOCK,
        /** May write or lock. */
        WRITE,
        /** Changes the state of the session. */
        SESSION,
        /** Limits its own wait for locks. */
        OWN_WAIT
    }

    /** The verb is "savepoint", "release" or "rollback". The name is SQL, with its quotes. */
    record SavepointCommand(String verb, String name) {}

    private static final Pattern SETTING = Pattern.compile("[a-z0-9_.$]+");
    private static final Pattern SESSION_LOCK = Pattern.compile("pg_(try_)?advisory_lock(_shared)?");
    private static final Pattern SESSION_UNLOCK = Pattern.compile("pg_advisory_(unlock|unlock_shared|unlock_all)");
    private static final Pattern TRANSACTION_LOCK = Pattern.compile("pg_(try_)?advisory_xact_lock(_shared)?");

    final Set<Trait> traits = EnumSet.noneOf(Trait.class);
    /** The settings that end with the transaction. Like the next, these names are safe in a literal. */
    final Set<String> localSettings = new LinkedHashSet<>();

    final Set<String> sessionSettings = new LinkedHashSet<>();
    final List<SavepointCommand> savepoints = new ArrayList<>();
    /** Whether a statement starts with INSERT, UPDATE, DELETE or REPLACE. */
    boolean changesRows;

    private boolean hasOtherCommand;

    /** Whether a statement starts with SELECT or WITH. */
    boolean queries;

    /** Whether it has INSERT, UPDATE, DELETE or MERGE anywhere, as in a WITH clause. */
    private boolean containsDml;

    boolean setsIsolation;

    private final boolean mysql;
    private boolean readsTables;
    private boolean hasPlainForm;
    private boolean hasOtherForm;
    /** The statement that is being examined. */
    private List<Token> tokens;

    private SqlText(boolean mysql) {
        this.mysql = mysql;
    }

    static SqlText parse(String sql, boolean mysql, Map<Integer, String> parameters) {
        SqlText text = new SqlText(mysql);
        for (List<Token> statement : split(SqlTokens.of(sql, mysql, parameters))) {
            text.tokens = statement;
            text.examineForm();
            text.examineWords();
            text.examineCommand();
        }

        // Such a setting would have to return to a value that exists only in the middle of the text.
        if (!Collections.disjoint(text.localSettings, text.sessionSettings)) {
            text.localSettings.add(UNKNOWN);
        }

        // The library keeps a lock only between texts.
        text.addIf(Trait.SESSION_LOCK, text.has(Trait.ADVISORY_LOCK) && text.has(Trait.ADVISORY_UNLOCK));
        return text;
    }

    /** Describes a method of the driver, which has no text. */
    static SqlText of(Trait... traits) {
        SqlText text = new SqlText(false);
        Collections.addAll(text.traits, traits);
        return text;
    }

    static SqlText ofSessionSetting(String name) {
        SqlText text = of();
        text.addSetting(name, false);
        return text;
    }

    boolean has(Trait trait) {
        return traits.contains(trait);
    }

    /** Returns whether it only queries, as far as a text can tell. A view may still write or change a setting. */
    boolean isPlainRead() {
        return hasPlainForm && !hasOtherForm && traits.isEmpty();
    }

    /** Returns whether it takes or releases a session lock of PostgreSQL. */
    boolean changesAdvisoryLocks() {
        return has(Trait.ADVISORY_LOCK) || has(Trait.ADVISORY_UNLOCK);
    }

    boolean changesSettings() {
        return has(Trait.SESSION) || !localSettings.isEmpty();
    }

    /** Returns whether it looks like a write, and is more than a query that locks. */
    boolean mayChangeRows() {
        return has(Trait.WRITE) && (!queries || containsDml);
    }

    /** Returns whether every statement starts with INSERT, UPDATE, DELETE or REPLACE. */
    boolean onlyChangesRows() {
        return changesRows && !hasOtherCommand;
    }

    boolean mayChangeReadOnlyDefault() {
        return sessionSettings.contains("default_transaction_read_only")
                || sessionSettings.contains(UNKNOWN)
                || (has(Trait.SESSION) && localSettings.contains(UNKNOWN));
    }

    boolean onlyChangesSettings() {
        return changesSettings() && !has(Trait.WRITE) && !readsTables;
    }

    /** Splits at semicolons, except those in the body of BEGIN [NOT] ATOMIC. */
    private static List<List<Token>> split(List<Token> all) {
        List<List<Token>> statements = new ArrayList<>();
        int start = 0;
        int depth = 0;
        String previous = "";
        for (int i = 0; i < all.size(); i++) {
            String word = all.get(i).syntax();
            boolean opensBody = word.equals("atomic")
                    && (previous.equals("begin")
                            || (i >= 2
                                    && previous.equals("not")
                                    && all.get(i - 2).syntax().equals("begin")));
            if (opensBody || (depth > 0 && word.equals("case") && !previous.equals("end"))) {
                depth++;
            } else if (depth > 0 && word.equals("end")) {
                depth--;
            } else if (depth == 0 && word.equals(";")) {
                statements.add(all.subList(start, i));
                start = i + 1;
            }
            previous = word;
        }
        statements.add(all.subList(start, all.size()));
        return statements;
    }

    private void examineForm() {
        if (PlainReads.matches(tokens)) {
            hasPlainForm = true;
        } else if (!tokens.isEmpty()) {
            hasOtherForm = true;
        }
    }

    private void examineCommand() {
        int first = 0;
        while (first < tokens.size() && token(first).kind() == Kind.SYMBOL) { // parentheses and JDBC's escapes
            first++;
        }

        int second = first + 1;
        String command = token(first).syntax();
        hasOtherCommand |= !is(first, "", "insert", "update", "delete", "replace");
        switch (command) {
            case "select", "with" -> queries = true;
            case "", "show", "values", "table" -> {}
            case "insert", "update", "delete", "replace" -> {
                changesRows = true;
                traits.add(Trait.WRITE);
            }
            case "commit", "abort", "xa" -> traits.add(Trait.CONTROL);
            case "end" -> controlIf(!mysql);
            case "begin" -> controlIf(!is(second, "not"));
            case "start", "prepare" -> controlIf(is(second, "transaction"));
            case "close", "discard" -> controlIf(is(second, "all"));
            case "savepoint", "release" -> addSavepoint(command);
            case "rollback" -> {
                if (is(second, "to") || is(second + 1, "to")) {
                    addSavepoint(command);
                } else {
                    traits.add(Trait.CONTROL);
                }
            }
            case "notify", "listen", "unlisten" -> traits.add(Trait.NOTIFY);
            case "lock" -> traits.add(mysql ? Trait.SESSION_LOCK : Trait.WRITE);
            case "use" -> addSetting(CATALOG, false);
            case "set", "reset" -> examineSet(second);
            case "do" -> examineBlock();
            default -> traits.add(Trait.WRITE);
        }
    }

    private void controlIf(boolean control) {
        traits.add(control ? Trait.CONTROL : Trait.WRITE);
    }

    private void addSavepoint(String verb) {
        Token name = token(tokens.size() - 1);
        String quote = mysql ? "`" : "\"";
        savepoints.add(new SavepointCommand(verb, quote + name.text().replace(quote, quote + quote) + quote));
    }

    /** Finds what may stand anywhere in a statement. */
    private void examineWords() {
        for (int i = 0; i < tokens.size(); i++) {
            switch (token(i).syntax()) {
                case "insert", "update", "delete", "merge" -> {
                    traits.add(Trait.WRITE);
                    containsDml |= !is(i - 1, "for", "key");
                }
                case "share" -> addIf(Trait.WRITE, is(i - 1, "for", "key", "in"));
                case "nowait" -> traits.add(Trait.OWN_WAIT);
                case "wait" -> addIf(Trait.OWN_WAIT, mysql && is(i - 1, "update", "share", "mode"));
                case "innodb_lock_wait_timeout", "lock_wait_timeout" ->
                    addIf(Trait.OWN_WAIT, mysql && is(i + 1, "=", ":="));
                case "from" -> readsTables = true;
                default -> {}
            }

            boolean assignsVariable = mysql && (is(i, ":=") || (is(i, "into") && is(i + 1, "@")));
            if (assignsVariable) {
                addSetting(UNKNOWN, false);
            }
            if (is(i + 1, "(")) {
                examineCall(token(i).name(), i + 2);
            }
        }
    }

    private void examineCall(String function, int firstArgument) {
        if (mysql) {
            addIf(Trait.SESSION_LOCK, function.equals("get_lock"));
        } else if (function.equals("set_config")) {
            examineSetConfig(constantArguments(firstArgument));
        } else if (function.startsWith("pg_")) {
            addIf(Trait.NOTIFY, function.equals("pg_notify"));
            addIf(Trait.ADVISORY_LOCK, SESSION_LOCK.matcher(function).matches());
            addIf(Trait.ADVISORY_UNLOCK, SESSION_UNLOCK.matcher(function).matches());
            addIf(Trait.WRITE, TRANSACTION_LOCK.matcher(function).matches());
        }
    }

    private void examineSetConfig(List<String> arguments) {
        switch (arguments.size() == 3 ? arguments.get(2) : UNKNOWN) {
            case "true", "t", "on", "yes", "y", "1" -> addSetting(arguments.get(0), true);
            case "false", "f", "off", "no", "n", "0" -> addSetting(arguments.get(0), false);
            default -> {
                traits.add(Trait.SESSION);
                localSettings.add(UNKNOWN);
            }
        }
    }

    /** Returns the arguments of a call in lower case, with UNKNOWN for each that is computed. */
    private List<String> constantArguments(int first) {
        List<String> arguments = new ArrayList<>();
        int start = first;
        int depth = 0;
        for (int i = first; i < tokens.size() && depth >= 0; i++) {
            if (depth == 0 && is(i, ",", ")")) {
                boolean literal = token(start).kind() == Kind.LITERAL || is(start, "true", "false");
                boolean alone = i == start + 1 || (i == start + 3 && is(start + 1, "::"));
                arguments.add(literal && alone ? token(start).text().toLowerCase(Locale.ROOT) : UNKNOWN);
                start = i + 1;
            }
            if (is(i, "(", "[")) {
                depth++;
            } else if (is(i, ")", "]")) {
                depth--;
            }
        }
        return arguments;
    }

    /** Examines what follows SET or RESET. */
    private void examineSet(int start) {
        setsIsolation |=
                tokens.stream().anyMatch(token -> token.name().matches("((default_)?transaction_|tx_)isolation"))
                        || tokens.stream().map(Token::syntax).toList().containsAll(List.of("isolation", "level"));

        if (is(start, "constraints", "statement", "transaction", "all")) {
            controlIf(is(start, "all"));
        } else if (mysql) {
            addSetting(UNKNOWN, false);
        } else if (is(start, "session") && is(start + 1, "characteristics")) {
            for (String mode : List.of("isolation", "read_only", "deferrable")) {
                addSetting("default_transaction_" + mode, false);
            }
        } else {
            boolean hasScope = is(start, "local", "session") && !is(start + 1, "authorization", ".");
            addSetting(settingName(hasScope ? start + 1 : start), hasScope && is(start, "local"));
        }
    }

    private String settingName(int start) {
        StringBuilder name = new StringBuilder(token(start).name());
        for (int i = start + 1; is(i, "."); i += 2) {
            name.append('.').append(token(i + 1).name());
        }
        return switch (name.toString()) {
            case "schema" -> "search_path";
            case "time" -> "timezone";
            case "names" -> "client_encoding";
            case "session" -> "session_authorization";
            default -> name.toString();
        };
    }

    /** The body of PostgreSQL's DO is a literal, but it runs at once. */
    private void examineBlock() {
        traits.add(Trait.WRITE);
        List<Token> bodies = tokens.stream()
                .filter(token -> !mysql && token.kind() == Kind.LITERAL)
                .toList();
        for (Token body : bodies) {
            tokens = SqlTokens.of(body.text(), false, Map.of());
            examineWords();
            for (int i = 1; i < tokens.size(); i++) {
                boolean startsStatement = is(i - 1, ";", "begin", "then", "else", "loop");
                addIf(Trait.NOTIFY, startsStatement && is(i, "notify", "listen", "unlisten"));
                if (startsStatement && is(i, "set", "reset")) {
                    examineSet(i + 1);
                }
            }
        }
    }

    private void addSetting(String name, boolean local) {
        (local ? localSettings : sessionSettings).add(SETTING.matcher(name).matches() ? name : UNKNOWN);
        addIf(Trait.SESSION, !local);
        addIf(Trait.OWN_WAIT, name.equals("lock_timeout"));
    }

    private void addIf(Trait trait, boolean condition) {
        if (condition) {
            traits.add(trait);
        }
    }

    private Token token(int index) {
        return index >= 0 && index < tokens.size() ? tokens.get(index) : Token.NONE;
    }

    private boolean is(int index, String... alternatives) {
        return Arrays.asList(alternatives).contains(token(index).syntax());
    }
}
