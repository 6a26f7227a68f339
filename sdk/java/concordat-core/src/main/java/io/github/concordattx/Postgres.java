package io.github.concordattx;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.stream.Collectors;

/** A branch in PostgreSQL. It collects the library's statements, so that they share one round trip. */
final class Postgres extends Database {
    /** What the stored functions of a database do that the text of a calling statement does not show. */
    record FunctionTraits(
            Set<String> mustPrepare,
            Set<String> unknownScope,
            Set<String> localSettings,
            Set<String> sessionSettings,
            long time) {
        private static final long LIFE = 10_000;

        static FunctionTraits parse(String words) {
            return new FunctionTraits(
                    names(words, "must-prepare:"),
                    names(words, "unknown-scope:"),
                    names(words, "local-setting:"),
                    names(words, "session-setting:"),
                    Timers.now());
        }

        private static Set<String> names(String words, String prefix) {
            return Arrays.stream(words.split(" ", -1))
                    .filter(word -> word.startsWith(prefix))
                    .map(word -> word.substring(prefix.length()))
                    .collect(Collectors.toUnmodifiableSet());
        }
    }

    private final List<String> pending = new ArrayList<>();
    private FunctionTraits functions;
    private boolean changedRows;
    private boolean notifiedOrLocked;
    /** The current local transaction may have saved settings. */
    private boolean savedSettings;
    /** A local transaction that has saved settings has committed. */
    private boolean restoreIsDue;
    /** A savepoint was set or rolled back since the settings that functions change were saved. */
    private boolean saveIsDue;
    /** The running call of a hold has saved settings. */
    private boolean callSavedSettings;
    /** In a hold, the first values of the settings that functions may change for the session; otherwise null. */
    private String initialSessionSettings;
    /** The last result of the routine keep_locks. */
    private String keptLocks = "";
    /** A statement may have taken or released a session lock since then. */
    private boolean locksChanged;
    /** The locks that a borrowed connection had before the branch, or null until they are known. */
    private String exemptLocks;

    Postgres(Connection connection, ConcordatDataSource source, Request request) {
        super(connection, source, request);
    }

    @Override
    boolean isMysql() {
        return false;
    }

    @Override
    boolean isPostgres() {
        return true;
    }

    @Override
    void begin(Isolation isolation) throws SQLException {
        connection.setAutoCommit(false);
        if (isolation != Isolation.DEFAULT) {
            pending.add("SET TRANSACTION ISOLATION LEVEL " + isolation.sql());
        }
        pending.add("CALL concordat.begin_branch(" + beginArguments() + ")");
        exemptLocks = borrowed ? query("SELECT concordat.exempt_locks()") : "";

        functions = source.functionTraits;
        if (functions == null || Timers.now() - functions.time >= FunctionTraits.LIFE) {
            functions = FunctionTraits.parse(query("SELECT concordat.function_traits()"));
            source.functionTraits = functions;
        }

        // No text shows when a function or trigger changes these, so every call of a hold restores them.
        if (request.hold != null && !functions.sessionSettings.isEmpty()) {
            pending.add("CALL concordat.save_settings('', '" + join(functions.sessionSettings) + "')");
            initialSessionSettings = readSessionSettings();
        }
    }

    @Override
    boolean prepare(boolean watched) throws SQLException {
        restoreIfDue(); // The branch must be prepared with the role of the connection.

        // The COMMIT of a branch that only read would send its notifications and release its advisory locks.
        boolean mustPrepare = watched || notifiedOrLocked;
        try {
            boolean named = name(mustPrepare);
            if (!keptLocks.isEmpty()) {
                pending.add("CALL concordat.transfer_locks('" + keptLocks + "')");
            }

            if (named) {
                pending.add("CALL concordat.mark_branch('" + receipt + "', " + mustPrepare + ")");
                pending.add("PREPARE TRANSACTION '" + receipt.branch() + "'");
            } else {
                pending.add("CALL concordat.end_read_only_branch()");
                pending.add("COMMIT"); // A ROLLBACK would undo the application's reset of a tenant's schema.
            }
            flush();
            connection.setAutoCommit(true);
            return named;
        } catch (SQLException e) {
            source.lastReceipts.clear(); // They may all be outdated, and a retry may get another connection.
            throw e;
        }
    }

    /** Sets the receipt, or returns false if the branch needs none. */
    private boolean name(boolean mustPrepare) throws SQLException {
        Connection physical = connection.unwrap(Connection.class);
        Receipt last = source.lastReceipts.get(physical);
        if (last != null && changedRows) {
            receipt = last.derive(request);
            return true;
        }

        String text = query("SELECT concordat.name_branch(" + mustPrepare + ")");
        if (text != null) {
            setReceipt(text);
            source.lastReceipts.put(physical, receipt);
        }
        return text != null;
    }

    @Override
    void rollback() throws SQLException {
        // Session locks must not stay in the pool. A pooler may give another round trip to another session.
        if (exemptLocks == null) { // The begin has failed, so all locks are from before.
            connection.rollback();
        } else if (exemptLocks.isEmpty()) {
            run(connection, "ROLLBACK", "SELECT pg_catalog.pg_advisory_unlock_all()");
        } else {
            run(connection, "ROLLBACK", "CALL concordat.release_locks('" + exemptLocks + "')");
        }
        connection.setAutoCommit(true);
    }

    @Override
    void settle(boolean commit) throws SQLException {
        run((commit ? "COMMIT" : "ROLLBACK") + " PREPARED '" + receipt.branch() + "'");
    }

    @Override
    List<String> protectedReads(Isolation level) throws SQLException {
        return ReceiptsHeader.parseParticipants(
                run("SELECT concordat.protected_reads(" + level.literal() + ")").get(0));
    }

