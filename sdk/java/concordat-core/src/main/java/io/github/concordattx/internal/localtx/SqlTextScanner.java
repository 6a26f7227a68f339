package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.SqlText.Form;
import io.github.concordattx.internal.branch.SqlText.SavepointCommand;
import io.github.concordattx.internal.branch.SqlText.Trait;
import io.github.concordattx.internal.branch.Syntax;
import io.github.concordattx.internal.localtx.SqlTokens.Kind;
import io.github.concordattx.internal.localtx.SqlTokens.Token;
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
 * Scans SQL to determine what it may do, such as write, take locks or change settings. The expected results are
 * specified by {@code sdk/testdata/statements.json}.
 *
 * <p>The library uses the result to reject statements that cannot work in a branch, such as COMMIT, and to decide which
 * savepoints and settings a statement needs. The scanner is not a full parser, and cannot see inside stored functions
 * or views.
 *
 * <p>The findings are <em>traits</em>, which describe what the SQL may do, and <em>forms</em>, which describe its
 * syntax. For example, SELECT FOR UPDATE has the form QUERY, and has the trait WRITE because it takes locks.
 */
public final class SqlTextScanner {
    private static final Pattern SETTING = Pattern.compile("[a-z0-9_.$]+");
    private static final Pattern SESSION_LOCK = Pattern.compile("pg_(try_)?advisory_lock(_shared)?");
    private static final Pattern SESSION_UNLOCK = Pattern.compile("pg_advisory_(unlock|unlock_shared|unlock_all)");
    private static final Pattern TRANSACTION_LOCK = Pattern.compile("pg_(try_)?advisory_xact_lock(_shared)?");

    /** The values with which an application gives up its own lock_timeout in PostgreSQL. */
    private static final Pattern NO_LIMIT = Pattern.compile("\\s*(default|[0.]+\\s*[a-z]*)\\s*");

    private final Set<Trait> traits = EnumSet.noneOf(Trait.class);
    private final Set<Form> forms = EnumSet.noneOf(Form.class);
    /** The settings changed for the current transaction only, as with SET LOCAL. */
    private final Set<String> localSettings = new LinkedHashSet<>();

    private final Set<String> sessionSettings = new LinkedHashSet<>();
    private final List<SavepointCommand> savepoints = new ArrayList<>();
    private final List<SqlText.Access> accesses = new ArrayList<>();

    private final boolean mysql;
    private final SqlReader reader;
    /** The statement that is being examined. */
    private List<Token> tokens;
    /** Whether the scanner has passed the end of a statement. */
    private boolean hasEarlierStatement;

    private SqlTextScanner(Syntax syntax, String mode) {
        mysql = syntax == Syntax.MYSQL;
        reader = new SqlReader(mysql, mode);
    }

    /**
     * Scans an SQL string. {@code parameters} maps parameter indexes to bound values, which are needed when a setting's
     * name or scope is passed as a parameter.
     */
    static SqlText scan(String sql, Syntax syntax, Map<Integer, String> parameters) {
        return scan(sql, syntax, parameters, null);
    }

    /** Scans SQL that has {@link Form#NEEDS_MODE}, given the session's mode for strings, or null. */
    static SqlText scan(String sql, Syntax syntax, Map<Integer, String> parameters, String mode) {
        return new SqlTextScanner(syntax, mode).examine(sql, parameters);
    }

    /** Returns whether the SQL calls set_config with session scope. */
    public static boolean callsSetConfigForSession(String sql) {
        boolean isSuspicious = sql.contains("set_config") || sql.contains("SET_CONFIG");
        return isSuspicious && scan(sql, Syntax.POSTGRES, Map.of()).has(Trait.SESSION);
    }

    /** Returns whether the SQL has only plain reads, and statements that affect nothing but their own session. */
    public static boolean onlyReads(String sql, Syntax syntax) {
        SqlReader reader = new SqlReader(syntax == Syntax.MYSQL, null);
        return split(reader.read(sql, Map.of())).stream().allMatch(HandedOverReads::matches) && !reader.mayHideWrite();
    }

