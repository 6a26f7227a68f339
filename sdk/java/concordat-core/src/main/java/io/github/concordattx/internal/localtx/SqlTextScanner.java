package io.github.concordattx.internal.localtx;

import io.github.concordattx.internal.branch.SqlText;
import io.github.concordattx.internal.branch.SqlText.Form;
import io.github.concordattx.internal.branch.SqlText.SavepointCommand;
import io.github.concordattx.internal.branch.SqlText.Trait;
import io.github.concordattx.internal.branch.Syntax;
import io.github.concordattx.internal.localtx.SqlTokens.Kind;
import io.github.concordattx.internal.localtx.SqlTokens.Token;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.Deque;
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
    private static final Pattern NO_LIMIT = Pattern.compile("\\s*(default|[0.]+(\\s*[a-z]+)?)\\s*");

    private static final Pattern WRITE = Pattern.compile("(?i)\\s*+(insert|update|delete|replace|merge)\\b");
    /** Limits the scanning of DO blocks within DO blocks, because each level reads its text again. */
    private static final int DEEPEST_BLOCK = 4;

    // The results for texts without their parameters, and without the session's mode.
    private static final ScanCache<SqlText> UNBOUND_IN_POSTGRES =
            new ScanCache<>(sql -> scan(sql, Syntax.POSTGRES, Map.of(), null));
    private static final ScanCache<SqlText> UNBOUND_IN_MYSQL =
            new ScanCache<>(sql -> scan(sql, Syntax.MYSQL, Map.of(), null));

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
    /** The number of DO blocks around the statement that is being examined. */
    private int depth;

    private SqlTextScanner(Syntax syntax, String mode) {
        mysql = syntax == Syntax.MYSQL;
        reader = new SqlReader(mysql, mode);
    }

    /**
     * Scans an SQL string. {@code parameters} maps parameter indexes to bound values, which are needed when a setting's
     * name or scope is passed as a parameter.
     */
    static SqlText scan(String sql, Syntax syntax, Map<Integer, String> parameters) {
        if (ScanCache.accepts(sql)) {
            SqlText unbound = (syntax == Syntax.MYSQL ? UNBOUND_IN_MYSQL : UNBOUND_IN_POSTGRES).get(sql);
            if (parameters.isEmpty() || ignoresParameters(unbound)) {
                return unbound;
            }
        }
        return scan(sql, syntax, parameters, null);
    }

    /** In a single query or row change, only the arguments of set_config can affect the result. */
    private static boolean ignoresParameters(SqlText unbound) {
        return (unbound.has(Form.QUERY) || unbound.has(Form.ROW_CHANGE))
                && !unbound.has(Form.NOT_FIRST)
                && unbound.localSettings().isEmpty()
                && !unbound.has(Trait.SESSION);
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

    /** A cheap test that spares most writes, which can be long, the work that only a read needs. */
    public static boolean beginsWithWrite(String sql) {
        return WRITE.matcher(sql).lookingAt();
    }

    public static Outline outline(String sql, Syntax syntax) {
        return (syntax == Syntax.MYSQL ? OutlineScanner.MYSQL : OutlineScanner.POSTGRES).scan(sql);
    }

    /** Returns whether SQL that consists of one statement is a plain read in its database. */
    static boolean isPlainRead(String sql, List<Token> statement, boolean mysql) {
        if (!(mysql ? PlainReads.matchesInMysql(statement) : PlainReads.matches(statement))) {
            return false;
        }
        SqlText text = scan(sql, mysql ? Syntax.MYSQL : Syntax.POSTGRES, Map.of());
        return text.traits().isEmpty()
                && !text.has(Form.NEEDS_MODE)
                && (!mysql || text.accesses().equals(List.of(SqlText.Access.READ)));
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
            addIf(Form.NOT_FIRST, hasEarlierStatement);
            hasEarlierStatement = true;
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

    /** Returns the statements that are not empty. A semicolon in the body of BEGIN ATOMIC does not end one. */
    static List<List<Token>> split(List<Token> all) {
        List<List<Token>> statements = new ArrayList<>();
        int start = 0;
        boolean inBody = false;
        String previous = "";
        for (int i = 0; i < all.size(); i++) {
            String word = all.get(i).syntax();
            if (word.equals("atomic") && previous.equals("begin")) {
                inBody |= all.get(start).syntax().equals("create");
            } else if (word.equals("end") && (previous.equals(";") || previous.equals("atomic"))) {
                inBody = false;
            } else if (!inBody && word.equals(";")) {
                statements.add(all.subList(start, i));
                start = i + 1;
            }
            previous = word;
        }
        statements.add(all.subList(start, all.size()));
        statements.removeIf(List::isEmpty);
        return statements;
    }

    /** Records whether the statement is a plain read, meaning a query that calls only harmless built-in functions. */
    private void examineForm() {
        forms.add(PlainReads.matches(tokens) ? Form.PLAIN : Form.NOT_PLAIN);
    }

    /** Classifies the statement by its first keyword. An unknown command is assumed to write. */
    private void examineCommand() {
        int first = verbIndex();
        int second = first + 1;
        String command = token(first).syntax();
        addIf(Form.OTHER_COMMAND, !is(first, "", "insert", "update", "delete", "replace"));
        addIf(Form.MAY_INSERT, !is(first, "select", "update", "delete"));
        switch (command) {
            case "select", "with" -> forms.add(Form.QUERY);
            case "", "show", "values", "table" -> {}
            case "insert", "update", "delete", "replace" -> {
                forms.add(Form.ROW_CHANGE);
                traits.add(Trait.WRITE);
            }
            case "commit", "abort", "xa" -> traits.add(Trait.CONTROL);
            case "end" -> controlIf(!mysql);
            case "begin" -> controlIf(!is(second + 1, "atomic"));
            case "start" -> controlIf(is(second, "transaction"));
            case "prepare" -> controlIf(is(second, "transaction") && !is(second + 1, "as", "(", "from"));
            case "close", "discard" -> controlIf(!mysql && is(second, "all"));
            case "savepoint", "release" -> addSavepoint(command);
            case "rollback" -> {
                if (is(second, "to") || is(second + 1, "to")) {
                    addSavepoint(command);
                } else {
                    traits.add(Trait.CONTROL);
                }
            }
            case "notify", "listen", "unlisten" -> traits.add(mysql ? Trait.WRITE : Trait.NOTIFY);
            case "lock" -> traits.add(mysql ? Trait.SESSION_LOCK : Trait.WRITE);
            case "use" -> addSetting(SqlText.CATALOG, false);
            case "set" -> examineSet(second);
            case "reset" -> {
                if (mysql || is(second, "all")) {
                    controlIf(!mysql);
                } else {
                    examineSet(second);
                }
            }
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
    private boolean startsDml(int i, boolean inQuery) {
        boolean isName = is(i - 1, ".", "@")
                || is(i + 1, ")", ",")
                || (is(i + 1, "(") && !is(i, "update"))
                || (is(i, "merge") && !is(i + 1, "into"));

        // In a query, DML begins only in or after a WITH clause, which may end with SEARCH SET a or CYCLE USING a.
        return !isName && (!inQuery || is(i - 1, "(", ")") || is(i - 2, "set", "using"));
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

    /** Returns whether the token at an index is the UPDATE or SHARE of a locking clause, such as FOR UPDATE. */
    private boolean locksRows(int i) {
        return is(i - 1, "for")
                || (is(i - 1, "key") && is(i - 2, "for", "no"))
                || (is(i - 1, "in") && is(i + 1, "mode"));
    }

    /** Looks for keywords and function calls that can appear anywhere in a statement. */
    private void examineWords() {
        boolean isQuery = is(verbIndex(), "select", "with", "values", "table", "show");
        boolean callsSetConfig = false;

        // NOWAIT and WAIT are keywords only in DDL and after a request for a lock. Elsewhere they are names.
        boolean mayWait = is(0, "alter", "create", "drop", "optimize", "rename", "truncate");

        for (int i = 0; i < tokens.size(); i++) {
            switch (token(i).syntax()) {
                case "insert", "update", "delete", "merge", "share" -> {
                    if (is(i, "update", "share") && locksRows(i)) {
                        traits.add(Trait.WRITE);
                        mayWait = true;
                    } else if (!is(i, "share") && startsDml(i, isQuery)) {
                        addIf(Trait.WRITE, isQuery); // Any other statement is classified by its command.
                        forms.add(Form.CONTAINS_DML);
                    }
                }
                case "into" -> {
                    boolean createsTable = !mysql && isQuery && !is(i - 1, ".", "as");
                    addIf(Trait.WRITE, createsTable);
                    addIf(Form.CONTAINS_DML, createsTable);
                }
                case "lock" -> mayWait = true;
                case "nowait" -> addIf(Trait.OWN_WAIT, mayWait && !is(i - 1, "."));
                case "wait" -> addIf(Trait.OWN_WAIT, mayWait && isValue(i + 1));
                case "previous" -> addIf(Trait.READS_SEQUENCE, is(i + 1, "value") && is(i + 2, "for"));
                case "next" -> addIf(Trait.GENERATES_ID, is(i + 1, "value") && is(i + 2, "for"));
                case "from" -> forms.add(Form.READS_TABLES);
                case "only" -> addIf(Form.NAMES_READ_ONLY, is(i - 1, "read"));
                default -> {}
            }

            if (mysql) {
                examineMysqlWord(i);
            }
            if (is(i + 1, "(")) {
                examineCall(token(i).name(), i + 2);
                callsSetConfig |= !mysql && token(i).name().equals("set_config");
            }
        }

        if (callsSetConfig) {
            examineCallsOfSetConfig();
        }
    }

    /** Returns whether the token at an index is a number or a parameter, bound or not. */
    private boolean isValue(int i) {
        return SqlTokens.isNumber(token(i)) || is(i, "?") || token(i).kind() == Kind.LITERAL;
    }

    /** Recognizes the variables and diagnostics of MariaDB and MySQL. */
    private void examineMysqlWord(int i) {
        String name = token(i).name();
        switch (name) {
            case "identity", "last_insert_id" -> addIf(Trait.READS_ID, isSystemVariable(i));
            case "warning_count", "error_count" -> readsDiagnosticsIf(isSystemVariable(i));
            case "warnings", "errors" -> readsDiagnosticsIf(is(0, "show") && is(i - 1, "show", ")"));
            case "diagnostics" -> readsDiagnosticsIf(is(0, "get"));
            case "innodb_lock_wait_timeout", "lock_wait_timeout" -> {
                boolean isTarget = is(i - 1, "set", ",", "session", "local", "statement") || isSystemVariable(i);
                if (is(0, "set") && isTarget && is(i + 1, "=", ":=")) {
                    boolean isDefault = is(i + 2, "default") || (is(i + 3, "@") && is(i + 4, "global"));
                    changeLockTimeout(isDefault && !is(1, "statement"));
                }
            }
            default -> addIf(Form.NAMES_READ_ONLY, name.endsWith("_read_only"));
        }

        // A user variable is session state that the library cannot restore.
        if ((is(i, ":=") && is(i - 2, "@", ".")) || (is(i, "into") && is(i + 1, "@"))) {
            addSetting(SqlText.UNKNOWN, false);
        }
    }

    /** Returns whether a name is that of a session's system variable, as in {@code @@a} or {@code @@session.a}. */
    private boolean isSystemVariable(int i) {
        int start = is(i - 1, ".") && is(i - 2, "session", "local") ? i - 2 : i;
        return is(start - 1, "@") && is(start - 2, "@");
    }

    /** Nothing can come between the statements of one string, so only the first is at risk. */
    private void readsDiagnosticsIf(boolean condition) {
        addIf(Trait.READS_DIAGNOSTICS, condition && !hasEarlierStatement);
    }

    /** Recognizes the built-in functions that take locks, send notifications, or concern earlier statements. */
    private void examineCall(String function, int firstArgument) {
        addIf(Trait.READS_SEQUENCE, function.equals("currval") || function.equals("lastval"));
        addIf(Trait.GENERATES_ID, function.equals("nextval") || function.equals("setval"));

        if (mysql) {
            addIf(Trait.SESSION_LOCK, function.equals("get_lock"));
            addIf(is(firstArgument, ")") ? Trait.READS_ID : Trait.GENERATES_ID, function.equals("last_insert_id"));
            readsDiagnosticsIf(function.equals("found_rows") || function.equals("row_count"));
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

    /** Examines each call of set_config in one pass, with a nested call before the one that contains it. */
    private void examineCallsOfSetConfig() {
        // For each open parenthesis or bracket, its index and those of the commas in it.
        Deque<List<Integer>> open = new ArrayDeque<>();
        for (int i = 0; i < tokens.size(); i++) {
            if (is(i, "(", "[")) {
                open.push(new ArrayList<>(List.of(i)));
            } else if (!open.isEmpty() && is(i, ",")) {
                open.element().add(i);
            } else if (!open.isEmpty() && is(i, ")", "]")) {
                List<Integer> bounds = open.pop();
                bounds.add(i);
                if (is(i, ")") && token(bounds.getFirst() - 1).name().equals("set_config")) {
                    examineSetConfig(constantArguments(bounds));
                }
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

    /** Returns the arguments between some indexes in lower case, with UNKNOWN for any that are not constant. */
    private List<String> constantArguments(List<Integer> bounds) {
        List<String> arguments = new ArrayList<>();
        for (int i = 1; i < bounds.size(); i++) {
            int start = bounds.get(i - 1) + 1;
            int length = bounds.get(i) - start;

            // A constant is a single literal, optionally followed by a cast, as in 'x'::text.
            boolean literal = token(start).kind() == Kind.LITERAL || is(start, "true", "false");
            boolean alone = length == 1 || (length == 3 && is(start + 1, "::"));
            arguments.add(literal && alone ? token(start).text().toLowerCase(Locale.ROOT) : SqlText.UNKNOWN);
        }
        return arguments;
    }

    /** Reports the mode as a setting, so that the routines can deal with earlier deferred triggers, and restore it. */
    private void examineSetConstraints(int start) {
        traits.add(Trait.WRITE);
        if (is(tokens.size() - 1, "immediate")) {
            addSetting(is(start, "all") ? "concordat.all_constraints" : "concordat.named_constraints", true);
        } else if (is(tokens.size() - 1, "deferred")) {
            addSetting("concordat.deferred_constraints", true);
        }
    }

    /** Examines what follows SET or RESET. */
    private void examineSet(int start) {
        boolean setsIsolation =
                tokens.stream().anyMatch(token -> token.name().matches("((default_)?transaction_|tx_)isolation"))
                        || tokens.stream().map(Token::syntax).toList().containsAll(List.of("isolation", "level"));
        addIf(Form.SETS_ISOLATION, setsIsolation);

        if (!mysql) {
            examinePostgresSet(start);
        } else if (is(start, "statement")) { // SET STATEMENT runs another statement, and affects only that one.
            traits.add(Trait.WRITE);
        } else {
            addSetting(SqlText.UNKNOWN, false);
        }
    }

    private void examinePostgresSet(int start) {
        boolean hasScope = is(start, "local", "session") && !is(start + 1, "authorization", ".");
        boolean local = hasScope && is(start, "local");
        int first = hasScope ? start + 1 : start;

        // Before a dot, a keyword is part of a name, as in transaction.author.
        boolean isKeyword = !is(first + 1, ".");
        if (isKeyword && is(first, "transaction")) {
            traits.add(Trait.WRITE);
        } else if (isKeyword && is(first, "constraints")) {
            examineSetConstraints(first + 1);
        } else if (isKeyword
                && (is(first, "characteristics") || (is(first, "session") && is(first + 1, "characteristics")))) {
            for (String mode : List.of("isolation", "read_only", "deferrable")) {
                addSetting("default_transaction_" + mode, local);
            }
        } else {
            String name = settingName(first);
            addSetting(name, local);
            if (name.equals("lock_timeout")) {
                changeLockTimeout(is(start - 1, "reset")
                        || NO_LIMIT.matcher(textFrom(first + 2)).matches());
            }
        }
    }

    /**
     * Returns the full name of the setting that a statement changes, such as {@code app.tenant}. Special syntax is
     * translated, so SET TIME ZONE yields {@code timezone}.
     */
    private String settingName(int start) {
        if (is(start + 1, "&")) { // A name after U& may contain escapes.
            return SqlText.UNKNOWN;
        }

        StringBuilder name = new StringBuilder(token(start).name());
        for (int i = start + 1; is(i, "."); i += 2) {
            name.append('.').append(token(i + 1).name());
        }
        return switch (name.toString()) {
            case "schema" -> "search_path";
            case "time" -> "timezone";
            case "xml" -> "xmloption";
            case "names" -> "client_encoding";
            case "session" -> "session_authorization";
            default -> name.toString();
        };
    }

    /** Scans the body of a PostgreSQL DO block, which is written as a string literal but executes immediately. */
    private void examineBlock() {
        traits.add(Trait.WRITE);
        List<Token> bodies = tokens.stream()
                .filter(token -> !mysql && depth < DEEPEST_BLOCK && token.kind() == Kind.LITERAL)
                .toList();
        depth++;
        for (Token body : bodies) {
            boolean declares = false; // Between DECLARE and BEGIN, a piece starts with the name of a variable.
            for (List<Token> statement : split(reader.read(body.text(), Map.of()))) {
                tokens = statement;
                examineWords();
                int command = commandInBlock(declares);
                declares = endsInDeclarations(declares);
                tokens = statement.subList(command, statement.size());
                if (!tokens.isEmpty()) {
                    examineCommand();
                }
            }
        }
        depth--;
    }

    /**
     * Finds the SET, notification or nested block at the end of a piece of PL/pgSQL, as in {@code IF a THEN SET b = 1}.
     * The SET of an UPDATE is no such command, and nor is a variable or a column that has the name of one.
     *
     * @return the index of the command, or the number of tokens if there is none
     */
    private int commandInBlock(boolean declares) {
        for (int i = 0; i < tokens.size(); i++) {
            boolean mayStart = (i == 0 && !declares) || is(i - 1, "begin", "then", "else", "loop");
            boolean hasOperand =
                    is(i + 1, "*") || (token(i + 1).kind() != Kind.SYMBOL && !is(i + 1, "end", "else", "when"));
            if (mayStart && hasOperand && is(i, "set", "reset", "notify", "listen", "unlisten", "do")) {
                return i;
            }
        }
        return tokens.size();
    }

    /** Returns whether a piece of PL/pgSQL ends between DECLARE and BEGIN, given whether it starts there. */
    private boolean endsInDeclarations(boolean startsThere) {
        for (int i = tokens.size() - 1; i >= 0; i--) {
            if (is(i, "declare", "begin") && !is(i - 1, ".", "as")) {
                return is(i, "declare");
            }
        }
        return startsThere;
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
        for (int i = index; i < tokens.size(); i++) {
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