    @Override
    String participant() {
        String known = super.participant();
        if (!known.isEmpty()) {
            return known;
        }

        try {
            if (source.onlyParticipant == null) {
                source.onlyParticipant = run("SELECT pg_catalog.min(name) FROM concordat.participant")
                        .get(0);
            }
        } catch (SQLException e) {
            Request.LOG.log(Level.DEBUG, "the report of this failure will name no participant", e);
        }
        return Objects.requireNonNullElse(source.onlyParticipant, "");
    }

    @Override
    boolean functionsChangedSession() throws SQLException {
        return initialSessionSettings != null && !initialSessionSettings.equals(readSessionSettings());
    }

    private String readSessionSettings() throws SQLException {
        return query(functions.sessionSettings.stream()
                .map(name -> "coalesce(pg_catalog.current_setting('" + name + "', true), '')")
                .collect(Collectors.joining(", ", "SELECT ARRAY[", "]::pg_catalog.text")));
    }

    @Override
    void endCall() throws SQLException {
        if (callSavedSettings || !functions.sessionSettings.isEmpty()) {
            pending.add("CALL concordat.end_call()");
            flush();
        }
        callSavedSettings = false;
        savedSettings = false;
        restoreIsDue = false;
    }

    @Override
    String outcomeQuery() {
        return "SELECT concordat.branch_outcome('" + receipt.branch() + "')";
    }

    @Override
    void addFunctionTraits(SqlText text) {
        if (!Collections.disjoint(functions.unknownScope, text.functions)) {
            text.traits.add(SqlText.Trait.SESSION);
            text.localSettings.add(SqlText.UNKNOWN);
        }
    }

    @Override
    void beforeStatement(SqlText text) throws SQLException {
        notifiedOrLocked |= !Collections.disjoint(functions.mustPrepare, text.functions);

        Set<String> local = new LinkedHashSet<>(text.localSettings);
        if (saveIsDue) {
            local.addAll(functions.localSettings);
        }
        boolean tracksSession = savedSettings || request.hold != null;
        if (!local.isEmpty() || (tracksSession && !text.sessionSettings.isEmpty())) {
            pending.add("CALL concordat.save_settings('" + join(local) + "', '" + join(text.sessionSettings) + "')");
            savedSettings = true;
            callSavedSettings = true;
        }
        saveIsDue = !text.sessionSettings.isEmpty(); // The new value is the one to return to.
        keepLocks(text);
        flush();
    }

    /** Asks the database before and after each statement that takes or releases a session lock. */
    private void keepLocks(SqlText text) throws SQLException {
        boolean changes = text.has(SqlText.Trait.ADVISORY_LOCK) || text.has(SqlText.Trait.ADVISORY_UNLOCK);
        if (changes || locksChanged) {
            keptLocks = query("SELECT concordat.keep_locks('" + keptLocks + "')");
        }
        locksChanged = changes;
    }

    private static String join(Set<String> settings) {
        return settings.stream().filter(name -> !name.equals(SqlText.UNKNOWN)).collect(Collectors.joining(" "));
    }

    @Override
    void afterSuccess(SqlText text) {
        changedRows |= text.changesRows;
    }

    @Override
    boolean hasWritten() throws SQLException {
        return changedRows || query("SELECT pg_catalog.pg_current_xact_id_if_assigned()") != null;
    }

    @Override
    void setSavepoint(String name) {
        restoreIfDue(); // This precedes the savepoint, whose rollback would bring the settings back.
        pending.add("SAVEPOINT " + name);
        saveIsDue = true;
    }

    @Override
    void releaseSavepoint(String name) {
        pending.add("RELEASE SAVEPOINT " + name);
    }

    @Override
    void rollbackTo(String name) throws SQLException {
        pending.add("ROLLBACK TO SAVEPOINT " + name);
        saveIsDue = true;
        flush();
    }

    @Override
    Work<Boolean, SQLException> watchWrites() {
        int depth = callDepth + 1;
        return () -> query("SELECT concordat.savepoint_has_written(" + depth + ")::pg_catalog.text")
                .equals("true");
    }

    @Override
    boolean forbidWrites() {
        pending.add("SET LOCAL transaction_read_only = on");
        return true;
    }

    @Override
    void applyReadOnlyDefault() {
        pending.add("SELECT pg_catalog.set_config('transaction_read_only', 'on', true)"
                + " WHERE pg_catalog.current_setting('default_transaction_read_only')::pg_catalog.bool");
    }

    @Override
    void endLocalSettings() {
        restoreIsDue |= savedSettings;
        savedSettings = false;
    }

    @Override
    Runnable suspendLocalSettings() throws SQLException {
        if (!savedSettings) {
            return () -> {};
        }
        String state = query("SELECT concordat.restore_settings()");
        return () -> {
            pending.add("CALL concordat.resume_settings('" + state + "')");
            savedSettings = true;
        };
    }

    @Override
    String setting(String name) throws SQLException {
        return name.equals(SqlText.UNKNOWN)
                ? null
                : query("SELECT coalesce(pg_catalog.current_setting('" + name + "', true), '')");
    }

    private void restoreIfDue() {
        if (restoreIsDue) {
            pending.add("SELECT concordat.restore_settings()");
            restoreIsDue = false;
        }
    }

    /** Sends the pending statements and a query for one value. */
    private String query(String sql) throws SQLException {
        pending.add(sql);
        List<String> cells = flush();
        return cells.get(cells.size() - 1);
    }

    private List<String> flush() throws SQLException {
        String[] statements = pending.toArray(String[]::new);
        pending.clear();
        return statements.length == 0 ? List.of() : run(connection, statements);
    }
}