    private SqlText examine(String sql, Map<Integer, String> parameters) {
        for (List<Token> statement : split(reader.read(sql, parameters))) {
            tokens = statement;
            if (mysql) {
                accesses.addAll(Accesses.of(statement));
            }
            examineForm();
            examineWords();
            examineCommand();
            addIf(Form.NOT_FIRST, hasEarlierStatement && !statement.isEmpty());
            hasEarlierStatement |= !statement.isEmpty();
        }

        addIf(Form.NEEDS_MODE, reader.needsMode());
        addIf(Trait.WRITE, reader.mayHideWrite());

        // To undo SET LOCAL when a local transaction ends, the library must save the setting's previous value. That is
        // impossible for a string such as "SET x = 1; SET LOCAL x = 2". The value to restore is 1, but the library has
        // no chance to read it between the two statements. In this case, report the setting as unknown.
        if (!Collections.disjoint(localSettings, sessionSettings)) {
            localSettings.add(SqlText.UNKNOWN);
        }

        // An advisory lock must last until the global commit. The library therefore acquires it a second time before
        // the application releases it, so that the lock remains held. The library cannot do this if one string both
        // locks and unlocks. Mark such SQL as SESSION_LOCK, so that it is rejected.
        addIf(Trait.SESSION_LOCK, traits.contains(Trait.ADVISORY_LOCK) && traits.contains(Trait.ADVISORY_UNLOCK));
        return new SqlText(sql, traits, forms, localSettings, sessionSettings, savepoints, accesses);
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

            // Inside a body, CASE is closed by an END too, so it counts as a level of nesting.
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

    /** Records whether the statement is a plain read, meaning a query that calls only harmless built-in functions. */
    private void examineForm() {
        if (PlainReads.matches(tokens)) {
            forms.add(Form.PLAIN);
        } else if (!tokens.isEmpty()) {
            forms.add(Form.NOT_PLAIN);
        }
    }

    /** Classifies the statement by its first keyword. An unknown command is assumed to write. */
    private void examineCommand() {
        int first = verbIndex();
        int second = first + 1;
        String command = token(first).syntax();
        addIf(Form.OTHER_COMMAND, !is(first, "", "insert", "update", "delete", "replace"));
        addIf(Form.MAY_INSERT, !tokens.isEmpty() && !is(first, "select", "update", "delete"));
        switch (command) {
            case "select", "with" -> forms.add(Form.QUERY);
            case "", "show", "values", "table" -> {}
            case "insert", "update", "delete", "replace" -> {
                forms.add(Form.ROW_CHANGE);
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
            case "use" -> addSetting(SqlText.CATALOG, false);
            case "set", "reset" -> examineSet(second);
            case "do" -> examineBlock();
            default -> traits.add(Trait.WRITE);
        }
    }

    private int verbIndex() {
        int first = 0;
        while (first < tokens.size() && token(first).kind() == Kind.SYMBOL) { // Skip parentheses and JDBC escapes.
            first++;
        }
        return first;
    }

    /** Returns whether an INSERT, UPDATE, DELETE or MERGE is a verb, not the name of a function, column or variable. */
    private boolean startsDml(int i) {
        boolean isName = is(i - 1, ".", "@")
                || is(i + 1, ")", ",")
                || (is(i + 1, "(") && !is(i, "update"))
                || (is(i, "merge") && !is(i + 1, "into"));

        // In a query, DML begins only in or after a WITH clause, which may end with SEARCH SET a or CYCLE USING a.
        boolean isQuery = is(verbIndex(), "select", "with", "values", "table", "show");
        return !isName && (!isQuery || is(i - 1, "(", ")") || is(i - 2, "set", "using"));
    }

    /**
     * Marks the statement as transaction control if {@code control} is true, and otherwise as a possible write. Some
     * keywords can begin either kind: PREPARE TRANSACTION ends the transaction, but any other PREPARE does not.
     */
    private void controlIf(boolean control) {
        traits.add(control ? Trait.CONTROL : Trait.WRITE);
    }

    /** Records a savepoint command. The savepoint's name is the statement's last token. */
    private void addSavepoint(String verb) {
        // MariaDB and MySQL ignore the case of the name even if it is quoted.
        String written = token(tokens.size() - 1).text();
        String name = mysql ? written.toLowerCase(Locale.ROOT) : written;
        String quote = mysql ? "`" : "\"";
        savepoints.add(new SavepointCommand(verb, quote + name.replace(quote, quote + quote) + quote));
    }

    /** Looks for keywords and function calls that can appear anywhere in a statement. */
    private void examineWords() {
        for (int i = 0; i < tokens.size(); i++) {
            switch (token(i).syntax()) {
                case "insert", "update", "delete", "merge" -> {
                    // FOR UPDATE and FOR NO KEY UPDATE lock rows without changing them.
                    boolean locks = is(i, "update") && is(i - 1, "for", "key");
                    addIf(Trait.WRITE, locks || startsDml(i));
                    addIf(Form.CONTAINS_DML, !locks && startsDml(i));
                }
                case "share" -> addIf(Trait.WRITE, is(i - 1, "for", "key", "in"));
                case "nowait" -> traits.add(Trait.OWN_WAIT);
                case "wait" -> addIf(Trait.OWN_WAIT, mysql && is(i - 1, "update", "share", "mode"));
                case "innodb_lock_wait_timeout", "lock_wait_timeout" -> {
                    if (mysql && is(i + 1, "=", ":=")) {
                        boolean isDefault = is(i + 2, "default") || (is(i + 3, "@") && is(i + 4, "global"));
                        changeLockTimeout(isDefault && !is(1, "statement"));
                    }
                }
                case "from" -> forms.add(Form.READS_TABLES);
                case "only" -> addIf(Form.NAMES_READ_ONLY, is(i - 1, "read"));
                case ";" -> hasEarlierStatement = true;
                default -> examineLastValue(i);
            }
            addIf(Form.NAMES_READ_ONLY, mysql && token(i).name().endsWith("_read_only"));

            // A MySQL user variable is session state that the library cannot restore.
            boolean assignsVariable = mysql && (is(i, ":=") || (is(i, "into") && is(i + 1, "@")));
            if (assignsVariable) {
                addSetting(SqlText.UNKNOWN, false);
            }
            if (is(i + 1, "(")) {
                examineCall(token(i).name(), i + 2);
            }
        }
    }

    /** Recognizes the words that read or change what the session remembers of earlier statements. */
    private void examineLastValue(int i) {
        switch (token(i).syntax()) {
            case "currval", "lastval" -> addIf(Trait.READS_SEQUENCE, is(i + 1, "("));
            case "nextval", "setval" -> addIf(Trait.GENERATES_ID, is(i + 1, "("));
            case "previous" -> addIf(Trait.READS_SEQUENCE, is(i + 1, "value") && is(i + 2, "for"));
            case "next" -> addIf(Trait.GENERATES_ID, is(i + 1, "value") && is(i + 2, "for"));
            case "identity" -> addIf(Trait.READS_ID, is(i - 1, "@"));
            case "last_insert_id" ->
                traits.add(is(i + 1, "(") && !is(i + 2, ")") ? Trait.GENERATES_ID : Trait.READS_ID);
            case "found_rows", "row_count" -> readsDiagnosticsIf(is(i + 1, "("));
            case "warning_count", "error_count" -> readsDiagnosticsIf(is(i - 1, "@"));
            case "warnings", "errors" -> readsDiagnosticsIf(is(0, "show") && is(i - 1, "show", ")"));
            case "diagnostics" -> readsDiagnosticsIf(is(0, "get"));
            default -> {}
        }
    }

    /** Nothing can come between the statements of one string, so only the first is at risk. */
    private void readsDiagnosticsIf(boolean condition) {
        addIf(Trait.READS_DIAGNOSTICS, condition && mysql && !hasEarlierStatement);
    }

    /** Recognizes the built-in functions that take locks, change settings or send notifications. */
    private void examineCall(String function, int firstArgument) {
        if (mysql) {
            addIf(Trait.SESSION_LOCK, function.equals("get_lock"));
        } else if (function.equals("set_config")) {
            examineSetConfig(constantArguments(firstArgument));
        } else if (function.startsWith("pg_")) {
            addIf(Trait.NOTIFY, function.equals("pg_notify"));
            addIf(Trait.ADVISORY_LOCK, SESSION_LOCK.matcher(function).matches());
            addIf(Trait.ADVISORY_UNLOCK, SESSION_UNLOCK.matcher(function).matches());
            if (TRANSACTION_LOCK.matcher(function).matches()) {
                traits.add(Trait.WRITE);
                forms.add(Form.TRANSACTION_LOCK);
            }
        }
    }

    /** Examines {@code set_config(name, value, is_local)}. If the scope is not a constant, both scopes are assumed. */
    private void examineSetConfig(List<String> arguments) {
        if (arguments.size() == 3 && arguments.get(0).equals("lock_timeout")) {
            changeLockTimeout(NO_LIMIT.matcher(arguments.get(1)).matches());
        }
        switch (arguments.size() == 3 ? arguments.get(2) : SqlText.UNKNOWN) {
            case "true", "t", "on", "yes", "y", "1" -> addSetting(arguments.get(0), true);
            case "false", "f", "off", "no", "n", "0" -> addSetting(arguments.get(0), false);
            default -> {
                traits.add(Trait.SESSION);
                localSettings.add(SqlText.UNKNOWN);
            }
        }
    }

    /** Returns a function call's arguments in lower case, with UNKNOWN in place of any that are not constant. */
    private List<String> constantArguments(int first) {
        List<String> arguments = new ArrayList<>();
        int start = first;
        int depth = 0;
        for (int i = first; i < tokens.size() && depth >= 0; i++) {
            if (depth == 0 && is(i, ",", ")")) {
                // A constant is a single literal, optionally followed by a cast, as in 'x'::text.
                boolean literal = token(start).kind() == Kind.LITERAL || is(start, "true", "false");
                boolean alone = i == start + 1 || (i == start + 3 && is(start + 1, "::"));
                arguments.add(literal && alone ? token(start).text().toLowerCase(Locale.ROOT) : SqlText.UNKNOWN);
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

    /** Reports the mode IMMEDIATE as a setting, so that the routines can first deal with earlier deferred triggers. */
    private void examineSetConstraints(int start) {
        for (int i = start; i < tokens.size() && !is(i, ";"); i++) {
            if (is(i, "immediate")) {
                addSetting(is(start, "all") ? "concordat.all_constraints" : "concordat.named_constraints", true);
            }
        }
    }

    /** Examines what follows SET or RESET. */
    private void examineSet(int start) {
        boolean setsIsolation =
                tokens.stream().anyMatch(token -> token.name().matches("((default_)?transaction_|tx_)isolation"))
                        || tokens.stream().map(Token::syntax).toList().containsAll(List.of("isolation", "level"));
        addIf(Form.SETS_ISOLATION, setsIsolation);

        if (!mysql && is(start, "constraints")) {
            examineSetConstraints(start + 1);
        }

        if (is(start, "constraints", "statement", "transaction", "all")) {
            controlIf(is(start, "all"));
        } else if (mysql) {
            addSetting(SqlText.UNKNOWN, false);
        } else if (is(start, "session") && is(start + 1, "characteristics")) {
            for (String mode : List.of("isolation", "read_only", "deferrable")) {
                addSetting("default_transaction_" + mode, false);
            }
        } else {
            boolean hasScope = is(start, "local", "session") && !is(start + 1, "authorization", ".");
            int nameIndex = hasScope ? start + 1 : start;
            String name = settingName(nameIndex);
            addSetting(name, hasScope && is(start, "local"));
            if (name.equals("lock_timeout")) {
                changeLockTimeout(is(start - 1, "reset")
                        || NO_LIMIT.matcher(textFrom(nameIndex + 2)).matches());
            }
        }
    }

    /**
     * Returns the full name of the setting that a statement changes, such as {@code app.tenant}. Special syntax is
     * translated, so SET TIME ZONE yields {@code timezone}.
     */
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

    /** Scans the body of a PostgreSQL DO block, which is written as a string literal but executes immediately. */
    private void examineBlock() {
        traits.add(Trait.WRITE);
        List<Token> bodies = tokens.stream()
                .filter(token -> !mysql && token.kind() == Kind.LITERAL)
                .toList();
        for (Token body : bodies) {
            tokens = reader.read(body.text(), Map.of());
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
        (local ? localSettings : sessionSettings).add(SETTING.matcher(name).matches() ? name : SqlText.UNKNOWN);
        addIf(Trait.SESSION, !local);
    }

    /** Records a change of the session's lock timeout, to its default or to a limit of the application. */
    private void changeLockTimeout(boolean isDefault) {
        traits.remove(Trait.DEFAULT_WAIT);
        traits.add(isDefault ? Trait.DEFAULT_WAIT : Trait.OWN_WAIT);
    }

    /** Concatenates the tokens from an index to the end of the statement. */
    private String textFrom(int index) {
        StringBuilder text = new StringBuilder();
        for (int i = index; i < tokens.size() && !is(i, ";"); i++) {
            text.append(token(i).text());
        }
        return text.toString();
    }

    private void addIf(Trait trait, boolean condition) {
        if (condition) {
            traits.add(trait);
        }
    }

    private void addIf(Form form, boolean condition) {
        if (condition) {
            forms.add(form);
        }
    }

    private Token token(int index) {
        return index >= 0 && index < tokens.size() ? tokens.get(index) : Token.NONE;
    }

    /** Returns whether the token at an index is one of the given keywords or symbols. */
    private boolean is(int index, String... alternatives) {
        return Arrays.asList(alternatives).contains(token(index).syntax());
    }
}
